"""Launches a trial from rank 0 on the nodes of the job, so that the doctor survives its crash."""

import contextlib
import os
import shlex
import time
from collections import Counter
from collections.abc import Callable, Iterator

from mpitrain import config
from mpitrain.cli.doctor.facts import Facts
from mpitrain.cli.launcher import command
from mpitrain.cli.transports import trial
from mpitrain.cli.transports.launcher import GRACE_SECONDS, TrialLauncher
from mpitrain.errors import Timeout, UsageError
from mpitrain.runtime import exit_hooks, launch
from mpitrain.utils import run_clock

MAX_PLACEMENTS = 5  # that `placements` yields
# Prefixes of the variables that tie a process to the enclosing job, besides those that
# `launch.rank_environment` removes. The user's MPI and NCCL settings must reach the trials.
ENCLOSING_JOB = (
    *("OMPI_COMM_", "OMPI_UNIVERSE_", "OMPI_APP_", "OMPI_MCA_orte_", "OMPI_MCA_ess"),
    *("OMPI_MCA_pmix", "PRTE_LAUNCHED", "HYDI_", "MPIR_CVAR_CH3_INTERFACE_HOSTNAME"),
    *("SLURM_STEP", "SLURM_CPU_BIND", "SLURM_DISTRIBUTION", "MPITRAIN_TRACE", "MPITRAIN_RUN_DIR"),
    *("MPITRAIN_LAUNCH", "MASTER_PORT"),  # with the first, a launcher drops MASTER_ADDR
    "SLURM_EXTERNAL_LAUNCHER",  # from mpiexec's own srun; it allows only one task per node
)


def find_launcher(ranks: list[Facts], env: dict[str, str], seconds: int) -> TrialLauncher | str:
    """Return the first placement on which ranks start, or why there is none."""
    directory = None if ranks[0].writes else ranks[0].directory
    for size, options in placements(ranks):
        launcher = TrialLauncher(size, options, env, directory)
        passed, cause = launcher.run(trial.__name__, ["launch"], seconds)
        if passed:
            return launcher
    return f"a nested launch {cause}"


def on_rank_zero[T](
    ranks: list[Facts], run: Callable[[dict[str, str]], list[T]], launches: int, seconds: int
) -> list[T]:
    """Return rank 0's `run(environment)`, which takes at most so many launches. Collective."""
    world = launch.load_mpi().COMM_WORLD
    env = config.child_environment(ENCLOSING_JOB, SLURM_OVERLAP="1")
    # `tree.is_member` finds this too, so the enclosing launcher still ends the trials.
    env["OUTER_MPITRAIN_LAUNCH"] = launch.launch_name()
    # Rank 0 may be bound to its own GPU and cores; the trials need those of the whole node.
    local = [rank for rank in ranks if rank.host == ranks[0].host]
    for name in config.VISIBLE_DEVICES:
        values = world.allgather(env.get(name, ""))
        if name in env:
            env[name] = ",".join(dict.fromkeys(values[rank.rank] for rank in local))
    results = []
    if world.rank == 0:
        os.sched_setaffinity(0, {core for rank in local for core in rank.mask})
        if launch.address_is_ours():
            env.pop("MASTER_ADDR", None)
        results = run(launch.rank_environment({}, env))
    limit = (MAX_PLACEMENTS + launches) * (seconds + GRACE_SECONDS)
    barrier = world.Ibarrier()
    deadline = run_clock.now() + limit
    while not barrier.Test():  # a blocking call would spin on the cores that the trials use
        if run_clock.now() > deadline:
            cause = f"a rank is missing after {limit:g} s of the doctor's trials"
            exit_hooks.fail(Timeout(cause), world.rank)
        time.sleep(0.05)
    return list(world.bcast(results))


def placements(ranks: list[Facts]) -> Iterator[tuple[int, list[str]]]:
    """Yield (size, launch options) to try: the job's nodes first, rank 0's node last."""
    hosts, size = Counter(rank.host for rank in ranks), len(ranks)
    allocation, per_node = launch.allocation(), hosts[ranks[0].host]
    # Only a new step gets out of the cores and GPUs to which Slurm has confined this task.
    if allocation.in_step or (allocation.job and len(hosts) > 1):
        with contextlib.suppress(UsageError):
            srun = command.slurm("srun", command.find_mpi(), size, (), allocation, len(hosts))
            by = shlex.join(word for word in srun.argv if word != "--label")
            by += f" --cpus-per-task={allocation.cpus_per_task}" if allocation.cpus_per_task else ""
            yield size, ["--by", f"{by} --nodelist={','.join(hosts)}"]
            yield size, ["--by", by]  # Slurm may know the nodes by other names
    if launch.identity().source == "PALS":
        yield size, ["--by", f"mpiexec -n {size} --ppn {per_node} --cpu-bind none"]
    yield size, ["--hosts", ",".join(f"{host}:{count}" for host, count in hosts.items())]
    if 1 < per_node < size:
        yield per_node, ["--hosts", f"localhost:{per_node}"]
