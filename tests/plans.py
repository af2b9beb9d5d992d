"""Which tests run in `make test`, CI, `make test-rare` and `make test-all`. See `run.py`.

A plan is a list of stages, which run one after the other. A stage starts its suites in order, as
many at a time as its number of ranks allows. The markers are listed in setup.cfg.
"""

import sys
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
ENVIRONMENTS = {"mpich": ".venv", "openmpi": ".venv-openmpi"}
SIMULATED = "tests/gpu/cuda/stand_in/run.sh"  # Python with simulated GPUs
PYTEST = "-m pytest -o faulthandler_timeout=600"  # a long test on a busy machine takes minutes
MAX_RANKS = 6  # busy at once on two cores; with more, sound ranks miss the deadlines of the tests

TRAINING = ["checkpoint", "collectives", "comm", "compressors", "data", "gradients", "optim"]
TRAINING = [f"tests/pure/{name}" for name in (*TRAINING, "synchronizers")]
IGNORE_TRAINING = " ".join(f"--ignore={folder}" for folder in TRAINING)


class Command(NamedTuple):
    seconds: int  # the time limit
    ranks: int  # that usually run at once; with 0, it uses only the time in which tests wait
    line: str


def python(mpi):
    """Return the interpreter of an MPI's environment, or the running one for ""."""
    return str(ROOT / ENVIRONMENTS[mpi] / "bin" / "python") if mpi else sys.executable


def on_ranks(count, folder, interpreter="python"):
    launch = f"{interpreter} -m mpitrain launch -n {count} --no-tag-output"
    return Command(1500, count, f"{launch} {PYTEST} --with-mpi {folder}")


COMMANDS = {
    # Plain `pytest` in two halves, one for each core.
    "pytest-training": Command(900, 1, " ".join(["pytest", *TRAINING])),
    "pytest": Command(900, 1, f"pytest {IGNORE_TRAINING}"),
    "mpirun": Command(1200, 2, "mpirun -n 2 python -m pytest --with-mpi"),
    "pure": Command(3000, 1, f"python {PYTEST} tests/pure tests/test_architecture.py"),
    "pure-training": Command(3000, 1, f"python {PYTEST} {' '.join(TRAINING)}"),
    "pure-others": Command(3000, 1, f"python {PYTEST} tests/pure {IGNORE_TRAINING}"),
    "system": Command(3000, 2, f"python {PYTEST} tests/system"),
    **{str(n): on_ranks(n, "tests/mpi tests/gpu/mpi") for n in range(1, 9)},
    **{f"torch-{n}": on_ranks(n, "tests/torch") for n in (3, 4)},
    "meshes": on_ranks(8, "tests/mpi/test_fsdp_meshes.py"),
    "cluster": Command(900, 4, f"python {PYTEST} tests/cluster"),
    # Leaves room for one busy process: under more load, Slurm gives up nodes and grace times end.
    "slurm": Command(3000, MAX_RANKS - 1, f"python {PYTEST} tests/slurm"),
    "rdma": Command(5400, 2, "python -m pytest tests/rdma -o faulthandler_timeout=0"),
    "torture": Command(7200, 2, "python -m pytest tests/torture -o faulthandler_timeout=0"),
    "cuda": on_ranks(2, "tests/gpu/cuda"),
    **{f"gpu-{n}": on_ranks(n, "tests/gpu/cuda", SIMULATED) for n in (2, 3)},
    "gpu-programs": Command(3000, 2, f"{SIMULATED} {PYTEST} tests/gpu/simulated"),
    "triton": Command(600, 1, f"{SIMULATED} {PYTEST} tests/gpu/fused"),
    **{f"site-{mpi}": Command(3000, 3, f"tests/site_mpi.sh {mpi}") for mpi in ENVIRONMENTS},
    "intel": Command(900, 3, "tests/intel_mpi.sh"),
    "apptainer": Command(900, 2, f"python {PYTEST} tests/container"),
    "ucc": Command(900, 3, f"python {PYTEST} tests/ucc"),
    "torchtitan": Command(3600, 4, "python -m pytest tests/torchtitan -o faulthandler_timeout=0"),
    "docs": Command(1500, 0, "make docs"),
    "recipes": Command(1500, 0, "make recipes"),
    "gpu-packages": Command(1500, 0, f"{SIMULATED} --packages"),
    **{end: Command(3600, 4, f"tests/versions.sh {end}") for end in ("lowest", "newest")},
}


