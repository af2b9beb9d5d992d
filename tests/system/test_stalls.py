"""Real ranks on several nodes find the cause of a stall, and leave the file system alone."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from launched import LIMIT

from mpitrain.cli.launcher import command
from mpitrain.executors.watchdog import status
from mpitrain.runtime import launch

PROGRAM = Path(__file__).parent / "programs" / "stalls.py"
RANKS = 5


def mpiexec(ranks, *words, start=("-m", "mpitrain.start", PROGRAM), **variables):
    """Run the program without the launcher; return the exit code and the output."""
    library = command.find_mpi()
    program = [sys.executable, *map(str, [*start, *words])]
    chosen = command.local(
        command.own_mpiexec(library),
        library,
        ranks,
        launch.cores(),
        program,
        root=os.geteuid() == 0,
    )
    done = subprocess.run(
        chosen.argv,
        env={**os.environ, **chosen.settings, **variables},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=LIMIT,
        check=False,
    )
    return done.returncode, done.stdout


EXPECTED = {
    "announce": rf"(?s)(through.*){{{RANKS}}}",
    "stop": r"not arrived: ranks 0, 1; rank 0",
    "deadlock": r"rank 3 of 5: Disagreement: this rank has ended its program",
}


@pytest.mark.parametrize(
    "case, transport",
    [
        pytest.param("deadlock", "mpi", marks=pytest.mark.long),
        pytest.param("deadlock", "files", marks=pytest.mark.rare),
        *(
            pytest.param(case, transport, marks=pytest.mark.rare)
            for case in ("announce", "stop")
            for transport in ("mpi", "files")
        ),
    ],
)
def test_a_stall_is_explained_across_nodes(case, transport, tmp_path):
    files = {"MPITRAIN_RUN_DIR": str(tmp_path), "MPITRAIN_THREAD_LEVEL": "serialized"}
    code, output = mpiexec(RANKS, case, tmp_path, **(files if transport == "files" else {}))
    assert re.search(EXPECTED[case], output) and "mpitrain watch" not in output, output
    assert (code == 0) == (case == "announce"), output


@pytest.mark.parametrize("ranks", [3, 9])
@pytest.mark.rare
def test_the_calls_to_the_run_directory_do_not_grow_with_the_ranks(run_launch, ranks, tmp_path):
    ended = run_launch(ranks, PROGRAM.name, "count", str(tmp_path))
    calls, seconds = next(line for line in ended.output if "through" not in line).split()[1:]
    # A second: 5 unlinks of `save`, 5 refreshes of the directory, and a copy of the pages.
    assert 0 < int(calls) <= 12 * float(seconds) + 3, ended


@pytest.mark.rare
def test_a_page_directory_that_others_can_write_to_is_not_used(tmp_path):
    directory = Path(status.page_directory(status.token_of(tmp_path)))
    (tmp_path / "notes").write_text("mine")
    directory.mkdir()
    try:
        directory.chmod(0o777)
        (directory / "rank-00000.page").symlink_to(tmp_path / "notes")
        code, output = mpiexec(3, "count", tmp_path, MPITRAIN_RUN_DIR=str(tmp_path))
    finally:
        (directory / "rank-00000.page").unlink()
        directory.rmdir()
    assert code == 0 and output.count("is not a private directory") == 1, output
    assert (tmp_path / "notes").read_text() == "mine"


@pytest.mark.rare
def test_a_signal_reaches_the_ranks_of_all_nodes(start_launch, tmp_path):
    launched = start_launch(RANKS, PROGRAM.name, "signal", str(tmp_path))
    for rank in range(RANKS):
        launched.wait_for(f"[{rank}] running")
    launched.process.send_signal(signal.SIGUSR1)
    ended = launched.finish()
    assert sum("got it" in line for line in ended.output) == RANKS and ended.code == 75, ended


@pytest.mark.long
@pytest.mark.parametrize(
    "words, expected",
    [
        ("mpitrain exit thread", "rank 1: this rank has ended its program"),
        ("gloo", "rank 1 had ended its program"),
    ],
)
def test_a_rank_that_leaves_ddp_ends_the_job_under_mpiexec(words, expected):
    code, output = mpiexec(2, *words.split(), start=[PROGRAM.with_name("ddp_uneven.py")])
    assert code != 0 and expected in output, output


@pytest.mark.long
@pytest.mark.parametrize(
    "words, expected",
    [
        ("mpitrain init stop", "rank 1 of 2 .* rank 0 still trains, in loss.backward"),
        ("gloo init int8", "rank 1 had ended its program"),
    ],
)
def test_the_launcher_names_a_rank_with_a_batch_fewer_under_ddp(run_launch, words, expected):
    ended = run_launch(2, "ddp_uneven.py", *words.split())
    assert ended.code == 1 and re.search(expected, ended.errors[-1]), ended


@pytest.mark.long
def test_a_rank_may_work_on_after_the_others_have_left_gloo():
    code, output = mpiexec(2, "gloo", "late", start=[PROGRAM.with_name("ddp_uneven.py")])
    assert code == 0 and not re.search("Error|had ended", output), output


@pytest.mark.long
@pytest.mark.parametrize("start", [[], ["-m", "mpitrain.start"]])
def test_an_early_exit_handler_may_use_gloo(tmp_path, start):
    code, output = mpiexec(2, tmp_path, start=[*start, PROGRAM.with_name("gloo_handler.py")])
    assert code == 0 and output.count("met") == 2 and "Error" not in output, output
    assert "clock at the end" in (tmp_path / "rank-1.json").read_text()
