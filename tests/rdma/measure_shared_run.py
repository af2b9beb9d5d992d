"""Measure the tables of "Shared runs" in docs/performance.md.

    python tests/rdma/measure_shared_run.py loss FOLDER    held-out loss, and rounds with a kill
    python tests/rdma/measure_shared_run.py disk FOLDER    the pause, on FOLDER's file system
    python tests/rdma/measure_shared_run.py nfs FOLDER     the pause, on the nodes of bed.sh

FOLDER must be new. `nfs` needs `make build/rdma/release`, and 9 GiB of memory.

After each round, a plain copy moves the same bytes: both jobs write a delta, one reads the other's
and writes a mean, and the other reads that. Each has 328 MB, or 83 MB with `int8`. A checkpoint,
here without optimizer state, adds 328 MB. The jobs end their steps together, and never time out.
QEMU emulates both NFS 4.2 clients, CPUs included; one is also the server.
"""

import argparse
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from itertools import count, pairwise, takewhile
from pathlib import Path
from statistics import mean, median

from mpitrain.shared_run.store import Store

ROOT = Path(__file__).resolve().parents[2]
JOB = ROOT / "tests/slurm/programs/paced.py", "--width=64", "--layers=2", "--context=64"
STEPS, BATCH, JOBS, SEEDS = 1000, 8, 4, (1, 2, 3)
PACE = 0.05  # seconds of sleep in a step, so that four jobs on two cores keep the same speed
ROUNDS_PER_CHANGE, PAUSE_ROUNDS, SECONDS = 5, 7, 3000
# These settings were tuned on seed 11.
ONE_JOB = "--lr=0.02", "--beta1=0.8"
DILOCO = "--method=diloco(every={}, lr=1, momentum=0.75)+int8"
SHARED = {
    "steady": (DILOCO.format(16), "--beta1=0.5"),
    "changing": (DILOCO.format(16), "--beta1=0.5"),
    "long-rounds": (DILOCO.format(100), "--beta1=0.5"),
    "local-sgd": (),
}


def spread(values):
    return f"{median(values):.2f} ({min(values):.2f}–{max(values):.2f}, n={len(values)})"


def start(stack, *options, pace=0):
    words = [sys.executable, *JOB, "--eval-every=100000", *options]
    job = subprocess.Popen(words, env=os.environ | {"PACE": str(pace)}, stdout=subprocess.DEVNULL)
    stack.enter_context(job)
    stack.callback(job.kill)
    return job


def train_shared(stack, store, options, changing):
    """Return the times of the kills. Changes stop or kill the oldest job in turn, in mid-round."""
    options = *options, f"--shared-run={store.path}", f"--samples={STEPS * BATCH * JOBS}"
    jobs = [start(stack, *options, pace=PACE) for _ in range(JOBS)]
    kills, changes, deadline = [], 0, time.time() + SECONDS
    while any(job.poll() is None for job in jobs):
        assert time.time() < deadline
        time.sleep(0.05)
        verdict = changing and store.verdict(ROUNDS_PER_CHANGE * (changes + 1))
        if verdict and verdict.samples < STEPS * BATCH * JOBS:
            time.sleep(1)
            jobs.pop(0).send_signal(signal.SIGTERM if changes % 2 else signal.SIGKILL)
            kills += [] if changes % 2 else [time.time()]
            jobs.append(start(stack, *options, pace=PACE))
            changes += 1
    assert not any(job.returncode for job in jobs)
    return kills


def held_out_bits(folder):
    lines = [line for path in folder.rglob("metrics.jsonl") for line in path.open()]
    (bits,) = {row["bits_per_byte"] for row in map(json.loads, lines) if row["kind"] == "summary"}
    return bits


def measure_loss(folder, stack):
    normal, with_kill, after_kill = [], [], []
    for seed in SEEDS:
        for case, batch in ("large", JOBS * BATCH), ("small", BATCH):
            out = folder / f"{case}-{seed}"
            options = f"--out={out}", f"--steps={STEPS}", f"--batch={batch}", f"--seed={seed}"
            assert start(stack, *options, *ONE_JOB).wait(SECONDS) == 0
            print(f"{out.name}: {held_out_bits(out):.3f} bits per byte")
        for case, options in SHARED.items():
            store = Store(out := folder / f"{case}-{seed}")
            kills = train_shared(stack, store, (*options, f"--seed={seed}"), case == "changing")
            verdicts = list(takewhile(bool, map(store.verdict, count())))
            print(
                f"{out.name}: {held_out_bits(out):.3f} bits per byte; {len(verdicts)} rounds of "
                f"{mean(len(each.counted) for each in verdicts):.1f} jobs in "
                f"{verdicts[-1].time - verdicts[0].time:.0f} s"
            )
            for begin, end in pairwise(each.time for each in verdicts) if kills else ():
                delays = [end - kill for kill in kills if begin <= kill < end]
                (with_kill if delays else normal).append(end - begin)
                after_kill += delays
    print(f"seconds per round: {spread(normal)}; with a kill: {spread(with_kill)}")
    print(f"seconds from the kill to the verdict: {spread(after_kill)}")


def measure_pause(folder, directory, shell, on_second_node=""):
    for method in "dense", "int8":
        program = sys.executable, ROOT / "tests/rdma/programs/shared_pause.py", directory / method
        first, second = (
            shlex.join(map(str, ["timeout", "-s9", SECONDS, *program, job, method, PAUSE_ROUNDS]))
            for job in range(2)
        )
        command = f"{on_second_node} {second} & {first} && wait $!"
        command += f" && rm -r {shlex.quote(str(directory / method))}"
        with open(log := folder / f"{method}.log", "w") as file:
            subprocess.run([*shell, command], stdout=file, check=True)
        rows = [json.loads(row) for row in re.findall(r'\{"round".*?\}', log.read_text())]
        for saves in False, True:
            numbers = {row["round"] for row in rows if bool(row["state_nbytes"]) == saves} - {0}
            pauses, copies = (
                [max(row[key] for row in rows if row["round"] == number) for number in numbers]
                for key in ("pause", "copy")
            )
            ratios = [pause / copy for pause, copy in zip(pauses, copies, strict=True)]
            print(
                f"{method}{', with a checkpoint' * saves}: pause {spread(pauses)}, "
                f"copy {spread(copies)}, ratio {spread(ratios)}"
            )


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("what", choices=["loss", "disk", "nfs"])
    parser.add_argument("folder", type=Path)
    args = parser.parse_args()
    args.folder.mkdir(parents=True)
    os.environ.update(OMP_NUM_THREADS="1", BED_MEGABYTES="4096")
    with ExitStack() as stack:
        if args.what == "loss":
            measure_loss(args.folder, stack)
        elif args.what == "disk":
            measure_pause(args.folder, args.folder, ["bash", "-c"])
        else:
            bed = ROOT / "tests/rdma/bed.sh", ROOT / "build/rdma"
            shares = sys.base_prefix, sys.prefix, ROOT / "mpitrain", ROOT / "tests"
            subprocess.run([*bed, "up", *shares], check=True)
            stack.callback(os.unlink, bed[1] / "disk")
            stack.callback(subprocess.run, [*bed, "down"])
            measure_pause(args.folder, Path("/nfs4"), [*bed, "run", str(SECONDS)], "ssh node2")


if __name__ == "__main__":
    main()
