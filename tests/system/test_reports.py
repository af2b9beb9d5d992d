"""A traced run as a user sees it: recorded, merged, reported, also when a rank is killed."""

import json
import os
import re
import shlex
import signal
import time
from pathlib import Path

import pytest
from launched import LIMIT, Launch, mpitrain

from mpitrain.cli.reports import read

JOB = Path(__file__).resolve().parents[2] / "jobs" / "train_text.py"
SMALL = ("--width=32", "--layers=1", "--context=32", "--batch=2", "--log-every=1")


def launched(folder, environ, *options):
    """Start a small run that is traced, with everything below `folder`."""
    words = [*SMALL, f"--out={folder / 'out'}", f"--trace={folder / 'trace'}", *options]
    return Launch(2, [str(JOB)], words, (), environ, folder)


@pytest.mark.long
def test_a_traced_run_is_merged_and_reported(environ, tmp_path):
    with launched(tmp_path, environ, "--steps=14", "--save-every=7") as started:
        ended = started.finish()
    assert ended.code == 0, ended
    for rank in read.ranks(tmp_path / "trace"):
        names = [span.name for span in rank.on("program")]
        assert not rank.torn and names.count("checkpoint") == 2
        assert names.count("data") == names.count("backward") == names.count("optimizer") == 14
        assert {"clock at the start", "clock at the end"} <= set(rank.facts)
    said = mpitrain("trace", "merge", tmp_path / "trace", environ=environ, code=0).stdout
    assert "rank 1: clock" in said and "error at most" in said
    merged = json.loads((tmp_path / "trace" / "merged.json").read_text())["traceEvents"]
    assert {event["pid"] for event in merged} == {0, 1}
    page = mpitrain("report", tmp_path / "out", environ=environ, code=0).stdout
    assert "rank 0" in page and "rank 1" in page and "ended: done, 14 steps" in page
    assert "\ngradients  " in page and "all_reduce" in page


def await_steps(path):
    """Return once `path` tells of a step."""
    deadline = time.monotonic() + LIMIT
    while not (path.is_file() and '"kind": "step"' in path.read_text()):
        assert time.monotonic() < deadline, "no step was recorded"
        time.sleep(0.05)


@pytest.mark.long
def test_a_killed_run_leaves_valid_files_and_its_report_tells_how_to_go_on(environ, tmp_path):
    with launched(tmp_path, environ, "--steps=100000") as started:
        await_steps(tmp_path / "out" / "metrics.jsonl")
        os.kill(json.loads((tmp_path / "run" / "rank.1").read_text())["pid"], signal.SIGKILL)
        assert started.finish().code != 0
    for path in (tmp_path / "trace").glob("rank-*.json"):
        assert json.loads(path.read_text())[2]["name"] == "run"
    said = mpitrain("trace", "merge", tmp_path / "trace", environ=environ, code=0).stdout
    assert "did not end cleanly" in said
    page = mpitrain(
        "report", tmp_path / "out", "--run-dir", tmp_path / "run", environ=environ, code=0
    ).stdout
    assert ("SIGKILL" in page or "exited silently" in page) and "to resume: " in page


@pytest.mark.rare
def test_bench_step_prints_a_row_for_every_way(environ, tmp_path):
    pytest.importorskip("torch")
    profile = tmp_path / "few.csv"
    profile.write_text("name,nbytes,forward,backward\na,4000,0.001,0.002\nb,400,0.001,0.002\n")
    said = mpitrain(
        *shlex.split("bench step -n 2 --model"),
        f"replay:{profile}",
        *shlex.split("--schedule wait_free,dear --peers mpi --rounds 2 --steps 1"),
        environ=environ,
        code=0,
    ).stdout
    rows = re.findall(r"^(\w+) +\d+\.\d+ ", said, re.M)
    assert rows == ["alone", "no_exchange", "wait_free", "dear", "mpi"]
