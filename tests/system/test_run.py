"""`mt.Run` in whole processes: its page of the manual, torchrun, and the ways in which it exits."""

import re
import sys

import pytest
import torch
from launched import PROGRAMS, execute, mpitrain
from run_programs import plain_torch, rows, saved_steps

pytestmark = pytest.mark.long
ENTRIES = PROGRAMS / "run_entries.py"


def test_the_page_prints_the_mean_and_deviation_of_each_channel(manual):
    page = manual.follow("run.md")
    (printed,) = (run.output for run in page.runs if "resuming" in run.output)
    torch.manual_seed(0)
    inputs = (torch.randn(741, 3, 16) * torch.tensor([[0.5], [1.0], [2.0]]) + 1)[:640].numpy()
    found = re.findall(r"[\d.]+", printed.partition("mean")[2].partition("\n")[0])
    expected = [*inputs.mean(axis=(0, 2)), *inputs.std(axis=(0, 2))]
    assert list(map(float, found)) == pytest.approx(expected, abs=0.0051)
    assert [row["samples"].count(100) for row in rows(page.folder / "runs/nan", "rollback")] == [
        1
    ] * 3


def test_ddp_under_torchrun_stops_and_resumes(environ, tmp_path):
    torchrun = sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"
    stopped = execute(*torchrun, ENTRIES, "ddp", tmp_path, environ=environ)
    assert "is saved, and the same command resumes" in stopped.stdout, stopped
    assert 5 < max(saved_steps(tmp_path)) < 30

    execute(*torchrun, ENTRIES, "ddp", tmp_path, environ=environ, code=0)
    for rank in range(2):
        weights = torch.load(tmp_path / f"weights-{rank}.pt")
        torch.testing.assert_close(weights, plain_torch(6), rtol=0, atol=1e-12)


def test_a_loop_that_was_left_is_saved_at_the_exit(environ, tmp_path):
    ended = mpitrain("launch", "-n", 2, ENTRIES, "leaves", tmp_path, environ=environ, code=0)
    assert saved_steps(tmp_path) == [7] and ended.stderr == ""


def test_a_warning_to_all_processes_saves_without_a_word_from_the_workers(environ, tmp_path):
    words = sys.executable, ENTRIES, "warned_with_workers", tmp_path
    assert execute(*words, environ=environ, code=75).stderr == ""
    assert saved_steps(tmp_path) == [rows(tmp_path, "stopped")[0]["step"]]


def test_the_benchmark_prints_both_loops_and_leaves_no_directory(manual):
    words = "run", "--steps=10", "--rounds=6", "--entries=optimizer"
    folder = manual.new_folder()
    printed = manual.run(f"from mpitrain.cli.bench import run\nrun.main({list(words)})", folder)
    plain, ours = map(float, printed.output.partition("\n[0] optimizer")[2].split()[:2])
    assert plain > 0 and ours > 0 and not list(folder.glob("run-*"))
