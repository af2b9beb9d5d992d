"""`mpitrain report` on restarted runs, against timelines that are worked out by hand."""

import json
import math
import os
import tracemalloc
from itertools import compress
from pathlib import Path
from types import SimpleNamespace

import pytest

from mpitrain.cli.launcher import history, jobs
from mpitrain.cli.reports import repeats, report, restarts
from mpitrain.errors import UsageError
from mpitrain.executors.watchdog import status
from mpitrain.runtime import attempts, records, steps
from mpitrain.runtime.progress import record

GOLDEN = Path(__file__).parents[1] / "released" / "run-with-restarts"


def sample(resumed, began, last):
    """Return what a rank knows that has made a step every 2 s from the time `began`."""
    first = {"first_step": resumed + 3, "first_time": began + 6}
    end = {"last_step": last, "last_time": began + 2 * (last - resumed)}
    return {"from_step": resumed, **first, **end}


def attempt(run, job, number, start, end=None, cause=None, **known):
    attempts.record(run, "start", time=start, job=job, attempt=number, ranks=3)
    if end is not None:
        attempts.record(run, "end", time=end, job=job, attempt=number, cause=cause, **known)


def printed(run, capsys):
    assert report.main([str(run)]) == 0
    return capsys.readouterr().out


def test_time_is_divided_across_restarts_and_requeues(tmp_path, capsys):
    attempt(tmp_path, "a", 0, 0, 65, "rank 1 was killed", **sample(0, 10, 25))
    attempt(tmp_path, "a", 1, 66, 100, "node2 is lost", **sample(20, 70, 33))
    attempt(tmp_path, "b", 0, 1000, 1050, **sample(10, 1008, 30))  # the snapshots are gone

    parts = restarts.split(history.read(tmp_path))

    assert parts == (2 * 30, 10 + 4 + 8, 2 * (15 + 13), 5 + 1 + 4 + 2, 0)
    out = printed(tmp_path, capsys)
    for text in ("1 restart in 2 launches", "node2 is lost", "40.0 % of 2:30", "15:00 between"):
        assert text in out
    assert "restarts  1, the last because rank 1 was killed" in jobs.status(tmp_path, 0)


def test_steps_after_the_last_save_of_a_failed_run_are_lost(tmp_path):
    attempt(tmp_path, "a", 0, 0, 65, "rank 1 was killed", **sample(0, 10, 25))
    assert restarts.split(history.read(tmp_path), saved=20) == (40, 10, 10, 5, 0)


def test_a_checkpoint_proves_steps_that_no_sample_has_shown(tmp_path):
    attempt(tmp_path, "a", 0, 0, 65, "node1 is lost", **sample(0, 10, 20))
    attempt(tmp_path, "a", 1, 65, 70, "node2 is lost", from_step=25)
    assert restarts.split(history.read(tmp_path)) == (50, 10 + 5, 0, 5, 0)


def test_unknown_steps_and_torn_lines_leave_what_is_known(tmp_path, capsys):
    attempt(tmp_path, "a", 0, 0, 30, "exit code 9", from_step="x")
    with open(tmp_path / attempts.HISTORY, "ab") as file:
        file.write(b'{"event": "start", "time": NaN, "job": "a", "attempt": 1}\n\xff\0{"event": "s')
    attempt(tmp_path, "a", 1, 31, 50)
    out = printed(tmp_path, capsys)
    assert "exit code 9" in out and "time spent training: an unknown share of 50.0 s" in out


def test_an_attempt_without_an_end_lasts_until_a_rank_was_last_seen(tmp_path, capsys):
    attempt(tmp_path, "a", 0, 0)
    (tmp_path / "pages").mkdir()
    page = {"rank": 1, "host": "b", "pid": 1, "time": 50, "doing": "", "steps": sample(0, 10, 20)}
    status.publish_page(status.page_path(tmp_path / "pages", 1), page)
    out = printed(tmp_path, capsys)
    assert "not yet, or the launcher was lost" in out and "80.0 % of 50.0 s" in out

    history.end_lost_attempt(tmp_path)
    history.end_lost_attempt(tmp_path)

    assert len(attempts.history(tmp_path)) == 2
    assert history.read(tmp_path) == [("a", 0, 3, 0, 50, history.LOST, sample(0, 10, 20), False)]
    attempt(tmp_path, "b", 0, 90)
    assert "after the ranks of a lost launcher were last seen" in printed(tmp_path, capsys)


