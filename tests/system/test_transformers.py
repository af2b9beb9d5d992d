"""The Trainer of Transformers through mpitrain.transformers; the cases are in trainer_cases.py."""

import re
import sys

import pytest
from launched import PROGRAMS, SHARED_LIMIT, execute, mpitrain
from shared_launch import SharedLaunch, selected

pytestmark = pytest.mark.frameworks
CASES = PROGRAMS / "trainer_cases.py"
NAMES = re.findall(r"@case\ndef (\w+)", CASES.read_text())


def python(*words, environ):
    command = [sys.executable, *map(str, words)]
    return execute(*command, environ=environ)


@pytest.fixture(scope="module", params=[2, pytest.param(3, marks=pytest.mark.rare)])
def launch(request, shell, tmp_path_factory):
    words = "launch", "-n", request.param, CASES, tmp_path_factory.mktemp("trainer")
    names, options = selected(request, NAMES), {"environ": shell, "timeout": SHARED_LIMIT}
    return SharedLaunch(request.param, names, lambda cases: mpitrain(*words, *cases, **options))


@pytest.mark.long
@pytest.mark.parametrize("case", NAMES)
def test_on_ranks(launch, case):
    assert re.search(rf"mpi\w* passed: {case}\n", launch.check(case).stdout)


@pytest.mark.long
@pytest.mark.rare
def test_trainer_cases_pass_under_torchrun_and_gloo_gives_the_same_bits(
    run_launch, environ, tmp_path
):
    import torch

    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    ended = python(*torchrun, "--nproc-per-node=2", CASES, tmp_path / "gloo", environ=environ)
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.count("gloo passed") == 2 * len(NAMES)
    ours = run_launch(2, CASES.name, tmp_path / "mpi", "without_a_method_it_is_plain_trainer")
    assert ours.code == 0, ours
    assert torch.equal(*(torch.load(tmp_path / name / "plain.pt") for name in ("gloo", "mpi")))


@pytest.mark.long
@pytest.mark.rare
def test_trainer_resumes_on_another_number_of_ranks_and_in_one_process(
    run_launch, environ, tmp_path
):
    out = tmp_path / "out"
    for ranks, case in (2, "save_for_other_ranks"), (3, "resume_on_other_ranks"):
        ended = run_launch(ranks, CASES.name, out, case)
        assert ended.code == 0, ended
    cases = "resume_on_other_ranks", "one_process_logs_that_the_method_is_unused"
    alone = python(CASES, out, *cases, environ=environ)
    assert alone.returncode == 0, alone.stderr


@pytest.mark.long
@pytest.mark.rare
def test_without_transformers_the_error_names_the_extra(environ):
    program = "import sys; sys.modules['transformers'] = None; import mpitrain.transformers"
    assert "the extra [transformers]" in python("-c", program, environ=environ).stderr
