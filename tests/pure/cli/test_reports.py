"""Traces read back: torn files, clocks, where a step's time went, the page of a run."""

import json
import math
import os
import random
import time

import pytest
import torch

from mpitrain import trace
from mpitrain.cli.reports import clocks, curve, merge, picture, read, report, steps
from mpitrain.cli.reports.traffic import traffic
from mpitrain.errors import UsageError
from mpitrain.executors.watchdog.clocks import Offset
from mpitrain.runtime import records
from mpitrain.runtime.preemption import outcome
from mpitrain.runtime.progress import record


def recorded(directory, rank=0, size=1, seconds=12, wait=0.010, shift=0.0):
    """Write the trace of a rank: each second a step of 100 ms data, 300 forward, 500 backward."""
    trace.start(directory, rank, size)
    for number in range(1, seconds + 1):
        t = number + shift
        trace._file.begun = t - 0.05
        trace.add("data", t - 0.05, t + 0.05)
        trace.add("forward", t + 0.05, t + 0.35)
        trace.add("backward", t + 0.35, t + 0.85)
        trace.add("wait", t + 0.85, t + 0.85 + wait, what="bucket 0", lane="world buckets", place=1)
        trace.add(
            "bucket 0",
            t + 0.75,
            t + 0.85 + wait,
            "world buckets: 0",
            lane="world buckets",
            place=number,
            call="all_reduce mean float32 x 1000",
            algorithm="ring",
        )
        trace.add("optimizer", t + 0.85 + wait, t + 0.95)
        trace._file.put(("X", "steps", "step", t - 0.05, t + 0.95, {"step": number}))
    trace.stop()


def test_a_torn_file_is_read_up_to_the_tear(tmp_path):
    recorded(tmp_path)
    text = (tmp_path / "rank-0.json").read_text()
    whole = read.rank_of(text, "rank-0.json")
    assert not whole.torn and len(whole.spans) == 12 * 7
    for cut in range(len(text) - 3, len(text) - 400, -7):
        torn = read.rank_of(text[:cut], "rank-0.json")
        assert torn.torn and whole.spans[: len(torn.spans)] == torn.spans
        assert len(torn.spans) >= 12 * 7 - 4


def test_an_empty_file_beside_others_and_a_full_one_are_told(tmp_path, capsys):
    trace.start(tmp_path, 0, 2, limit=1 << 20)
    for number in range(2):
        trace.add("forward", 0.0, 1.0, what="x" * (number << 20))
        trace.flush()
    trace.stop()
    (tmp_path / "rank-1.json").write_text("")
    assert merge.main(["merge", str(tmp_path)]) == 0
    said = capsys.readouterr().out
    assert "rank 0: its file was full at 1 MiB" in said and "1 of 2 ranks left no file" in said


def test_a_file_of_another_kind_is_refused(tmp_path):
    with pytest.raises(UsageError, match="no trace"):
        read.ranks(tmp_path)
    (tmp_path / "rank-0.json").write_text("[]")
    with pytest.raises(UsageError, match=r"rank-0\.json"):
        read.ranks(tmp_path)


def measured(generator, at, ahead, drift, trip):
    """The Offset a rank measures at true time `at`, whose clock shows ahead + at * (1 + drift)."""
    there, back = generator.uniform(0, trip), generator.uniform(0, trip)
    begin, told, end = (ahead + t * (1 + drift) for t in (at, at + there, at + there + back))
    middle = (begin + end) / 2
    return Offset(middle, at + there - middle, (end - begin) / 2)


def test_five_seconds_and_100_ppm_are_taken_out_within_100_us_and_within_the_error():
    generator = random.Random(0)
    for _ in range(500):
        ahead, drift = generator.choice([5.0, -5.0]), generator.choice([1e-4, -1e-4])
        line = clocks.Line(
            measured(generator, 10.0, ahead, drift, 90e-6),
            measured(generator, 3610.0, ahead, drift, 90e-6),
        )
        assert abs(line.drift + drift) < 1e-7
        for true in (10.0, 700.0, 3610.0):
            shown = ahead + true * (1 + drift)
            wrong = abs(line.moment(shown) - true)
            assert wrong <= line.error(shown) and wrong < 100e-6


def test_a_run_that_died_has_an_error_that_grows():
    generator = random.Random(1)
    for drift in (1e-4, -1e-4):
        line = clocks.line(
            {"clock at the start": measured(generator, 10.0, 5.0, drift, 50e-6)._asdict()}
        )
        for true in (10.0, 100.0, 3000.0):
            shown = 5.0 + true * (1 + drift)
            assert abs(line.moment(shown) - true) <= line.error(shown)
        assert line.error(3000.0) > 0.5 and "did not end cleanly" in clocks.describe(1, line)
    assert clocks.line({}) is None