class Suite(NamedTuple):
    name: str  # in COMMANDS
    markers: str = ""  # pytest's -m
    mpi: str = ""  # in ENVIRONMENTS; by default the environment that is running
    variable: str = ""  # NAME=value, or several with spaces between

    @property
    def command(self):
        return COMMANDS[self.name]

    def __str__(self):
        name = f"{self.name} ranks" if self.name.isdigit() else self.name
        return ", ".join(filter(None, [name, self.markers, self.mpi, self.variable]))


class Stage:
    """Suites that run side by side. A suite with more than `ranks` runs alone.

    The suites `beside` start at once, and their ranks do not count: they mostly wait for timeouts.
    """

    def __init__(self, *suites, beside=(), ranks=MAX_RANKS):
        self.suites = (*beside, *suites)
        self.beside = beside
        self.ranks = ranks


LONG = "long and not rare"
PYTHON = "MPITRAIN_EXECUTOR=python"
OLD_SLURM = "TEST_SLURM=22.05"
NO_NCCL = "MPITRAIN_DEVICE_BACKEND=mpi"
AWARE_MPI = f"{NO_NCCL} STAND_IN_OPEN=1"  # MPI may read the simulated GPUs' memory
OTHER_COMMANDS = "not (frameworks or restarts or exits or faults)"
OVER_MPI = "each_transport and not by_nccl"

TEST = [
    Stage(Suite("pytest"), Suite("pytest-training", "not long")),
    Stage(Suite("mpirun"), Suite("3", "odd_ranks and not long"), ranks=1),
]
CI = [  # after `make check` and TEST
    Stage(
        Suite("slurm", "not (rare or only_old_slurm or waits)"),
        Suite("pure-training", f"{LONG} and not waits"),  # both halves would outlast Slurm
        Suite("docs"),
        Suite("recipes"),
        Suite("gpu-packages"),
        Suite("slurm", "(old_slurm or only_old_slurm) and not rare", "openmpi", OLD_SLURM),
        beside=[
            Suite("slurm", "waits and not (rare or only_old_slurm)"),  # on a cluster of its own
            Suite("pure", f"{LONG} and waits"),
        ],
    ),
    Stage(  # one at a time: a rank polls while its peer waits for a core
        Suite("2", f"{LONG} and not (fsdp or many_ranks)"),
        Suite("3", "many_ranks and not rare", "openmpi"),
        Suite("3", "odd_ranks and not long", variable=PYTHON),
        Suite("4", "four_ranks and (fsdp or not long) and not rare"),
        Suite("meshes"),
        Suite("cluster", "not rare"),
        Suite("rdma", "not rare"),
        beside=[
            Suite("system", f"{LONG} and (exits or faults)"),
            Suite("system", "each_mpi and not rare", "openmpi"),
        ],
        ranks=1,
    ),
    Stage(  # the longest first, so that all end together
        Suite("system", f"{LONG} and {OTHER_COMMANDS}"),
        Suite("system", f"{LONG} and frameworks"),
        Suite("gpu-programs"),
        Suite("system", f"{LONG} and restarts"),
        Suite("pure-others", f"{LONG} and not waits"),
        Suite("gpu-2", "by_nccl and not (ddp_hook or nccl)"),
        Suite("gpu-2", OVER_MPI, variable=NO_NCCL),
        Suite("triton"),
        Suite("gpu-2", OVER_MPI, variable=AWARE_MPI),
        Suite("gpu-3", "by_nccl and (nccl or smoke)"),
    ),
]

NOT_HOSTED = {"cluster", "slurm", "rdma"}  # .github/workflows/ci.yml says why


def hosted_job(suite):
    """Return the job of the hosted workflow that runs a suite of CI, or None."""
    if suite.name in NOT_HOSTED:
        return None
    if SIMULATED in suite.command.line:  # only one job installs torch for CUDA
        return "hosted-gpus"
    return "hosted-commands" if suite.name == "system" else "hosted-library"


