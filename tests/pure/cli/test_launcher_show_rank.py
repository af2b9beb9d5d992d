"""`mpitrain launch --show-rank`, with a shell that prints as an mpiexec or srun does."""

import io

import pytest

from mpitrain.cli.launcher import command, main, output
from mpitrain.cli.launcher.placement import Placement
from mpitrain.errors import UsageError

TAGS = {
    output.HYDRA: "[mpitrain:{}] ",
    output.OPEN_MPI: "[job@1,{}]<stdout>: ",
    output.OPEN_MPI_4: "[1,{}]<stdout>:",
    output.SRUN: "{}: ",
}


@pytest.fixture
def launch(tmp_path, monkeypatch, capfd):
    """A function that launches 3 ranks, each of which prints a line, and then runs `ending`."""

    def run(options, mark=output.SRUN, ending="true"):
        def fake(placement, *_):
            lines = [f"echo '{TAGS[mark].format(r)}from {r}'" for r in range(placement.ranks)]
            return command.Command(("sh", "-c", "; ".join([*lines, ending])), {}, mark)

        monkeypatch.setattr(Placement, "command", fake)
        code = main.main(["-n", "3", "--run-dir", str(tmp_path), *options.split(), "-m", "json"])
        return code, *(text.splitlines() for text in capfd.readouterr())

    return run


@pytest.mark.parametrize("mark", TAGS)
def test_one_rank_is_shown_and_all_are_logged(launch, tmp_path, mark):
    assert launch("--show-rank 1", mark) == (0, ["[1] from 1"], [])
    assert launch("--show-rank 0 --no-tag-output", mark) == (0, ["from 0"], [])
    assert (tmp_path / "logs" / "rank-0002.log").read_text().count("from 2\n") == 2


def test_the_last_lines_of_a_hidden_rank_that_fails_come_before_its_name(launch):
    ending = "echo 'srun: error: n1: task 2: Exited with exit code 3'; exit 3"
    code, _, errors = launch("--show-rank 0 --no-tag-output", ending=ending)
    assert code == 3 and errors[1:-1] == ["[2] from 2"] and "rank 2 of 3 on n1" in errors[-1]


def test_if_no_rank_can_be_named_the_last_lines_of_all_hidden_ones_are_shown(launch):
    code, _, errors = launch("--show-rank 0", ending="exit 3")
    assert code == 3 and errors[1:-1] == ["[1] from 1", "[2] from 2"]


def test_a_restart_without_that_rank_shows_rank_0(launch, monkeypatch):
    monkeypatch.setattr(Placement, "recover", lambda self, *_: setattr(self, "ranks", 2) or "")
    _, lines, errors = launch("--show-rank 2 --max-restarts 1", ending="exit 3")
    assert lines == ["[2] from 2", "[0] from 0"]
    assert "mpitrain launch: there is no rank 2 any more: showing rank 0" in errors


def test_the_progress_bar_of_a_hidden_rank_is_hidden():
    written = io.BytesIO()
    lines = output.Output(output.HYDRA, output.Screen(True), written, print, shown=0)
    lines.feed(b"[mpitrain:1] \r5/10")
    lines.flush()
    assert written.getvalue() == b""


@pytest.mark.parametrize("rank", [-1, 3])
def test_a_rank_that_the_job_lacks_is_refused(launch, rank):
    with pytest.raises(UsageError, match=f"--show-rank={rank}: .* 0 to 2"):
        launch(f"--show-rank={rank}")


def test_a_launcher_that_does_not_mark_its_lines_is_refused():
    with pytest.raises(UsageError, match="--show-rank=0: .*--by"):
        main.main(["-n", "2", "--by", "env", "--show-rank", "0", "-m", "json"])