def test_merged_files_are_on_one_clock(tmp_path, capsys):
    recorded(tmp_path, 0, 2)
    recorded(tmp_path, 1, 2, shift=100.0)
    text = (tmp_path / "rank-1.json").read_text()
    fact = {
        "ph": "i",
        "pid": 1,
        "tid": 0,
        "name": "clock at the start",
        "ts": 1.0,
        "s": "p",
        "args": {"at": 100.0, "seconds": -100.0, "error": 1e-5},
    }
    (tmp_path / "rank-1.json").write_text(text[:-3] + ",\n" + json.dumps(fact) + "\n]\n")
    assert merge.main(["merge", str(tmp_path)]) == 0
    assert "-100000.000 ms" in capsys.readouterr().out
    events = json.loads((tmp_path / "merged.json").read_text())["traceEvents"]
    first = [
        [event["ts"] for event in events if event["name"] == "forward" and event["pid"] == rank]
        for rank in (0, 1)
    ]
    assert first[0] == pytest.approx(first[1], abs=1e-3) and len(first[0]) == 12


def test_the_parts_of_a_step_add_up_to_it(tmp_path):
    recorded(tmp_path)
    for split in steps.splits(read.ranks(tmp_path)[0]):
        assert split.total == pytest.approx(1.0)
        assert split[2:] == pytest.approx((0.3 + 0.5 + 0.09, 0.01, 0.1, 0.0, 0.0, 0.1), abs=1e-6)


def test_a_wait_inside_forward_or_data_is_counted_once():
    rank = read.Rank(
        0,
        1,
        "h",
        [],
        [
            read.Span("steps", "step", 0.0, 10.0, {"step": 1}),
            *(
                read.Span("program", name, begin, end, {})
                for name, begin, end in [
                    ("data", 0.0, 2.0),
                    ("wait", 1.0, 3.0),
                    ("forward", 2.5, 6.0),
                    ("wait", 4.0, 5.0),
                    ("checkpoint", 7.0, 9.0),
                    ("wait", 7.5, 8.5),
                ]
            ),
        ],
    )
    (split,) = steps.splits(rank)
    assert split == (1, 10.0, 2.0, 2.0, 2.0, 2.0, 2.0, 0.0)


def test_sets_of_moments_agree_with_counting_them_one_by_one():
    generator = random.Random(2)
    for _ in range(300):
        a, b = (
            [(lo, lo + generator.randint(1, 6)) for lo in generator.choices(range(40), k=5)]
            for _ in range(2)
        )
        marks = [{t for lo, hi in spans for t in range(lo, hi)} for spans in (a, b)]
        a, b = steps.union(a), steps.union(b)
        assert steps.length(steps.common(a, b)) == len(marks[0] & marks[1])
        assert steps.length(steps.minus(a, b)) == len(marks[0] - marks[1])


def test_traffic_counts_the_bytes_of_the_buffers(tmp_path):
    recorded(tmp_path)
    (one,) = traffic(read.ranks(tmp_path)[0], hosts=2)
    assert one[:6] == ("world buckets", "all_reduce", "2 hosts", "ring", 12, 12 * 4000)
    assert one.seconds == pytest.approx(12 * 0.110)


def lines_of(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows) + '{"kind": "st')


START = {
    "kind": "start",
    "ranks": 2,
    "nodes": 1,
    "parameters": 852000,
    "command": "GO ON",
    "options": {},
}
STEP = {
    "kind": "step",
    "step": 10,
    "loss": 2.5,
    "seconds_per_step": 0.5,
    "exposed_per_step": 0.1,
    "tokens_per_second": 4000.0,
}


def test_the_report_names_the_slowest_rank_and_how_it_ended(tmp_path, capsys):
    recorded(tmp_path / "trace", 0, 2, wait=0.09)
    recorded(tmp_path / "trace", 1, 2, wait=0.001)
    lines_of(
        tmp_path / "metrics.jsonl", [START, STEP, {"kind": "summary", "steps": 10, "seconds": 75.0}]
    )
    assert report.main([str(tmp_path)]) == 0
    said = capsys.readouterr().out
    assert "rank 1, last in 100 % of the steps, by 89.0 ms" in said
    assert "ended: done, 10 steps in 1:15" in said and "trace merge" in said
    assert "all_reduce" in said and "loss 2.500" in said


