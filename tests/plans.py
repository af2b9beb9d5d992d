"""Which tests run in `make test`, in CI and in `make test-all`. `run.py` executes these plans.

A plan is a list of stages, which run one after the other. A stage runs some of its suites at the
same time, because many tests wait more than they compute. The markers are listed in setup.cfg.
"""

import sys
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
ENVIRONMENTS = {"mpich": ".venv", "openmpi": ".venv-openmpi"}
SIMULATED = "tests/cuda/stand_in/run.sh"  # Python with simulated GPUs
PYTEST = "-m pytest -o faulthandler_timeout=600"  # a long test on a busy machine takes minutes


def python(mpi):
    """Return the interpreter of an MPI's environment, or the running one for ""."""
    return str(ROOT / ENVIRONMENTS[mpi] / "bin" / "python") if mpi else sys.executable


def on_ranks(count, folder, interpreter="python"):
    launch = f"{interpreter} -m mpitrain launch -n {count} --no-tag-output"
    return f"{launch} {PYTEST} --with-mpi {folder}"


COMMANDS = {  # name: the time limit in seconds, and the command
    "pytest": (900, "pytest"),
    "mpirun": (1200, "mpirun -n 2 python -m pytest --with-mpi"),
    "pure": (1800, f"python {PYTEST} tests/pure tests/test_architecture.py"),
    "system": (1800, f"python {PYTEST} tests/system"),
    **{str(n): (1200, on_ranks(n, "tests/mpi")) for n in range(1, 9)},
    **{f"torch-{n}": (1200, on_ranks(n, "tests/torch")) for n in (3, 4)},
    "cluster": (900, f"python {PYTEST} tests/cluster"),
    "slurm": (3000, f"python {PYTEST} tests/slurm"),
    "rdma": (5400, "python -m pytest tests/rdma -o faulthandler_timeout=0"),  # has its own limits
    "cuda": (1200, on_ranks(2, "tests/cuda")),
    "gpu-2": (1500, on_ranks(2, "tests/cuda", SIMULATED)),
    "gpu-3": (900, on_ranks(3, "tests/cuda", SIMULATED)),
    "gpu-programs": (1200, f"{SIMULATED} {PYTEST} tests/simulated_gpu"),
    **{f"site-{mpi}": (1500, f"tests/site_mpi.sh {mpi}") for mpi in ENVIRONMENTS},
    "intel": (900, "tests/intel_mpi.sh"),
    "lowest": (2400, "tests/lowest_versions.sh"),
}


class Suite(NamedTuple):
    name: str  # in COMMANDS
    markers: str = ""  # pytest's -m
    mpi: str = ""  # in ENVIRONMENTS; by default the environment that is running
    variable: str = ""  # NAME=value

    def __str__(self):
        name = f"{self.name} ranks" if self.name.isdigit() else self.name
        return ", ".join(filter(None, [name, self.markers, self.mpi, self.variable]))


class Stage:
    def __init__(self, *suites, parallel=1):
        self.suites, self.parallel = suites, parallel


LONG = "long and not rare"
PYTHON = "MPITRAIN_EXECUTOR=python"
OLD_SLURM = "TEST_SLURM=22.05"
NCCL = "MPITRAIN_DEVICE_BACKEND=nccl"
AWARE_MPI = "STAND_IN_OPEN=1"  # MPI may read the simulated GPUs' memory
OTHER_COMMANDS = "not (frameworks or restarts or exits or faults)"

TEST = [Stage(Suite("pytest"), Suite("mpirun"), Suite("3", "odd_ranks and not long"), parallel=2)]
CI = [  # after TEST
    Stage(Suite("slurm", "smoke", variable=OLD_SLURM)),
    Stage(
        Suite("system", f"{LONG} and {OTHER_COMMANDS}"),
        Suite("system", f"{LONG} and frameworks"),
        Suite("slurm", "faults and not rare"),
        Suite("system", f"{LONG} and restarts"),
        Suite("system", "(exits or faults) and (each_mpi or not long) and not rare", "openmpi"),
        Suite("slurm", "old_slurm and not rare", "openmpi", OLD_SLURM),
        Suite("3", "many_ranks and not rare", "openmpi"),
        parallel=3,
    ),
    Stage(Suite("rdma", "not rare"), Suite("pure", LONG), parallel=2),
    # Alone: on a busy machine, Slurm gives up nodes and jobs miss their grace time.
    Stage(Suite("slurm", "stopping and not rare"), Suite("cluster", "not rare")),
    Stage(
        Suite("gpu-programs"),
        Suite("gpu-2", "each_transport"),
        Suite("gpu-2", "not (ddp_hook or nccl)", variable=NCCL),
        Suite("gpu-3", "nccl or smoke", variable=NCCL),
        Suite("gpu-2", "each_transport", variable=AWARE_MPI),
        parallel=2,
    ),
    Stage(
        Suite("2", f"{LONG} and not fsdp"),
        Suite("system", f"{LONG} and exits"),
        Suite("system", f"{LONG} and faults"),
        Suite("3", "odd_ranks and not rare", variable=PYTHON),
        Suite("4", "many_ranks and not long"),
        Suite("5", "smoke and not rare"),
        Suite("4", "fsdp"),
        Suite("6", "six_ranks"),
        parallel=3,
    ),
]

SYSTEM_PARTS = "frameworks", "restarts", "exits", "faults"
PARTS = {  # of `make test-all`
    "all-commands": [
        Stage(
            Suite("pure"),
            *(Suite("system", f"not rare and {OTHER_COMMANDS}", mpi) for mpi in ENVIRONMENTS),
            *(Suite("system", part, mpi) for mpi in ENVIRONMENTS for part in SYSTEM_PARTS),
            parallel=3,
        ),
        # Alone: the memory benchmarks and the many ranks need both cores.
        Stage(*(Suite("system", f"rare and {OTHER_COMMANDS}", mpi) for mpi in ENVIRONMENTS)),
    ],
    "all-ranks": [
        Stage(*(Suite(ranks, mpi=mpi) for mpi in ENVIRONMENTS for ranks in "2345")),
        Stage(*(Suite("3", mpi=mpi, variable=PYTHON) for mpi in ENVIRONMENTS)),
        Stage(Suite("6", "fsdp"), Suite("torch-3", mpi="mpich"), Suite("torch-4", mpi="mpich")),
    ],
    "all-nodes": [
        Stage(
            *(
                Suite("slurm", half, mpi, version)
                for version in ("", OLD_SLURM)
                for half in ("not rare", "rare")
                for mpi in ENVIRONMENTS
            ),
            parallel=2,
        ),
        Stage(*(Suite("cluster", mpi=mpi) for mpi in ENVIRONMENTS), Suite("rdma")),
    ],
    "all-gpus": [
        Stage(
            Suite("gpu-2"),
            Suite("gpu-2", variable=NCCL),
            Suite("gpu-programs"),
            Suite("gpu-2", variable=AWARE_MPI),
            Suite("gpu-3", "nccl or many_ranks", variable=NCCL),
            parallel=2,
        )
    ],
    "all-versions": [Stage(*map(Suite, ["site-mpich", "site-openmpi", "intel", "lowest"]))],
}
PLANS = {"test": TEST, "ci": CI, "all": sum(PARTS.values(), []), **PARTS}
