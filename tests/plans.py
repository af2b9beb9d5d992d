"""What `make test`, a landing and `make test-all` run: tables of suites, and when each ran last.

A plan is a list of turns, one after the other. The suites of a turn run beside each other, which is
for those that wait more than they compute. What a suite's name means: see `run`.
"""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
RECORD = ROOT / "tests" / "test_all.txt"
ENVIRONMENTS = {"mpich": ".venv", "openmpi": ".venv-openmpi"}


class Suite(NamedTuple):
    """Some tests, run by processes of their own."""

    name: str  # pure, a number of ranks, system ...
    only: str = ""  # pytest's -k: a part of them
    marks: str = ""  # pytest's -m
    note: str = ""  # which part it is, for people
    mpi: str = ""  # mpich or openmpi: that environment; else the caller's
    variables: tuple = ()  # ("NAME", "value") of the environment
    part: int = 0  # of pure: 1 for the folders of FIRST, 2 for the others, 0 for all
    after: int = 0  # it starts when so many suites of its turn have ended; -2: all others but one

    @property
    def title(self):
        """Its name for people."""
        name = f"{self.name} ranks" if self.name.isdigit() else self.name
        return " ".join(filter(None, [name, self.note, self.mpi and f"with {self.mpi}"]))


# tests/mpi where there are more ranks than 2: what has other rounds, pieces or nodes there
ROUNDS = (
    "test_verbs or test_runners or test_slots or test_stages or test_reproducible or "
    "test_checkpoint or test_dear_state or test_joining or test_swap or twenty_steps or "
    "test_hierarchical_compression or test_in_place"
)
THREE = f"{ROUNDS} or clipping_equals_the_reference or local_steps_equal_the_reference"
# of ROUNDS, what an odd number of ranks changes
ODD = "test_verbs or test_slots or test_joining or test_swap or twenty_steps"
FAILURES = "test_faults or test_harness"  # they wait for deadlines
EXITS = "test_launch or test_exits"
ENDS = f"{EXITS} or {FAILURES}"
STARTS = "test_batch or test_checkpoints"
FSDP = "test_fsdp.py"  # it shards on 4 and 6 ranks
JOB = "submitted_logs"
RECOVERY = "test_recovery"
FAULTS = f"{RECOVERY} or killed_rank or exception or lightning or transformers"
STOPPING = "test_stopping or gpu_transports"
FIRST = {"checkpoint", "cli", "collectives", "compressors", "executors"}  # half of the time
LONG = "long and not rare"
PYTHON = (("MPITRAIN_EXECUTOR", "python"),)
OLD_SLURM = (("TEST_SLURM", "22.05"),)
NCCL = (("MPITRAIN_DEVICE_BACKEND", "nccl"),)
AWARE_MPI = (("STAND_IN_OPEN", "1"),)  # MPI may read the simulated GPUs' memory

STAND_IN = [  # simulated streams sleep half of the time, so two suites run at once
    Suite("gpu-2", "not by_pointers", note="(MPI)"),
    Suite("gpu-2", note="(NCCL)", variables=NCCL),
    Suite("gpu-programs", after=1),
    Suite("gpu-2", "by_pointers", note="(CUDA-aware MPI)", variables=AWARE_MPI, after=2),
    Suite("gpu-3", "test_nccl or test_gpu", note="(NCCL)", variables=NCCL, after=3),
]
# For a landing: each transport with each collective and schedule, and each method on two of them.
EACH_TRANSPORT = (
    "every_verb or a_swap or what_the_stream or training_on_a_device or int8] or int4] or "
    "inference or test_host_waits or test_trials"
)
ON_MPI = (
    f"({EACH_TRANSPORT} or test_gates or test_threads or (by_gates and a_method) or "
    "(host_memory and (device_tensors or test_features))) and not by_pointers"
)
GPUS = [
    Suite("gpu-programs"),
    Suite("gpu-2", ON_MPI, note="(MPI, a part)"),
    Suite("gpu-2", "not (ddp_hook or test_nccl)", note="(NCCL, a part)", variables=NCCL, after=1),
    Suite("gpu-3", "test_nccl or every_verb", note="(NCCL, a part)", variables=NCCL, after=2),
    Suite(
        "gpu-2",
        f"by_pointers and ({EACH_TRANSPORT})",
        note="(CUDA-aware MPI, a part)",
        variables=AWARE_MPI,
        after=3,
    ),
]
TEST = [
    [
        Suite("pure", marks="not long", part=1, note="(part 1)"),
        Suite("pure", marks="not long", part=2, note="(part 2)"),
        Suite("system", f"not ({ENDS})", "not long", note="(the commands)"),
        Suite("system", EXITS, "not long", note="(how jobs start and end)"),
        Suite("system", FAILURES, "not long", note="(how jobs fail)"),
    ],
    [Suite("2", marks="not long")],
    [Suite("3", ODD, "not long", note="(what an odd number changes)")],
]
REST = [  # of a landing; what finds most comes first
    [
        Suite("system", f"not ({ENDS} or {STARTS})", LONG, note="(the long ones)"),
        Suite("system", STARTS, LONG, note="(what starts ranks again, the long ones)"),
        Suite("slurm", FAULTS, "not rare", note="(faults)"),
        Suite("system", ENDS, "not long", note="(how jobs end)", mpi="openmpi", after=1),
        Suite(
            "slurm",
            f"{RECOVERY} or preempted or cancelled",
            "not rare",
            "(22.05)",
            mpi="openmpi",
            variables=OLD_SLURM,
            after=2,
        ),
        Suite("3", THREE, "not rare", "(what has other rounds there)", mpi="openmpi", after=3),
        Suite("rdma", marks="not rare", after=-2),  # at first it unpacks and boots, on one core
    ],
    [Suite("slurm", STOPPING, "not rare", note="(cancel, preemption, time limit, doctor)")],
    [Suite("cluster", marks="not rare")],
    GPUS,
    [
        Suite("2", f"not {FSDP}", LONG, note="(the long ones)"),
        Suite("pure", marks=LONG, part=1, note="(part 1, the long ones)"),
        Suite("system", EXITS, LONG, note="(how jobs end, the long ones)"),
        Suite("system", FAILURES, LONG, note="(how jobs fail, the long ones)"),
        Suite(
            "3",
            "test_verbs or twenty_steps",
            "not rare",
            "(without the native part)",
            variables=PYTHON,
            after=1,
        ),
        Suite("pure", marks=LONG, part=2, note="(part 2, the long ones)", after=3),
        Suite("4", ROUNDS, "not long", note="(what has other rounds there)", after=4),
        Suite("5", "twenty_steps", "not rare", "(a few)", after=5),
        Suite("4", FSDP, note="(FSDP2)", after=6),
        Suite("6", f"{FSDP} and (simulation or int4)", note="(FSDP2)", after=7),
    ],
]
ALL = [
    [Suite("pure", part=1, note="(part 1)"), Suite("pure", part=2, note="(part 2)")],
    [Suite("system", mpi="mpich"), Suite("slurm", mpi="mpich")],
    [Suite("system", mpi="openmpi"), Suite("slurm", mpi="openmpi")],
    [Suite("slurm", note="22.05", mpi=mpi, variables=OLD_SLURM) for mpi in ENVIRONMENTS],
    *([Suite(ranks, mpi=mpi)] for mpi in ENVIRONMENTS for ranks in "2345"),
    [Suite("6", FSDP, note="(FSDP2)")],
    *(
        [Suite("3", note="(without the native part)", mpi=mpi, variables=PYTHON)]
        for mpi in ENVIRONMENTS
    ),
    *([Suite(f"torch-{ranks}", mpi="mpich")] for ranks in "34"),
    *([Suite("cluster", mpi=mpi)] for mpi in ENVIRONMENTS),
    *([Suite("site", mpi=mpi)] for mpi in ENVIRONMENTS),
    STAND_IN,
    [Suite("rdma")],
    [Suite("intel")],
    [Suite("lowest")],
]
TABLE = {"test": TEST, "landing": REST, "all": ALL, "stand-in": [STAND_IN]}


