"""train_text as a user runs it: started, killed, stopped, gone on with, and fed bad input.

Every run is `mpitrain launch` in a process of its own, with this environment's MPI.
"""

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import h5py
import numpy as np
import pytest
from launched import LIMIT, PROGRAMS

from mpitrain.cli.reports import report
from mpitrain.data import Sampler
from mpitrain.runtime import records
from mpitrain.runtime.preemption import outcome
from mpitrain.shared_run.store import Store

pytestmark = pytest.mark.restarts
ROOT = Path(__file__).parents[2]
JOB = ROOT / "jobs" / "train_text.py"
PACED = ROOT / "tests" / "slurm" / "programs" / "paced.py"  # the same, PACE seconds a step
RANKS = 2
BATCH = 4
SMALL = ("--width=32", "--layers=2", "--context=32", f"--batch={BATCH}", "--log-every=1")
SLOWER = ("--width=64", "--layers=2", f"--batch={BATCH}")  # some ten ms a step


def launched(*options, ranks=RANKS, launcher=(), job=JOB, quiet=False, **variables):
    """Start a run in the repository's root; return its process. A `quiet` one must not warn."""
    words = [sys.executable, "-m", "mpitrain", "launch", "-n", str(ranks), *launcher]
    program = [PROGRAMS / "strict.py", job] if quiet else [job]
    return started([*words, *map(str, (*program, *options))], **variables)


def started(words, **variables):
    return subprocess.Popen(
        words,
        cwd=ROOT,
        env={**os.environ, **variables},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def ended(process, seconds=LIMIT):
    """Return the ended process with its output; a run that hangs is ended, and fails the test."""
    try:
        process.out, process.err = process.communicate(timeout=seconds)
    except subprocess.TimeoutExpired:
        process.terminate()
        process.out, process.err = process.communicate()
        pytest.fail(f"still running after {seconds} s\n{process.out}\n{process.err}")
    return process


def finished(*options, **how):
    """Run to the end; return the output."""
    process = ended(launched(*options, **how))
    assert process.returncode == 0, process.out + process.err
    return process.out


def until(happened, process, seconds=LIMIT):
    """Return once `happened()`; fail if the run ends first, or never comes so far."""
    deadline = time.monotonic() + seconds
    while not happened():
        if process.poll() is not None or time.monotonic() > deadline:
            process = ended(process, 1)
            pytest.fail(f"the run did not come so far\n{process.out}\n{process.err}")
        time.sleep(0.002)


def rows(out, kind):
    path = out / "metrics.jsonl"
    lines = path.read_text().splitlines() if path.exists() else []
    return [row for row in map(json.loads, lines) if row["kind"] == kind]


def checkpoint(out, step):
    return out / "checkpoints" / f"step-{step:08d}.h5"


def bits_saved(path):
    """Return {name: bytes} of all that decides the numbers of a run that goes on.

    Not the layout that the trials have found by then: they measure time. Through the slots of one
    node no sum depends on it.
    """
    found = {}

    def note(name, item):
        if (
            isinstance(item, h5py.Dataset)
            and not name.startswith("integrity")
            and name not in ("documents/provenance", "documents/communication")
        ):
            found[name] = (item.dtype.str, item.shape, np.asarray(item[()]).tobytes())

    with h5py.File(path) as file:
        file.visititems(note)
    return found


def next_samples(path):
    """Return the samples of all ranks in the five batches after a checkpoint."""
    with h5py.File(path) as file:
        state = json.loads(file["documents/data"][()])["state"]
    batches = []
    for rank in range(RANKS):
        sampler = Sampler(
            state["length"], BATCH, seed=state["seed"], comm=SimpleNamespace(rank=rank, size=RANKS)
        )
        sampler.load_state_dict(state)
        batches.append([batch for _, batch in zip(range(5), sampler, strict=False)])
    return batches


def stop(options, out, run, how, code):
    """Start a run and stop it; return the saved step, and the command that it prints."""
    options = *options, "--log-every=1", f"--out={out}"
    process = launched(*options, launcher=("--run-dir", run), job=PACED, quiet=True, PACE="0.5")
    until(lambda: rows(out, "step"), process)
    if how.startswith("a file"):
        (run / "stop").touch()
    else:
        os.kill(records.processes(run)[1].pid, getattr(signal, how.split()[0]))
    stopped = ended(process)
    assert stopped.returncode == code, stopped.out + stopped.err
    assert outcome.read(run).code == code
    step = rows(out, "stopped")[0]["step"]
    assert 0 < step == rows(out, "step")[-1]["step"]
    assert checkpoint(out, step).exists()

    command = stopped.out.partition("to resume:\n")[2].splitlines()[0].removeprefix("[0]")
    assert f"--out={out}" in command
    return step, command


@pytest.mark.long
@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.rare)])
def test_a_run_that_is_stopped_and_then_killed_ends_with_the_same_bits(tmp_path, workers):
    options = (*SLOWER, "--steps=20", "--save-every=12", f"--workers={workers}", "--eval-every=12")
    straight, killed = tmp_path / "straight", tmp_path / "killed"
    finished(*options, f"--out={straight}", quiet=True)

    step, _ = stop(options, killed, tmp_path / "first", "SIGUSR1 to one rank", 75)
    how = {"launcher": ("--run-dir", tmp_path / "run"), "job": PACED, "quiet": True}
    process = launched(*options, f"--out={killed}", **how, HOLD=str(13 - step))
    until(lambda: checkpoint(killed, 12).exists(), process)
    for rank in records.processes(tmp_path / "run").values():
        os.kill(rank.pid, signal.SIGKILL)
    assert ended(process).returncode != 0
    assert f"resuming from step {step}" in process.out

    assert "resuming from step 12" in finished(*options, f"--out={killed}", quiet=True)
    one, other = checkpoint(straight, 20), checkpoint(killed, 20)
    assert bits_saved(one) == bits_saved(other)
    assert {name.split("/")[0] for name in bits_saved(one)} >= {"model", "optimizer", "rng"}
    assert bits_saved(one) != bits_saved(checkpoint(straight, 12))
    assert next_samples(one) == next_samples(other) != next_samples(checkpoint(straight, 12))
    assert (
        rows(straight, "summary")[0]["bits_per_byte"] == rows(killed, "summary")[0]["bits_per_byte"]
    )


