"""A job in a queue, as Python sees it: submit, look, wait, hurt.

The queue is a `batch.Slurm`. Every job is what `mpitrain submit` makes of a small configuration;
nothing here knows the script.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import h5py
import numpy as np

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
STEPS = 40  # of a run whose end is compared
SECONDS = 480  # that any wait may take on a busy machine
ENDED = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT")
MODEL = ["--width=32", "--layers=2", "--context=32", "--batch=4", "--log-every=1"]


def environment():
    """Return the variables with which jobs are submitted: this process's, and where mpitrain is."""
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    return {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": path}


def submit_all(queue, folder, steps, nodes=2, minutes=10, words=(), **of_run):
    """Submit train_text from `folder`; return the Jobs, several of a chain.

    words: of mpitrain submit; of_run: see `configure`.
    """
    name = configure(folder, steps, **of_run)
    said = submit(queue, folder, nodes, minutes, *words)
    numbers = re.findall(r"^submitted (\d+):", said, re.MULTILINE)
    shared = name if len(numbers) > 1 else ""  # a chain's links have one run
    return [Job(queue, int(number), folder, name, shared) for number in numbers]


def submit(queue, folder, nodes, minutes, *words):
    """Run `mpitrain submit` in `folder`; return what it prints."""
    return queue.run(
        sys.executable,
        "-m",
        "mpitrain",
        "submit",
        "run.toml",
        "--site",
        "generic-ethernet",
        "--nodes",
        nodes,
        "--time",
        minutes,
        *words,
        "--jobs",
        ROOT / "jobs",
        cwd=folder,
    )


def configure(folder, steps, pace=0.0, options=(), env=None, **keys):
    """Write run.toml: so many steps of train_text, a checkpoint every 5; return the run's name.

    pace: seconds that each step takes at least, until a restart; options: of train_text; keys: of
    the configuration.
    """
    program = [
        str(HERE / "programs" / "paced.py"),
        *MODEL,
        "--save-every=5",
        "--eval-every=100000",
        f"--steps={steps}",
        "--out={run_dir}",
        *options,
    ]
    settings = {
        "name": "small",
        "python": sys.executable,
        "program": program,
        "ranks_per_node": 1,
        "cpus_per_rank": 1,
        "preflight": False,
        **keys,
    }
    text = "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
    text += "[env]\n" + "".join(
        f"{name} = {json.dumps(value)}\n"
        for name, value in {"PACE": str(pace), **(env or {})}.items()
    )
    (folder / "run.toml").write_text(text)
    return settings["name"]


class Job:
    """One job in the queue; its log, its run directory, its ranks."""

    def __init__(self, queue, number, folder, name, run=""):
        self.queue, self.number, self.folder, self.name = queue, number, folder, name
        self.out = folder / "runs" / (run or f"{name}-{number}")
        self.log = folder / f"{name}-{number}.log"

    def show(self, key):
        """Return a field of `scontrol show job`."""
        return re.search(rf"\b{key}=(\S+)", self.queue.run("scontrol", "show", "job", self.number))[
            1
        ]

    def restarts(self):
        """Return how often the job was run again, but for crashes of the MPI library in MPI_Init.

        Open MPI has them under srun, once in a hundred starts on a starved machine; such a job is
        run again, as after any lost rank.
        """
        crashed = sum(
            "Segmentation fault" in start and "in load_mpi" in start
            for start in self.text().split("outcome: ")
        )
        return int(self.show("Restarts")) - crashed

    def text(self):
        """Return the log so far."""
        return self.log.read_text() if self.log.exists() else ""

    def wait(self, *states):
        """Return once the job is in one of `states`; fail if it has ended in another."""
        # One query takes 30 ms of CPU from the tests that run beside this one.
        self.until(lambda: self.show("JobState") in (*states, *ENDED), "an end", every=1)
        state = self.show("JobState")
        assert state in states, f"{state}\n{self.text()}\n{self.outcome()}"

    def until(self, happened, what, every=0.1, seconds=SECONDS):
        """Return the seconds until `happened()`; fail with the log if it never does."""
        return wait_for(
            happened,
            what,
            lambda: f"{self.text()}\n{self.outcome()}",
            lambda: self.show("JobState") in ENDED,
            every,
            seconds,
        )

    def until_said(self, pattern):
        """Return the seconds until the log has a match of `pattern`."""
        return self.until(lambda: re.search(pattern, self.text()), f"the log to say {pattern!r}")

    def until_gone(self, *states):
        """Return once the job has ended in one of `states` and none of its processes is left."""

        def left():
            pids = [str(pid) for pid in self.processes()]
            shown = subprocess.run(["ps", "-fww", *pids], capture_output=True, text=True).stdout
            return f"{shown}\n{self.text()}"

        self.wait(*states)
        # The limit is below KillWait, after which a stray srun ends by itself.
        wait_for(lambda: not self.processes(), "no process to be left", left, seconds=10)

    def outcome(self):
        """Return the outcome's two lines, [] if there is none."""
        path = self.out / "outcome"
        return path.read_text().splitlines() if path.exists() else []

    def rows(self, kind):
        """Return the records of one kind of metrics.jsonl, without torn lines."""
        path, rows = self.out / "metrics.jsonl", []
        for line in path.read_text().splitlines() if path.exists() else ():
            with contextlib.suppress(ValueError):  # its writer was killed, or is still at it
                rows.append(json.loads(line))
        return [row for row in rows if row["kind"] == kind]

    def saved(self):
        """Return the newest step that is saved, 0 if none is."""
        return max(
            (
                int(path.stem.partition("-")[2])
                for path in (self.out / "checkpoints").glob("step-*.h5")
            ),
            default=0,
        )

    def hurt(self, rank, number=signal.SIGKILL):
        """Send a signal to the process of a rank, on whichever node; return its record."""
        record = json.loads((self.out / f"rank.{rank}").read_text())
        os.kill(record["pid"], number)
        return record

    def processes(self):
        """Return the ids of all processes of this job, on all nodes."""
        # Another Slurm on this machine may have a job of the same number.
        marks = {f"SLURM_JOB_ID={self.number}", f"SLURM_SUBMIT_DIR={self.folder.resolve()}"}
        found = []
        for folder in Path("/proc").glob("[0-9]*"):
            try:
                if marks.issubset(os.fsdecode((folder / "environ").read_bytes()).split("\0")):
                    found.append(int(folder.name))
            except OSError:
                continue
        return found


def bits(job):
    """Return {name: bytes} of the model and the optimizer after the last of STEPS."""
    found = {}
    with h5py.File(job.out / "checkpoints" / f"step-{STEPS:08d}.h5") as file:
        for part in ("model", "optimizer"):
            file[part].visititems(
                lambda name, item, part=part: found.update(
                    {f"{part}/{name}": np.asarray(item[()]).tobytes()}
                    if isinstance(item, h5py.Dataset)
                    else {}
                )
            )
    return found


def wait_for(happened, what, tell=str, ended=lambda: False, every=0.1, seconds=SECONDS):
    """Return the seconds until `happened()`; fail, naming `what`, if it never does.

    ended: says that it will not happen any more; asked now and then. every: seconds between looks.
    """
    began = asked = time.monotonic()
    while not happened():
        now = time.monotonic()
        assert now < began + seconds, f"waited {seconds} s for {what}\n{tell()}"
        if now > asked + 2:
            asked = now
            assert not ended() or happened(), f"the job ended before {what}\n{tell()}"
        time.sleep(every)
    return time.monotonic() - began
