"""What tests/mpi_plugin.py promises: one outcome on all ranks, one report, no endless wait."""

import shlex
from pathlib import Path

import pytest

pytestmark = pytest.mark.faults
ROOT = Path(__file__).resolve().parent.parent.parent
HEADER = "import os, time, pytest\nfrom mpi4py import MPI\nW = MPI.COMM_WORLD\n"


@pytest.fixture
def run_tests(run_launch, tmp_path):
    """Return a function that runs the tests in a source on ranks, with this project's options."""

    def run(source, *options, ranks=2):
        folder = tmp_path / "suite"
        folder.mkdir()
        (folder / "test_it.py").write_text(HEADER + source)
        program = [
            *shlex.split("-m pytest -q -rN --with-mpi --color=no -c"),
            str(ROOT / "setup.cfg"),
            "--rootdir",
            str(folder),
            *options,
            str(folder),
        ]
        return run_launch(ranks, program, options=("--no-tag-output",))

    return run


@pytest.mark.long
def test_each_test_has_one_outcome_on_all_ranks_and_one_report(run_tests):
    ended = run_tests(
        "def test_two():\n    assert W.rank != 2, 'bad on two'\n"
        "def test_good():\n    W.Barrier()\n"
        "def test_all():\n    assert not 'wrong'\n"
        "@pytest.mark.mpi(min_size=4)\ndef test_four():\n    assert 0\n"
        "@pytest.mark.mpi(min_size=3)\ndef test_three():\n    pass\n",
        "--agree-seconds=100",
        ranks=3,
    )
    assert ended.code == 1, ended
    text = "\n".join(ended.output)
    assert "rank 2 of 3:" in text
    assert text.count("AssertionError: bad on two") == 1
    assert "rank 0, 1, 2 of 3:" in text
    assert text.count("assert not 'wrong'") <= 2  # the source line and the message
    assert "2 failed, 2 passed, 1 skipped" in text  # test_four would need more ranks


@pytest.mark.long
def test_a_failure_before_a_collective_ends_the_run(run_tests):
    ended = run_tests(
        "def test_stuck():\n    if W.rank == 1:\n"
        "        os.mkdir(os.environ['MPITRAIN_RUN_DIR'] + '/failing')\n"
        "        assert 0, 'gone'\n    W.Barrier()\n",
        "--agree-seconds=2",
    )
    assert ended.code not in (0, 124), ended
    assert ended.seconds < 60  # faulthandler's time is 120
    assert any(
        "test_stuck failed on rank 1 of 2 while others wait" in line for line in ended.errors
    )
    assert any("AssertionError: gone" in line for line in ended.errors)


@pytest.mark.long
def test_a_hang_on_every_rank_is_ended_with_the_stacks(run_tests):
    ended = run_tests(
        "def test_hang():\n    W.Recv(bytearray(1), source=W.rank)\n",
        "-o",
        "faulthandler_timeout=3",
    )
    assert ended.code not in (0, 124), ended
    assert any("test_hang" in line for line in ended.errors)


@pytest.mark.long
def test_ranks_that_would_run_different_tests_do_not_start(run_tests):
    ended = run_tests("if W.rank == 1:\n    def test_more(): pass\ndef test_one(): pass\n")
    assert ended.code != 0
    assert any("collected different tests" in line for line in ended.errors)