@pytest.mark.rare
@pytest.mark.parametrize("how", ["a file named stop", "SIGTERM to one rank"])
def test_a_request_to_stop_saves_and_prints_the_command_that_goes_on(tmp_path, how):
    out, options = tmp_path / "out", (*SMALL, "--steps=60", "--save-every=1000")
    step, command = stop((*options, "--eval-every=1000"), out, tmp_path / "run", how, 76)
    assert step < 60
    if not how.startswith("a file"):
        return  # the command is the same whoever asked: once is enough
    again = ended(started(shlex.split(command)))
    assert again.returncode == 0, again.out + again.err
    assert f"resuming from step {step}" in again.out
    assert rows(out, "summary")[0]["step"] == 60 and checkpoint(out, 60).exists()


@pytest.mark.long
def test_a_job_of_another_size_finishes_the_shared_run_that_a_stopped_one_began(tmp_path):
    store, run = Store(tmp_path / "shared"), tmp_path / "run"
    options = *SMALL[:-1], f"--shared-run={store.path}", "--samples=400", "--beta1=0.5"
    options += ("--method=diloco(every=4, lr=1, momentum=0.75)+int8",)
    first = launched(
        *options, ranks=1, launcher=("--run-dir", run), job=PACED, quiet=True, PACE="0.2"
    )
    until(lambda: store.verdict(0), first)
    os.kill(records.processes(run)[0].pid, signal.SIGUSR1)
    assert ended(first).returncode == outcome.read(run).code == 75, first.out + first.err
    assert "--out" not in first.out.partition("to join it again:")[2]
    assert "the run is finished" in finished(*options, "--eval-every=40", quiet=True)
    assert store.read("shared-run.json")["optimizer.betas"] == [[0.5, 0.95]]

    jobs = {rows(job, "start")[0]["ranks"]: job for job in tmp_path.glob("shared/jobs/*")}
    steps = rows(jobs[1], "stopped")[0]["step"] + RANKS * rows(jobs[RANKS], "summary")[0]["step"]
    assert 400 <= steps * BATCH < 400 + RANKS * BATCH
    assert rows(jobs[RANKS], "step")[-1]["lr"] == pytest.approx(0.05 * 0.01)  # the cosine's end
    assert all(report.main([str(job)]) == 0 for job in jobs.values())


@pytest.mark.long
def test_a_run_of_release_654d7924_continues_with_its_losses(tmp_path):
    """It made 6 steps on 2 ranks, with --batch=2. Only the checkpoint of step 3 is kept."""
    out = shutil.copytree(ROOT / "tests/pure/released/train-text-654d7924", tmp_path / "out")
    (tmp_path / "text").write_text("".join(f"{n} times {n} is {n * n}.\n" for n in range(100)))
    options = "--width=8", "--layers=1", "--context=16", "--batch=4", "--steps=6", "--log-every=1"
    printed = finished(*options, f"--data={tmp_path / 'text'}", f"--out={out}", ranks=1, quiet=True)
    losses = [row["loss"] for row in rows(out, "step")]
    assert "resuming from step 3" in printed and losses[6:] == pytest.approx(losses[3:6], rel=1e-5)
    old, new = (row["bits_per_byte"] for row in rows(out, "summary"))
    assert new == pytest.approx(old, rel=1e-5)


