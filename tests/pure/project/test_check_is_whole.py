"""With CI set, what tests are skipped without is there: a check that leaves them out says so."""

import importlib.util
import os
import subprocess
from pathlib import Path

import pytest

from mpitrain.executors.runners import native

pytestmark = pytest.mark.skipif("CI" not in os.environ, reason="only a whole check needs it all")
NATIVE = Path(__file__).resolve().parents[3] / "native"


def test_the_native_part_is_built():
    library = native.load()
    assert library is not None, native.reason()
    assert library.again is not None, "no extension module: are Python's headers there?"


def test_the_compiler_has_sanitizers(tmp_path):
    spec = importlib.util.spec_from_file_location("build", NATIVE / "build.py")
    build = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(build)
    source = tmp_path / "empty.c"
    source.write_text("int main(void) { return 0; }\n")
    done = subprocess.run(
        [*build.compiler(), *build.SANITIZE, str(source), "-o", str(tmp_path / "empty")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
