"""`mpitrain report` and `mpitrain jobs` on the directory of a shared run."""

import subprocess
import sys

import pytest

from mpitrain import cli
from mpitrain.cli.common.plotting import pyplot
from mpitrain.cli.reports.shared_run import MAX_LABELS, draw
from mpitrain.shared_run import blocks
from mpitrain.shared_run.decisions import LATE, RoundResult
from mpitrain.shared_run.store import SETTINGS, Store

ROUNDS = [("ab", ""), ("a", "b"), ("ac", "")]


def write_run(path, rounds):
    """rounds: the counted and the left-out jobs of each. Every job takes 10 samples a round."""
    store, samples = Store(path), 0
    store.make_directory("verdicts")
    blocks.create(store, "a")
    store.propose(SETTINGS, {"samples": 200}, 0, durable=False)
    for number, (jobs, late) in enumerate(rounds):
        ranges = {job: blocks.claim(store, job, 1000, 10, 1) for job in [*jobs, *late]}
        counted = {job: {"samples": 10, "ranges": ranges[job]} for job in jobs}
        samples += 10 * len(jobs)
        verdict = RoundResult(number, samples, "a", 0, 0.0, counted, dict.fromkeys(late, LATE))
        store.propose(f"verdicts/{number}", verdict._asdict(), number, durable=False)


@pytest.fixture
def ask(tmp_path, capsys):
    """Return a function that runs a command on tmp_path; it returns the output, single-spaced."""

    def ask(*words, code=0):
        assert cli.main([*words, str(tmp_path)]) == code
        return " ".join("".join(capsys.readouterr()).split())

    return ask


def test_the_report_accounts_for_every_job_and_sample(tmp_path, ask):
    write_run(tmp_path, ROUNDS)
    text = ask("report")
    assert "50 of 200 samples (25.0%) rounds 3," in text and "lost 10 samples" in text
    assert f"a ### 3 30 b #x. 1 10 c ..# 1 10 round 1 left out the delta of b: {LATE}" in text
    assert text.startswith(ask("jobs", "status")) and "still in use" in text
    (tmp_path / "finished").touch()
    assert "state finished" in ask("report") and "still in use" not in ask("report")


def test_a_long_timeline_hides_no_left_out_delta(tmp_path, ask):
    write_run(tmp_path, [("b", "a")] + [("a", "")] * 99)
    assert f"b #{'.' * 49} 1 10 a x{'#' * 49} 99 990" in ask("report")


def test_damage_is_named(tmp_path, ask):
    write_run(tmp_path, ROUNDS)
    (tmp_path / "verdicts/1").write_text("{")
    assert "verdicts/1 is damaged" in ask("report") and "a #.# 2 20" in ask("report")
    (tmp_path / SETTINGS).write_text("{")
    assert f"{SETTINGS} is damaged" in ask("report", code=2)
    ask("jobs", "stop")


def test_stop_says_how_to_continue(tmp_path, ask):
    write_run(tmp_path, [])
    assert "remove the run's file 'stopped'" in ask("jobs", "stop")
    assert Store(tmp_path).look().stopped and not (tmp_path / "stop").exists()
    assert "state stopped" in ask("jobs", "status") and "no round yet" in ask("report")


@pytest.mark.parametrize("verb", ["tail", "why", "save-now"])
def test_other_verbs_need_the_directory_of_one_job(tmp_path, ask, verb):
    write_run(tmp_path, [])
    assert "only status and stop" in ask("jobs", verb, code=2)


def test_the_picture_of_a_shared_run_shows_its_rounds(tmp_path, ask):
    pytest.importorskip("matplotlib")
    option = f"--picture={tmp_path}/rounds.svg"
    write_run(tmp_path, ROUNDS)
    assert "unknown image type" in ask("report", option + "x", code=2)
    ask("report", option)
    assert "left out" in (tmp_path / "rounds.svg").read_text()


def test_the_picture_of_many_jobs_has_joined_bars_and_few_labels():
    pytest.importorskip("matplotlib")
    job = dict.fromkeys(range(300), 1) | {100: 0}
    figure = draw({f"job{row}": job for row in range(100)}, pyplot(""))
    (axes,) = figure.axes
    pyplot("").close(figure)
    bars = [tuple(bar.get_extents().intervalx) for bar in axes.collections[7].get_paths()]
    assert bars == [(-0.5, 99.5), (100.5, 299.5)]
    assert axes.lines[7].get_xydata().tolist() == [[100, 7]]
    labels = [label.get_text() for label in axes.get_yticklabels()]
    assert labels == [f"job{row}" for row in axes.get_yticks()] and len(labels) <= MAX_LABELS


def test_the_commands_load_no_large_library():
    code = (
        "import sys, mpitrain.cli.launcher.jobs, mpitrain.cli.submit.main\n"
        "assert not {'torch', 'mpi4py', 'h5py', 'numpy'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