def hosted_plan(job):
    """Return a job's share of CI."""
    plan = []
    for stage in CI:
        suites = [suite for suite in stage.suites if hosted_job(suite) == job]
        beside = [suite for suite in suites if suite in stage.beside]
        others = [suite for suite in suites if suite not in stage.beside]
        plan.append(Stage(*others, beside=beside, ranks=stage.ranks))
    return plan


HOSTED = {job: hosted_plan(job) for job in ("hosted-commands", "hosted-gpus", "hosted-library")}

COVERAGE = [  # the quick and long tests that need no root, with this environment's MPI
    Stage(
        Suite("pure", "not rare"),
        Suite("system", "not (rare or exits or faults)"),
        Suite("system", "(exits or faults) and not rare"),
    ),
    Stage(
        Suite("2", "not (rare or fsdp)"),
        Suite("3", "many_ranks and not rare"),
        Suite("4", "four_ranks and not rare"),
        Suite("meshes"),
        ranks=1,
    ),
]

RARE = [  # before a release: the rare tests that need no cluster, with this environment's MPI
    Stage(
        Suite("torture", "not (waits or alone)"),
        Suite("system", "rare and (frameworks or restarts or exits or faults)"),
        Suite("pure", "rare"),
        Suite("gpu-2", "rare"),
        Suite("gpu-2", "rare", variable=NO_NCCL),
        Suite("gpu-2", "rare", variable=AWARE_MPI),
        beside=[Suite("torture", "waits")],
    ),
    Stage(
        Suite("2", "rare and not many_ranks"),  # some skip on more ranks than cores
        Suite("3", "rare and not four_ranks"),
        Suite("4", "rare and four_ranks"),
        Suite("torch-3"),
        Suite("system", f"rare and {OTHER_COMMANDS}"),
        Suite("torture", "alone"),
        ranks=1,
    ),
]

SYSTEM_PARTS = "frameworks", "restarts", "exits", "faults"
PARTS = {  # of `make test-all`
    "all-commands": [
        Stage(
            Suite("pure"),
            *(Suite("system", f"not rare and {OTHER_COMMANDS}", mpi) for mpi in ENVIRONMENTS),
            *(Suite("system", part, mpi) for mpi in ENVIRONMENTS for part in SYSTEM_PARTS),
        ),
        # Alone: the memory benchmarks and the many ranks need both cores.
        Stage(*(Suite("system", f"rare and {OTHER_COMMANDS}", x) for x in ENVIRONMENTS), ranks=1),
    ],
    "all-ranks": [
        Stage(
            *(Suite(ranks, mpi=mpi) for mpi in ENVIRONMENTS for ranks in "2345"),
            *(Suite("3", mpi=mpi, variable=PYTHON) for mpi in ENVIRONMENTS),
            Suite("6", "fsdp"),
            *(Suite("meshes", mpi=mpi) for mpi in ENVIRONMENTS),
            *(Suite(f"torch-{ranks}", mpi="mpich") for ranks in (3, 4)),
            ranks=1,
        )
    ],
    "all-nodes": [
        Stage(
            *(
                Suite("slurm", half, mpi, version)
                for version in ("", OLD_SLURM)
                for half in ("not rare", "rare")
                for mpi in ENVIRONMENTS
            ),
            *(Suite("cluster", mpi=mpi) for mpi in ENVIRONMENTS),
            Suite("rdma"),
            Suite("apptainer", mpi="mpich"),
            ranks=1,
        )
    ],
    "all-gpus": [
        Stage(
            Suite("gpu-2"),
            Suite("gpu-2", variable=NO_NCCL),
            Suite("gpu-programs"),
            Suite("gpu-2", variable=AWARE_MPI),
            Suite("gpu-3", "nccl or many_ranks"),
            Suite("triton"),
        )
    ],
    "all-versions": [
        Stage(*map(Suite, ["site-mpich", "site-openmpi", "intel", "lowest", "newest"]), ranks=1),
        Stage(Suite("ucc", mpi="mpich")),
        Stage(Suite("torchtitan", mpi="mpich")),
    ],
    "all-faults": [Stage(Suite("torture"))],
}
ALL = sum(PARTS.values(), [])
PLANS = {"test": TEST, "ci": CI, "rare": RARE, "coverage": COVERAGE, "all": ALL}
PLANS |= PARTS | HOSTED
