"""`mpitrain report` on the rows of `mt.Run`: real ones, and timelines with known losses."""

import json
import shutil
from itertools import compress
from pathlib import Path

import pytest
from run_programs import Program, nan_at, rows

from mpitrain import trace
from mpitrain.cli.common import plotting
from mpitrain.cli.reports import repeats, report
from mpitrain.errors import Diverged
from mpitrain.run import requests
from mpitrain.runtime import attempts
from mpitrain.runtime.preemption import outcome

RELEASED = Path(__file__).parents[1] / "released" / "metrics.jsonl"


def row(kind, step, time, **more):
    return {"kind": kind, "step": step, "time": time, **more}


def start(step, time, ranks=4, **more):
    return row("start", step, time, ranks=ranks, nodes=1, parameters=10, **more)


def write(directory, *written):
    with open(directory / "metrics.jsonl", "a") as file:
        file.writelines(json.dumps(each) + "\n" for each in written)


@pytest.fixture
def page(tmp_path, capsys):
    """Return a function that appends rows, and returns the report with single spaces."""

    def read(*written, options=()):
        write(tmp_path, *written)
        capsys.readouterr()
        assert report.main([str(tmp_path), *options]) == 0
        lines = capsys.readouterr().out.splitlines()
        return "".join(" ".join(line.split()) + "\n" for line in lines)

    return read


@pytest.fixture
def program(tmp_path, monkeypatch):
    """Return a function that starts a real run, which notices a stop in the same step."""
    monkeypatch.setattr("os.fsync", lambda descriptor: None)
    monkeypatch.setattr(requests, "MOST_STEPS", 1)
    return lambda **options: Program(tmp_path, log_every=1, **options)


def test_a_real_run_shows_its_starts_rollback_best_value_and_end(tmp_path, program, page):
    stopped = program(retries=1).until_stopped(3, (0, 2))
    assert f"ended: stopped on request and saved, after step {stopped}\n" in page()
    second = program(retries=1)
    errors = 0.5, 0.25, 0.75

    def validate(epoch):
        second.run.log(error=errors[epoch])
        second.run.keep_best(errors[epoch])

    second.train(3, spoil=nan_at((2, 2)), tail=validate)
    second.run.log(test_error=0.125)

    text = page()
    (rollback,) = rows(tmp_path, "rollback")
    assert text.startswith("1 rank on 1 node, 49 parameters; started 2 times\nstep 14, loss ")
    assert "validation at step 14: error 0.750, test_error 0.125\n" in text
    assert f"best value 0.250 at step 10, saved in {tmp_path}/best\n" in text
    assert f"1 rollback\nback to step {rollback['step']}: {rollback['why']}\n" in text
    assert f" 1 0 to {stopped} stopped 0 " in text and f" 1 {stopped} to 14 finished\n" in text
    assert text.endswith("ended: finished at step 14\n")


def test_a_real_divergence_is_the_end_of_its_start(program, page):
    with pytest.raises(Diverged):
        program(save_every=3).train(3, spoil=nan_at((1, 2)))
    text = page()
    assert "ended: diverged; step 8 has left NaN or infinity in the weights" in text
    assert "starts" not in text
    program().train(3)
    assert " 1 0 to 8 diverged 2 " in page()


def test_lost_time_is_the_pause_and_the_repeated_work(page):
    text = page(
        *(start(0, 0), row("step", 150, 300)),
        *(start(100, 600), row("step", 200, 800), row("step", 300, 1000)),
        row("stopped", 300, 1000),
        *(start(300, 2200, ranks=2), row("finished", 400, 2600)),
    )
    assert " 4 0 to 150 no end recorded 50 6:40\n" in text  # 300 s, and 50 steps of 2 s
    assert " 4 100 to 300 stopped 0 20:00\n" in text
    assert " 2 300 to 400 finished\n" in text
    assert "lost in total: 26:40 of 43:20 (25:00 in pauses, 1:40 for 50 repeated steps)" in text


def test_starts_that_fail_before_they_are_back_count_no_second_twice(page):
    text = page(
        *(start(0, 0), row("step", 30, 30)),
        start(10, 35),
        *(start(10, 40), row("step", 15, 45)),
        *(start(10, 50), row("step", 50, 90)),
    )
    assert "lost in total: 40.0 s of 90.0 s (15.0 s in pauses, 25.0 s for 25 repeated" in text


def test_a_rollback_and_the_pause_after_a_finished_start_are_not_lost(page):
    text = page(
        *(start(0, 0), row("step", 30, 30), row("rollback", 10, 31, bad_step=31, why="NaN")),
        *(row("step", 12, 33), start(10, 40), row("finished", 40, 70)),
        *(start(40, 9000), row("finished", 50, 9010)),
    )
    assert " 0 to 12 no end recorded 2 9.0 s\n" in text and " 10 to 40 finished\n" in text
    assert "lost in total: 9.0 s of " in text


def test_a_rank_of_an_earlier_attempt_does_not_end_the_present_start(page):
    text = page(start(0, 0, launch="a"), start(0, 5, launch="b"), row("stopped", 9, 6, launch="a"))
    assert " 0 to 0 no end recorded\n" in text and "ended: unknown" in text