def test_a_rank_leaves_its_first_and_last_step_at_its_end(tmp_path, monkeypatch):
    clock = SimpleNamespace(time=iter([7.0, 9.0]).__next__)
    for name, value in {"made": 0, "_offset": None, "_span": {}, "time": clock}.items():
        monkeypatch.setattr(steps, name, value)
    steps.note_loaded(40)
    for made in (0, 2, 2, 5):
        steps.made = made
        steps.sample()
    records.ended(tmp_path, 0)
    found = history.read_steps(tmp_path, {1: {"steps": {"from_step": 40}}}, {})
    assert found == dict(zip(history.STEP_KEYS, (40, 42, 7.0, 45, 9.0), strict=True))


def test_a_stored_history_is_read(capsys):
    out = printed(GOLDEN, capsys)
    assert "0 to 221    rank 0 on node1 was ended by SIGKILL" in out and "200 to 400" in out
    assert "time spent training: 28.0 % of 21.6 s" in out


@pytest.mark.parametrize(
    "written, kept",
    [
        ("1a 2a 3a 4a 3b", "1a 2a 3b"),
        ("2a 4a 6a start=3b 5b", "2a start=3b 5b"),
        ("1a 2a 2b 3b 4b 3a 5b", "1a 2b 3b 4b 5b"),  # a stopped rank has woken up
        ("5a validation=1a 6a validation=2a", "5a validation=1a 6a validation=2a"),
    ],
)
def test_repeated_steps_count_once(written, kept):
    def rows(text):
        words = [word.rpartition("=") for word in text.split()]
        return [{"kind": kind or "step", "step": int(w[0]), "launch": w[1]} for kind, _, w in words]

    assert list(compress(rows(written), repeats.mask(rows(written)))) == rows(kept)


def test_a_torn_line_does_not_spoil_the_next_record(tmp_path):
    path = tmp_path / "metrics.jsonl"
    path.write_text('{"kind": "step", "step": 9, "lo')
    record(os.fspath(tmp_path), 6, loss=1.0)
    record(os.fspath(tmp_path), 7, loss=1.0)
    assert [json.loads(line)["step"] for line in path.read_text().splitlines()[1:]] == [6, 7]


def test_a_metric_named_launch_is_not_taken_for_an_attempt():
    rows = [{"kind": "step", "step": step, "launch": step % 2} for step in (1, 2, 3)]
    assert list(repeats.mask(rows)) == [1, 1, 1]


def test_a_report_takes_less_than_250_bytes_for_a_record(tmp_path, capsys):
    rows = ({"kind": "step", "time": 1.5, "step": step, "loss": step / 7} for step in range(2500))
    (tmp_path / "metrics.jsonl").write_text("\n".join(map(json.dumps, rows)))
    assert "over steps 0 to 2499" in printed(tmp_path, capsys)
    tracemalloc.start()
    try:
        report.main([str(tmp_path)])
        assert tracemalloc.get_traced_memory()[1] < 250 * 2500
    finally:
        tracemalloc.stop()


def test_every_metric_that_is_not_finite_is_named_with_its_first_step(tmp_path, capsys):
    for step in range(1, 11):
        loss, norm = (math.nan if step > 6 else 1.0), (math.inf if step == 3 else 1.0)
        record(os.fspath(tmp_path), step, train_loss=loss, norm=norm, fine=1.0)
    assert [line for line in printed(tmp_path, capsys).splitlines() if "finite" in line] == [
        "train_loss: not finite in 4 records, first at step 7",
        "norm: not finite in 1 record, first at step 3; finite at step 10",
    ]
    pytest.importorskip("matplotlib")
    report.main([str(tmp_path), f"--picture={tmp_path}/run.svg"])
    assert "train_loss at step 7" in (tmp_path / "run.svg").read_text()


def test_an_endless_line_is_refused(tmp_path):
    with open(tmp_path / "metrics.jsonl", "wb") as file:
        file.truncate(1 << 26)
    with pytest.raises(UsageError, match="metrics.jsonl' has a line of more than 16 MiB"):
        report.main([str(tmp_path)])
