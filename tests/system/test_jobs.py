"""`mpitrain jobs` on runs that go, are asked, and have ended."""

import json
from pathlib import Path

import pytest
from launched import mpitrain, until

from mpitrain.runtime.preemption import outcome

ROOT = Path(__file__).resolve().parents[2]
TRAIN = [
    str(ROOT / "jobs" / "train_text.py"),
    "--width=32",
    "--layers=2",
    "--context=32",
    "--batch=4",
    "--log-every=1",
    "--eval-every=100000",
]


@pytest.mark.long
def test_a_run_is_asked_to_save_then_to_stop_and_tells_what_became_of_it(
    start_launch, environ, tmp_path
):
    out = tmp_path / "out"
    launched = start_launch(2, TRAIN, "--steps=100000", "--save-every=100000", f"--out={out}")
    metrics = out / "metrics.jsonl"
    until(lambda: metrics.exists() and '"step"' in metrics.read_text())
    assert "running" in mpitrain("jobs", "status", launched.run_dir, environ=environ).stdout

    mpitrain("jobs", "save-now", launched.run_dir, environ=environ, code=0)
    until(lambda: list((out / "checkpoints").glob("step-*.h5")))
    assert launched.process.poll() is None, "it saves and goes on"

    mpitrain("jobs", "stop", launched.run_dir, environ=environ, code=0)
    assert launched.finish().code == 76
    step = json.loads(metrics.read_text().splitlines()[-1])["step"]
    told = mpitrain("jobs", "status", launched.run_dir, environ=environ, code=0).stdout
    assert f"outcome   stopped on request (exit code 76); saved after step {step}" in told
    assert f"saved     step {step}," in told and "2 started on" in told and "2 ended" in told
    assert outcome.starts(launched.run_dir) == [0]

    lines = mpitrain("jobs", "tail", launched.run_dir, "--lines", 3, environ=environ).stdout
    assert f"step {step} is saved" in lines and f"--out={out}" in lines
    nothing = mpitrain("jobs", "tail", launched.run_dir, "--rank", 1, environ=environ, code=2)
    assert "rank 1 has printed nothing" in nothing.stderr


@pytest.mark.long
def test_each_rank_s_lines_are_kept_apart_and_appended(run_launch, tmp_path):
    for _ in range(2):
        assert run_launch(2, "who.py").code == 0
    for rank in range(2):
        text = (tmp_path / "run" / "logs" / f"rank-{rank:04d}.log").read_text().splitlines()
        starts = [place for place, line in enumerate(text) if line.startswith("--- ")]
        assert len(starts) == 2 and text[starts[1] - 1].startswith(f"{rank} 2 ")


@pytest.mark.parametrize("verb", ["status", "why"])
def test_a_directory_of_no_run_is_told_without_a_traceback(environ, tmp_path, verb):
    told = mpitrain("jobs", verb, tmp_path, environ=environ, code=0)
    assert told.stdout and not told.stderr