@pytest.fixture(scope="module")
def stopped_run(tmp_path_factory):
    """The process and directories of a run near its limit: the margin is 80 s and two steps."""
    out, run = map(tmp_path_factory.mktemp, ("out", "run"))
    options = *SMALL, "--steps=100000", "--time-limit=81", f"--out={out}"
    return ended(launched(*options, launcher=("--run-dir", run), ranks=1)), out, run


@pytest.mark.long
def test_near_its_time_limit_a_run_saves_and_asks_to_be_run_again(stopped_run):
    process, out, run = stopped_run
    step = rows(out, "stopped")[0]["step"]
    assert process.returncode == 75, process.out + process.err
    assert outcome.read(run) == ("requeue", f"the time limit is near; saved after step {step}")
    assert checkpoint(out, step).exists()


@pytest.mark.rare
def test_two_hundred_short_steps_beat_the_bigram_model_on_held_out_text(tmp_path):
    last = finished("--steps=200", "--layers=2", "--context=64", f"--out={tmp_path}").splitlines()[
        -1
    ]
    (summary,) = rows(tmp_path, "summary")
    assert last == (
        f"[0] bits per byte {summary['bits_per_byte']:.2f} on held-out text; "
        f"a bigram model has {summary['bigram_bits_per_byte']:.2f}"
    )
    assert summary["bits_per_byte"] < summary["bigram_bits_per_byte"] - 0.3


@pytest.mark.rare
def test_the_held_out_figure_does_not_depend_on_the_number_of_ranks(tmp_path):
    figures = []
    for ranks in (2, 1, 3):
        finished(*SMALL, "--steps=5", f"--out={tmp_path}", ranks=ranks)  # the first one trains
        figures.append(rows(tmp_path, "summary")[-1]["bits_per_byte"])
    assert figures[1:] == pytest.approx(figures[:1] * 2, rel=1e-6)


@pytest.mark.long
def test_a_run_that_diverges_ends_with_the_step_and_the_remedy(tmp_path):
    process = ended(launched(*SMALL, "--lr=1e30", f"--out={tmp_path}"))
    assert process.returncode != 0
    assert "step 2 has left NaN" in process.err and "Lower the rate" in process.err
    assert len(process.err.splitlines()) == 1
    assert not list((tmp_path / "checkpoints").glob("step-*.h5"))


@pytest.mark.long
def test_a_job_of_a_shared_run_that_diverges_ends_before_its_round(tmp_path):
    process = ended(launched(*SMALL[:-1], "--lr=1e30", f"--shared-run={tmp_path}/run", ranks=1))
    assert process.returncode != 0
    assert "failed: step 2: loss " in process.err and "diverged; lower --lr" in process.err


WRONG = {  # one for each part that refuses; what else they refuse: tests/pure, and tests/mpi
    "--bach=4": "did you mean '--batch'",
    "--data=missing.txt": "no such file",
    "--bucket-bytes=0": "bucket_bytes=0: a bucket holds at least one parameter",
    "--out=short.txt": "short.txt",
}


@pytest.mark.long
@pytest.mark.parametrize(
    "option",
    ["--bach=4", *(pytest.param(option, marks=pytest.mark.rare) for option in list(WRONG)[1:])],
)
def test_bad_input_ends_the_run_soon_with_one_line(tmp_path, option):
    (tmp_path / "short.txt").write_text("a" * 400)
    name, _, value = option.partition("=")
    if value.endswith(".txt"):
        option = f"{name}={tmp_path / value}"
    run = tmp_path / "run"
    process = ended(launched(f"--out={tmp_path / 'out'}", option, launcher=("--run-dir", run)))
    found = min(failure.time for failure in records.Reader(run).look().failures.values())
    assert time.time() - found < 60  # the others would wait for ten times as long
    assert process.returncode != 0 and process.out == ""
    assert len(process.err.splitlines()) == 1
    assert WRONG[f"{name}={value}"] in process.err
    assert not list(tmp_path.rglob("*.h5")) and not list(tmp_path.rglob("*.jsonl"))


@pytest.mark.long
@pytest.mark.parametrize(
    "option, said",
    [
        ("--width=64", "'embed.weight' is (256, 32) in the checkpoint and (256, 64) in the model"),
        *(
            pytest.param(*case, marks=pytest.mark.rare)
            for case in (
                ("--layers=1", "blocks.1."),
                (f"--data={__file__}", "holds a model of another text"),
                ("--fresh", "checkpoints up to step {step}"),
            )
        ),
    ],
)
def test_a_checkpoint_that_does_not_fit_is_refused_in_one_line(stopped_run, option, said):
    _, out, _ = stopped_run
    step = rows(out, "stopped")[0]["step"]
    before = bits_saved(checkpoint(out, step))
    process = ended(launched(*SMALL, f"--steps={step + 4}", f"--out={out}", option, ranks=1))
    assert process.returncode != 0 and process.out == ""
    assert len(process.err.splitlines()) == 1 and said.format(step=step) in process.err
    assert bits_saved(checkpoint(out, step)) == before and not checkpoint(out, step + 4).exists()