def test_the_report_says_which_layout_was_fastest(tmp_path, capsys):
    trace.start(tmp_path, 0, 1)
    trace.note(
        "layout",
        schedule="at_end",
        buckets=1,
        nbytes=14_000_000,
        settled=True,
        tried=[("at_end", 1, 0.25), ("wait_free", 3, 0.5)],
    )
    trace.stop()
    report.main([str(tmp_path)])
    assert (
        "gradients were reduced with schedule at_end in 1 bucket (14.00 MB in total), "
        "autotuned in the first steps (at_end in 1: 250.00 ms; wait_free in 3: 500.00 ms)"
    ) in capsys.readouterr().out


@pytest.mark.parametrize(
    "row, said",
    [
        ({"kind": "stopped", "step": 7}, "stopped on request and saved, after step 7"),
        (STEP, "unknown; the last record is of kind 'step', step 10"),
    ],
)
def test_a_run_that_is_not_done_is_told_how_to_go_on(tmp_path, capsys, row, said):
    lines_of(tmp_path / "metrics.jsonl", [START, STEP, row])
    report.main([str(tmp_path)])
    out = capsys.readouterr().out
    assert said in out and "to resume: GO ON" in out and "20.0 % of a step" in out


def test_the_report_names_the_rank_that_failed_first(tmp_path, capsys):
    lines_of(tmp_path / "metrics.jsonl", [START, STEP])
    records.failed(tmp_path, 1, "ValueError", "no such thing", "", 1)
    report.main([str(tmp_path)])
    assert "failed: rank 1 on" in (said := capsys.readouterr().out) and "no such thing" in said


def test_the_launchers_verdict_counts_where_it_left_one(tmp_path, capsys):
    lines_of(tmp_path / "metrics.jsonl", [START, STEP])
    outcome.write(tmp_path, outcome.Outcome(outcome.REQUEUE, "rank 1 was killed"))
    report.main([str(tmp_path)])
    said = capsys.readouterr().out
    assert "ended: to be requeued; rank 1 was killed" in said and "to resume: GO ON" in said


def test_the_verdict_of_an_earlier_launch_is_not_taken_for_the_end_of_the_run(tmp_path, capsys):
    lines_of(tmp_path / "metrics.jsonl", [{**STEP, "time": time.time() - 60}])
    outcome.write(tmp_path, outcome.Outcome(outcome.STOP, "asked to stop"))
    os.utime(tmp_path / "outcome", (time.time() - 50,) * 2)
    report.main([str(tmp_path)])
    assert "ended: stopped on request" in capsys.readouterr().out
    lines_of(tmp_path / "metrics.jsonl", [{**STEP, "time": time.time()}])
    report.main([str(tmp_path)])
    assert "ended" not in capsys.readouterr().out


def test_all_saves_are_counted_and_are_no_part_of_the_step_time(tmp_path, monkeypatch, capsys):
    clock = [0.0]
    monkeypatch.setattr(trace, "now", lambda: clock[0])
    trace.start(tmp_path, 0, 1)
    for number in range(1, 3001):
        clock[0] += 0.001
        trace.step(number)
        if number <= 290 or number % 500 == 0:  # in most of the traced steps, and between them
            with trace.span("checkpoint"):
                clock[0] += 0.01
    trace.stop()
    report.main([str(tmp_path)])
    said = capsys.readouterr().out
    assert f"296 saves took 2.96 s, {100 * 2.96 / (2.96 + 2.999):.1f} % of the time" in said
    assert next(line for line in said.splitlines() if "rank 0" in line).split()[3] == "1.00"
    file = tmp_path / "rank-0.json"  # as version 0.4 wrote it
    file.write_text(file.read_text().replace(',"all_saves":true', ""))
    report.main([str(tmp_path)])
    assert "296 saves in the traced steps took 2.96 s\n" in capsys.readouterr().out


def test_flags_and_small_collectives_get_no_row_and_are_not_hidden_communication(tmp_path, capsys):
    trace.start(tmp_path, 0, 1)
    for lane, count, end in ("buckets", 1000, 1.0), ("stop", 1000, 9.0), ("verbs", 2, 0.5):
        about = {"lane": f"world {lane}", "call": f"all_reduce sum float32 x {count}"}
        trace.add(lane, 0.0, end, f"world {lane}: 0", place=1, algorithm="ring", **about)
    trace.stop()
    report.main([str(tmp_path)])
    (row,) = (line for line in capsys.readouterr().out.splitlines() if "all_reduce" in line)
    assert row.startswith("gradients") and row.endswith(" 0.0000040")
    assert steps.in_flight(read.ranks(tmp_path)[0]) == [(0.0, 1.0)]


