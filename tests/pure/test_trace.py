"""The file of a trace: valid JSON whatever happens to the run, bounded, and nothing while off."""

import json
import subprocess
import sys

import pytest

from mpitrain import trace


@pytest.fixture
def started(tmp_path):
    trace.start(tmp_path, rank=3, size=4)
    yield tmp_path / "rank-3.json"
    trace.stop()


def read(path):
    return json.loads(path.read_text())


def named(events, name):
    return [event for event in events if event["name"] == name]


def test_the_file_is_valid_json_after_every_flush(started):
    for number in range(5):
        trace.add(f"span {number}", 1.0, 1.5, "lane", what='a "quoted" bucket')
        trace.flush()
        assert len(named(read(started), f"span {number}")) == 1
    assert len([event for event in read(started) if event["ph"] == "X"]) == 5


def test_a_span_has_its_begin_and_duration_in_microseconds(started):
    trace.add("span", 2.0, 2.25, "lane", place=7)
    trace.flush()
    (span,) = named(read(started), "span")
    assert (span["ts"], span["dur"], span["args"], span["pid"]) == (2e6, 0.25e6, {"place": 7}, 3)
    (track,) = [e for e in named(read(started), "thread_name") if e["tid"] == span["tid"]]
    assert track["args"] == {"name": "lane"}


def test_queues_overlap_so_they_are_told_apart_by_a_number(started):
    for number in range(3):
        trace.pending("bucket", 1.0, 2.0 + number, "queue", number)
    trace.flush()
    events = named(read(started), "bucket")
    assert {(e["ph"], e["id"]) for e in events} == {
        (phase, f"3.{events[0]['tid']}.{number}") for phase in "be" for number in range(3)
    }


def test_a_block_is_a_span_and_an_exception_passes_through(started):
    with pytest.raises(KeyError):
        with trace.span("data", epoch=1):
            raise KeyError("x")
    trace.count("loss", 0.5)
    trace.stop()
    (span,) = named(read(started), "data")
    assert span["dur"] >= 0 and span["args"] == {"epoch": 1}
    assert named(read(started), "loss")[0]["args"] == {"value": 0.5}


def test_nothing_is_kept_while_it_is_off(tmp_path):
    assert not trace.on and not trace.started()
    with trace.span("data"):
        trace.add("a", 0.0, 1.0)
        trace.count("b", 1)
    trace.step(1)
    trace.flush()
    trace.stop()
    assert not trace.on and list(tmp_path.iterdir()) == []


def test_what_a_killed_run_had_flushed_is_valid_json(tmp_path):
    program = (
        "import os, signal, sys; from mpitrain import trace\n"
        "trace.start(sys.argv[1], 0, 1)\n"
        "for i in range(1000):\n"
        "    trace.add('span', 0.0, 1.0)\n"
        "    if i == 700: trace.flush()\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    ended = subprocess.run([sys.executable, "-c", program, tmp_path], check=False)
    assert ended.returncode == -9
    assert len(named(read(tmp_path / "rank-0.json"), "span")) == 701


def test_a_run_that_ends_without_stopping_it_loses_nothing(tmp_path):
    program = (
        "import sys; from mpitrain import trace\n"
        "trace.start(sys.argv[1], 0, 1); trace.add('span', 0.0, 1.0)\n"
    )
    subprocess.run([sys.executable, "-c", program, tmp_path], check=True)
    assert len(named(read(tmp_path / "rank-0.json"), "span")) == 1


def test_a_run_that_goes_on_keeps_the_trace_of_the_one_before(tmp_path):
    for name in ("first", "second"):
        trace.start(tmp_path, 0, 1)
        trace.add(name, 0.0, 1.0)
        trace.stop()
    assert named(read(tmp_path / "rank-0.json"), "second")
    assert named(read(tmp_path / "rank-0.before.json"), "first")


def test_a_file_keeps_within_its_limit_and_says_so(tmp_path):
    trace.start(tmp_path, 0, 1, limit=20_000)
    for number in range(2000):
        trace.add("span", 0.0, 1.0)
        trace.step(number + 1)
        if number % 50 == 0:
            trace.flush()
    assert not trace.on
    trace.stop()
    path = tmp_path / "rank-0.json"
    assert path.stat().st_size < 21_000
    assert len(named(read(path), "full")) == 1 and len(named(read(path), "span")) > 50


@pytest.mark.long
def test_memory_is_bounded_if_nobody_flushes(started):
    for _ in range(trace.WAITING + 100):
        trace.add("span", 0.0, 1.0)
    trace.flush()
    assert len(named(read(started), "span")) == trace.WAITING


def test_steps_are_recorded_one_by_one_then_ever_fewer():
    kept = [step for step in range(1, 300_001) if trace.kept(step)]
    assert kept[:300] == list(range(1, 301))
    for low in 300, 3000, 30_000:
        assert sum(low < step <= 10 * low for step in kept) == pytest.approx(270, abs=3)


@pytest.mark.parametrize("period", [2, 4, 5, 10, 11, 16, 20, 30])
def test_the_sample_meets_each_step_of_a_round_about_equally_often(period):
    kept = [step % period for step in range(301, 30_001) if trace.kept(step)]
    for position in range(period):
        assert kept.count(position) == pytest.approx(len(kept) / period, rel=0.4)


def test_a_step_that_is_left_out_records_nothing(started):
    for number in range(1, 321):
        with trace.span("work"):
            pass
        trace.step(number)
    trace.stop()
    steps = [event["args"]["step"] for event in named(read(started), "step")]
    assert steps == list(filter(trace.kept, range(1, 321))) and len(steps) == 302
    assert len(named(read(started), "work")) == len(steps)