def test_of_100_starts_the_newest_are_listed_and_all_are_added_up(page):
    written = []
    for number in range(100):
        written += [start(number, 10 * number), row("stopped", number + 1, 10 * number + 7)]
    text = page(*written)
    assert text.count(" stopped 0 3.0 s\n") == 19 and "and 80 earlier starts" in text
    assert "lost in total: 4:57 of " in text


def test_a_job_directory_shows_starts_attempts_and_the_verdict(tmp_path, page):
    for job, time in ("a", 0), ("b", 100):
        attempts.record(tmp_path, "start", time=time, job=job, attempt=0, ranks=4)
        attempts.record(tmp_path, "end", time=time + 20, job=job, attempt=0)
    outcome.write(tmp_path, outcome.Outcome(outcome.DONE))
    text = page(start(0, 5), row("stopped", 7, 15), start(7, 105), row("finished", 9, 115))
    assert "lost in total: 90.0 s" in text and "0 restarts in 2 launches" in text
    assert text.endswith("ended: finished at step 9\n")


@pytest.mark.parametrize(
    "later, ended",
    [
        ([row("validation", 5, 2, error=1.0), row("best", 5, 2, value=1.0)], "finished at step 5"),
        ([row("step", 8, 2), row("finished", 8, 2)], "finished at step 8"),
        ([row("step", 8, 2)], "unknown"),
        ([start(5, 2)], "unknown"),
    ],
)
def test_a_run_is_finished_until_it_trains_on(page, later, ended):
    assert f"ended: {ended}" in page(start(0, 0), row("finished", 5, 1), *later)


def test_a_rollback_undoes_the_rows_after_its_step():
    steps = [row("step", step, 0, loss=1.0) for step in (2, 4, 6)]
    written = [*steps, row("validation", 6, 0, error=1.0), row("rollback", 4, 0, bad_step=7)]
    assert list(compress(written, repeats.mask(written))) == [*steps[:2], written[-1]]


def logged(name):
    """Return a run that logs `name` in its batches and in validation."""
    return [
        start(0, 0),
        *(row("step", 10, 1, **{name: 4.0}), row("validation", 10, 1, **{name: 9.0})),
        *(row("step", 20, 2, **{name: 2.0}), row("validation", 20, 2, **{name: 8.0})),
        row("step", 25, 3, seconds_per_step=0.1),
    ]


@pytest.mark.parametrize("name", ["loss", "nll"])
def test_training_and_validation_values_of_one_name_are_kept_apart(page, name):
    text = page(*logged(name))
    assert f"step 25, {name} 2.000 at step 20, median 100.0 ms a step\n" in text
    assert f"\n{name}, over steps 10 to 20\n4 |*\n" in text
    assert f"\nvalidation {name}, over steps 10 to 20\n9 |*\n" in text


def test_the_picture_shows_a_metric_of_any_name_with_its_validation(tmp_path, page, monkeypatch):
    pytest.importorskip("matplotlib")
    figures = []
    monkeypatch.setattr(plotting, "finish", lambda figure, *_: figures.append(figure))
    page(*logged("nll"), options=[f"--picture={tmp_path}/run.png"])
    plotting.pyplot("").close(figures[0])
    top = figures[0].axes[0]
    assert top.get_title() == "nll"
    assert [list(line.get_ydata()) for line in top.lines] == [[4, 2], [9, 8]]


def train_text_start(step, time, tokens, **options):
    """Return the rows of a start of jobs/train_text.py that makes 8 steps of 0.5 s."""
    speed = {"seconds_per_step": 0.5, "samples_per_second": 16.0}
    settings = {"tokens_per_step": tokens, "options": options, "command": f"GO ON FROM {step}"}
    steps = [row("step", step + n, time + n / 2, loss=1.0, **speed) for n in range(1, 9)]
    return [start(step, time), row("settings", step, time, **settings), *steps]


def test_settings_give_the_token_rate_the_command_and_the_trace(tmp_path, page):
    trace.start(tmp_path / "elsewhere", 0, 1)
    trace.stop()
    text = page(*train_text_start(0, 0, 100, trace=str(tmp_path / "elsewhere")))
    assert "500.0 ms a step, 200 tokens/s\n" in text and text.endswith("to resume: GO ON FROM 0\n")
    text = page(
        *train_text_start(8, 10, 300),
        *(row("finished", 16, 14), row("summary", 16, 15, steps=8, seconds=5.0)),
    )
    assert "400 tokens/s\n" in text  # the median of both starts
    assert "ended: done, 8 steps in 0:05\n" in text and f"merge {tmp_path}/elsewhere\n" in text


def test_released_rows_are_read_alone_and_before_new_ones(tmp_path, page):
    shutil.copyfile(RELEASED, tmp_path / "metrics.jsonl")
    text = page()
    assert "5.15k tokens/s\n" in text and "ended: done, 6 steps" in text
    assert "validation at step 4: bits_per_byte 7.643\n" in text
    text = page(*train_text_start(6, 1.8e9, 128))
    assert "256 tokens/s\n" in text and "loss, over steps 1 to 14" in text
    assert " 2 0 to 6 finished\n" in text and text.endswith("to resume: GO ON FROM 6\n")