def turns(plan):
    """Return the turns of a plan; a Slurm job is part of `test` where root and Debian allow one.

    It has a turn of its own: Slurm gives up nodes that do not answer in time. `all` takes hours, so
    it begins with what ran longest ago: to end it early, and to go on another day, loses nothing.
    """
    if plan == "all":
        known = record()
        return sorted(ALL, key=lambda turn: min(known.get(each.title, ("",))[0] for each in turn))
    if plan != "test" or refusal():
        return TABLE[plan]
    job = Suite("slurm", JOB, note="(one job)", variables=OLD_SLURM)  # the system's own
    return [[job], *TEST]


def refusal():
    """Return why there is no Slurm on emulated nodes here, or ''."""
    if os.geteuid() != 0:
        return "needs root"
    if not shutil.which("apt-get"):
        return "needs Debian"
    if subprocess.run(["unshare", "--net", "--mount", "true"], capture_output=True).returncode:
        return "needs the right to make network namespaces"
    return ""


def python(mpi):
    """Return the interpreter of an environment; '': the one that runs."""
    return str(ROOT / ENVIRONMENTS[mpi] / "bin" / "python") if mpi else sys.executable


def note(suite, counts, seconds):
    """Note in RECORD, which is in git, how a suite of `all` has ended."""
    commit = subprocess.run(
        ["git", "describe", "--always"], cwd=ROOT, text=True, capture_output=True, check=False
    ).stdout.strip()
    changed = subprocess.run(
        ["git", "diff", "--quiet", "HEAD", "--", ".", f":!{RECORD.relative_to(ROOT)}"],
        cwd=ROOT,
        check=False,
    ).returncode
    known = record() | {
        suite.title: (
            time.strftime("%Y-%m-%d"),
            commit + "-dirty" * bool(changed),
            f"{seconds:.0f} s",
            counts,
        )
    }
    titles = {each.title for turn in ALL for each in turn} | {suite.title}
    lines = [
        " | ".join((title, *facts)) for title, facts in sorted(known.items()) if title in titles
    ]  # a suite that was divided is gone
    RECORD.write_text("\n".join(["suite | when | commit | took | result", *lines, ""]))


def left_out():
    """Say what `test` has left out, and when that ran last."""
    known, why = record(), refusal()
    last = min(known.get(each.title, ("",))[0] for turn in ALL for each in turn)
    return (
        "left out, for `make test-all`: tests marked long; on 3 ranks and more what 2 have "
        "shown; other MPIs;\nlowest versions; emulated nodes; RDMA and NFS; simulated GPUs; "
        f"jobs in Slurm{f': {why}' if why else ' but one'} "
        f"(its oldest part ran last: {last or 'never'})"
    )


def record():
    """Return {suite: (when, commit, took, result)} of the last time that each was run by `all`."""
    lines = RECORD.read_text().splitlines()[1:] if RECORD.exists() else []
    return {title: tuple(facts) for title, *facts in (line.split(" | ") for line in lines if line)}
