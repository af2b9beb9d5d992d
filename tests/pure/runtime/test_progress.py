"""The progress line and metrics.jsonl: what is shown when, and what is written always."""

import io
import json

import pytest

from mpitrain.errors import UsageError
from mpitrain.runtime import attempts
from mpitrain.runtime.progress import Progress, duration, metric, record


class Clock:
    """A clock that is set by hand."""

    def __init__(self):
        self.now = 100.0

    def __call__(self):
        return self.now


def started(**options):
    clock, stream = Clock(), io.StringIO()
    return Progress(100, clock=clock, stream=stream, **options), clock, stream


def ten_lines(progress, clock):
    """Ten steps a line, a second a line, 500 tokens and 0.1 s of waiting a line."""
    for step in range(10, 101, 10):
        clock.now += 1.0
        progress.line(step, 2.0, count=50 * step, exposed=0.01 * step)


def test_a_log_gets_one_line_an_interval_and_the_last_step():
    progress, clock, stream = started(live=False, interval=4.0)
    ten_lines(progress, clock)
    shown = [line.split("/")[0] for line in stream.getvalue().splitlines()]
    assert shown == ["step  40", "step  80", "step 100"]
    assert "\r" not in stream.getvalue()


def test_a_terminal_gets_one_line_that_is_rewritten():
    progress, clock, stream = started(live=True)
    ten_lines(progress, clock)
    assert stream.getvalue().count("\r\x1b[K") == 10 and "\n" not in stream.getvalue()
    progress.close()
    progress.close()
    assert stream.getvalue().count("\n") == 1


def test_a_said_line_takes_the_place_of_the_live_one():
    progress, clock, stream = started(live=True)
    clock.now += 1.0
    progress.line(10, 2.0, count=500, exposed=0.0)
    progress.say("saved")
    progress.say("saved again")
    assert stream.getvalue().endswith("\r\x1b[Ksaved\nsaved again\n")


def test_a_line_tells_rate_waiting_and_time_to_go():
    progress, clock, stream = started(live=False, interval=0.0, first=50)
    clock.now += 2.0
    progress.line(60, 1.25, count=5000, exposed=0.2)
    assert stream.getvalue() == (
        "step  60/100  loss 1.250  2.5k tokens/s  exposed 20.0 ms (10%)  eta 0:08\n"
    )


def test_other_ranks_say_and_write_nothing(tmp_path):
    path = tmp_path / "metrics.jsonl"
    progress, clock, stream = started(rank=1, live=True, path=str(path))
    ten_lines(progress, clock)
    progress.say("a")
    progress.record("b")
    progress.close()
    assert stream.getvalue() == "" and not path.exists()


def test_the_file_gets_every_line_and_is_appended_to(tmp_path):
    path = tmp_path / "deep" / "metrics.jsonl"
    for _ in range(2):
        progress, clock, _ = started(live=False, path=str(path))
        with progress:
            ten_lines(progress, clock)
            progress.record("validation", step=100, bits_per_byte=float("nan"))
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    assert [row["kind"] for row in rows] == 2 * (10 * ["step"] + ["validation"])
    assert rows[3]["step"] == 40 and rows[3]["tokens_per_second"] == 500
    assert rows[3]["exposed_per_step"] == pytest.approx(0.01)
    assert rows[10]["bits_per_byte"] is None


def test_a_path_that_cannot_be_written_is_refused_by_name(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(UsageError, match="file/metrics.jsonl"):
        Progress(1, path=str(tmp_path / "file" / "metrics.jsonl"))


@pytest.mark.parametrize(
    "number, text",
    [(0, "0"), (999, "999"), (999.6, "1k"), (24_130, "24.1k"), (1_234_000, "1.23M"), (2e9, "2G")],
)
def test_metric_has_three_digits(number, text):
    assert metric(number) == text


@pytest.mark.parametrize(
    "seconds, text",
    [(-1, "0:00"), (59.6, "1:00"), (75, "1:15"), (3600, "1:00:00"), (90_061, "25:01:01")],
)
def test_duration_is_minutes_and_seconds(seconds, text):
    assert duration(seconds) == text


def test_rows_name_their_attempt_unless_a_metric_has_that_name(tmp_path, monkeypatch):
    monkeypatch.setattr(attempts, "own", attempts.Attempt(str(tmp_path), "0123456789", 1))
    path = tmp_path / "metrics.jsonl"
    with Progress(2, path, live=False) as progress:
        progress.record("step", step=1)
        progress.record("step", step=2, launch=0.5)
    rows = map(json.loads, path.read_text().splitlines())
    assert [row["launch"] for row in rows] == ["01234567", 0.5]


def test_a_full_disk_is_named(tmp_path):
    (tmp_path / "metrics.jsonl").symlink_to("/dev/full")
    with pytest.raises(UsageError, match=r"metrics.jsonl' \(No space left.*free some space"):
        record(tmp_path, 1, loss=1.0)