def test_the_curve_of_a_program_that_records_its_loss_is_drawn(tmp_path, capsys):
    run = str(tmp_path / "run")
    for step in (*range(1, 31), *range(21, 61)):  # it was killed, and went on from step 20
        record(run, step, loss=torch.tensor(60.0 - step, requires_grad=True), found=7)
    report.main([run])
    first, _, title, *rows, _, flat, line = capsys.readouterr().out.splitlines()
    assert first == "step 60, loss 0.000"
    assert title == "loss, over steps 1 to 60"
    marks = sorted(
        (row.index("*", column), -number)
        for number, row in enumerate(rows)
        for column in range(len(row))
        if row[column] == "*"
    )
    assert len(marks) == 60 and marks == sorted(marks, key=lambda mark: (mark[0], mark[1]))
    assert [height for _, height in marks] == sorted((h for _, h in marks), reverse=True)
    assert rows[0].startswith("59 |*") and rows[-1].startswith(" 0 |")
    assert flat == "found, over steps 1 to 60" and line == "7 |" + 60 * "*"


@pytest.mark.parametrize(
    "row, said",
    [
        ({"samples_per_second": 50.0}, "loss 2.500, median 50 samples/s"),
        ({"exposed_per_step": 0.1, "traffic": 5}, "loss 2.500\n"),
        ({"loss": "low"}, "loss low"),
    ],
)
def test_whatever_a_program_has_recorded_is_told(tmp_path, capsys, row, said):
    others = [{"kind": "step", "step": 1, "loss": 3.0}, {"epoch": 1}, [1, 2]]  # no kind: not ours
    lines_of(tmp_path / "metrics.jsonl", [*others, {"kind": "step", "step": 2, "loss": 2.5, **row}])
    assert report.main([str(tmp_path)]) == 0
    assert said in capsys.readouterr().out


def test_a_step_may_be_counted_by_a_tensor(tmp_path):
    record(str(tmp_path), torch.tensor(3), loss=2.5)
    assert report.metrics(tmp_path / "metrics.jsonl")[0]["step"] == 3


def test_a_steep_curve_is_logarithmic_and_infinite_values_are_left_out():
    drawn = curve.draw("loss", {1: 1000.0, 2: math.inf, 3: 10.0, 4: 0.1})
    assert drawn[0] == "loss, on a logarithmic scale, over steps 1 to 4"
    assert [row.strip().endswith("*") for row in drawn[1:]].count(True) == 3
    assert curve.draw("loss", {1: 1.0, 2: math.nan}) == []


def test_a_directory_without_anything_is_refused(tmp_path):
    for argv in ([str(tmp_path)], [str(tmp_path / "none")]):
        with pytest.raises(UsageError):
            report.main(argv)


def test_the_picture_shows_a_step_of_median_length_or_the_one_asked_for(tmp_path):
    recorded(tmp_path)
    ranks = read.ranks(tmp_path)
    assert picture.window(ranks, 3) == (pytest.approx(2.95), pytest.approx(3.95), 3)
    assert picture.window(ranks, 0)[2] > 1
    with pytest.raises(UsageError, match="--step=40"):
        picture.window(ranks, 40)
    picture.draw(ranks, 3, tmp_path / "a.png")
    assert (tmp_path / "a.png").read_bytes().startswith(b"\x89PNG")


def test_the_report_uses_standard_terms(tmp_path, capsys):
    recorded(tmp_path)
    file = tmp_path / "rank-0.json"
    text = file.read_text().replace("buckets", "verbs").replace("x 1000", "x 10")
    file.write_text(text.replace('"ring"', '"direct through slots"'))
    assert report.main([str(tmp_path)]) == 0
    page = " ".join(capsys.readouterr().out.split())
    assert "median ms traced step compute exposed data other hidden" in page
    assert "waiting for communication, 1.0 % of the traced time" in page
    assert "program's collectives all_reduce shared memory direct 12 0.00048 " in page


@pytest.mark.parametrize("sent, shown", [(0, "0.0"), (20, "0.000020"), (12_345, "0.012")])
def test_little_traffic_is_not_rounded_to_zero(sent, shown):
    assert report.sent([{"traffic": {"sent": sent}}]) == [f"sent {shown} MB"]
