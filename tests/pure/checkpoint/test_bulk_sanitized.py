"""native/bulk.c under the sanitizers of the compiler: no byte beyond the ends, nothing odd."""

import importlib.util
import subprocess
from pathlib import Path

import pytest

HERE = Path(__file__).resolve().parent
NATIVE = HERE.parents[2] / "native"
pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def edges(tmp_path_factory):
    """Return a function that runs bulk_edges.c with an argument."""
    spec = importlib.util.spec_from_file_location("build", NATIVE / "build.py")
    build = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(build)
    program = tmp_path_factory.mktemp("edges") / "edges"
    try:
        command = [
            *build.compiler(),
            *build.FLAGS,
            *build.SANITIZE,
            "-o",
            str(program),
            str(HERE / "bulk_edges.c"),
            str(NATIVE / "bulk.c"),
        ]
    except build.BuildError as error:
        pytest.skip(str(error))
    done = subprocess.run(command, capture_output=True, text=True)
    if "cannot find" in done.stderr and "san" in done.stderr:
        pytest.skip("the compiler has no sanitizers")
    assert done.returncode == 0, done.stderr
    return lambda *arguments: subprocess.run([program, *arguments], capture_output=True, text=True)


def test_every_edge_is_kept_and_every_sum_is_right(edges):
    done = edges()
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr == "" and int(done.stdout.split()[1]) > 10000


@pytest.mark.parametrize("wrong", ["read", "write", "sums"])
def test_a_call_that_goes_beyond_is_reported(edges, wrong):
    done = edges(wrong)
    assert done.returncode != 0 and "heap-buffer-overflow" in done.stderr
