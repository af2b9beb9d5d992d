"""Tries each GPU transport in a launch of its own, because any can crash, and recommends one."""

import contextlib
import json
import os
import shlex
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from mpitrain import config
from mpitrain.cli.doctor import checks, installation, pointers, transport_trial
from mpitrain.cli.doctor.facts import Facts
from mpitrain.cli.doctor.finding import Finding
from mpitrain.cli.launcher import command, job, layout
from mpitrain.errors import Timeout, UsageError
from mpitrain.runtime import exit_hooks, launch
from mpitrain.utils import run_clock

TUNE_FLAGS = {"stream waits": "--gates", "cuda-aware mpi": "--aware {}", "cuda ipc": "--mapped"}
TRANSPORTS = ("nccl", "host staging", *TUNE_FLAGS)  # in order of preference at equal speed
MAX_PLACEMENTS = 5  # that `placements` yields
# Prefixes of the variables that tie a process to the enclosing job, besides those that
# `launch.rank_environment` removes. The user's MPI and NCCL settings must reach the trials.
ENCLOSING_JOB = (
    *("OMPI_COMM_", "OMPI_UNIVERSE_", "OMPI_APP_", "OMPI_MCA_orte_", "OMPI_MCA_ess"),
    *("OMPI_MCA_pmix", "PRTE_LAUNCHED", "HYDI_", "MPIR_CVAR_CH3_INTERFACE_HOSTNAME"),
    *("SLURM_STEP", "SLURM_CPU_BIND", "SLURM_DISTRIBUTION", "MPITRAIN_TRACE", "MPITRAIN_RUN_DIR"),
    "SLURM_EXTERNAL_LAUNCHER",  # from mpiexec's own srun; it allows only one task per node
)


@dataclass(frozen=True)
class TrialResult:
    """The outcome of one transport's trial. Only one that has passed has measurements."""

    transport: str
    status: str  # passed, failed or skipped
    cause: str = ""
    quartiles: Sequence[float] = ()  # of the all-reduce's time, in seconds
    ranks: int = 0
    gpus: int = 0
    hosts: Sequence[str] = ()


def gather(ranks: list[Facts], seconds: int) -> list[TrialResult]:
    """Launch the trials from rank 0, for at most `seconds` each; return the results. Collective."""
    world = launch.load_mpi().COMM_WORLD
    env = config.child_environment(ENCLOSING_JOB, MPITRAIN_TABLE="none", SLURM_OVERLAP="1")
    # Rank 0 may be bound to its own GPU and cores; the trials need those of the whole node.
    local = [rank for rank in ranks if rank.host == ranks[0].host]
    for name in config.VISIBLE_DEVICES:
        values = world.allgather(env.get(name, ""))
        if name in env:
            env[name] = ",".join(dict.fromkeys(values[rank.rank] for rank in local))
    results = []
    if world.rank == 0:
        os.sched_setaffinity(0, {core for rank in local for core in rank.mask})
        results = run_trials(ranks, launch.rank_environment({}, env), seconds)
    limit = (MAX_PLACEMENTS + len(TRANSPORTS)) * (seconds + 2 * job.GONE_SECONDS)
    barrier = world.Ibarrier()
    deadline = run_clock.now() + limit
    while not barrier.Test():  # a blocking call would spin on the cores that the trials use
        if run_clock.now() > deadline:
            cause = f"a rank is missing after {limit:g} s of GPU trials; try --transport-timeout 0"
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


def why_unavailable(name: str, ranks: list[Facts]) -> str:
    """Return why this job cannot use the transport `name`, or ''."""
    import torch.distributed as dist
    from torch.version import hip

    verdict, shared_gpus, _ = checks.check_gpus(ranks)
    if name == "nccl" and verdict != "PASS":
        return str(shared_gpus)
    if name == "nccl" and not (dist.is_available() and dist.is_nccl_available()):
        return "this torch was built without NCCL"
    if name in TUNE_FLAGS and hip:
        return "not supported on ROCm"
    if name == "cuda ipc" and len({rank.host for rank in ranks}) > 1:
        return "the job has several nodes"
    python_executor = config.environment().executor == "python"
    if name == "stream waits" and (python_executor or installation.native()["native"]):
        return "they need the native executor"
    return ""


def run_trials(ranks: list[Facts], env: dict[str, str], seconds: int) -> list[TrialResult]:
    """Return the TrialResult of each transport, from the first placement on which ranks start."""

    def run(name: str, size: int, options: list[str]) -> TrialResult:
        if cause := why_unavailable(name, ranks):
            return TrialResult(name, "skipped", cause)
        parent = None if ranks[0].writes else ranks[0].directory
        with tempfile.TemporaryDirectory(
            prefix=".mpitrain-doctor-", dir=parent, ignore_cleanup_errors=True
        ) as run_dir:
            # The launcher enforces the limit, because it also ends the ranks of other nodes.
            options = [*options, "--run-dir", run_dir, "--timeout", str(seconds)]
            argv = [*pointers.command(0, transport_trial.__name__, size, options), name]
            passed, line = pointers.answer(argv, seconds + 2 * job.GONE_SECONDS, name, env)
        if passed:
            return TrialResult(name, "passed", **json.loads(line.partition(": right")[2] or "{}"))
        if line.startswith(f"crashes: exit code {job.TIMED_OUT}:"):
            line = f"hangs: no answer after {seconds} s (--transport-timeout)"
        cause = line.removeprefix(f"{name}: ").replace("mpitrain launch: ", "")
        return TrialResult(name, "failed", cause)

    cause = "the job has one rank"
    for size, options in placements(ranks) if len(ranks) > 1 else ():
        probe = run("launch", size, options)
        if probe.status == "passed":
            return [run(name, size, options) for name in TRANSPORTS]
        cause = f"a nested launch {probe.cause}"
    return [TrialResult(name, "skipped", cause) for name in TRANSPORTS]


def examine(results: list[TrialResult]) -> list[Finding]:
    """Return a Finding for each transport, then one with the setting to use. Pure."""
    if all(result.status == "skipped" for result in results):
        return [Finding("device backend", "WARN", f"no transport was tried: {results[0].cause}")]
    passed = [result for result in results if result.status == "passed"]
    nccl = next((result for result in passed if result.transport == "nccl"), None)
    findings = []
    for result in results:
        verdict, found = "PASS", f"not tried: {result.cause}"
        if result.status == "failed":  # only host staging is needed with every setting
            verdict, found = "FAIL" if result.transport == "host staging" else "WARN", result.cause
        elif result.status == "passed":
            low, median, high = (1e3 * seconds for seconds in result.quartiles)
            found = f"exact; {median:.2f} ms (quartiles {low:.2f} to {high:.2f})"
            if nccl and result is not nccl:
                found += f", {result.quartiles[1] / nccl.quartiles[1]:.2f} x NCCL's time"
        findings.append(Finding(result.transport, verdict, found))
    return [*findings, recommend(passed)] if passed else findings


def recommend(passed: list[TrialResult]) -> Finding:
    """Recommend the first transport whose interquartile range is not above another's. Pure."""
    limit = min(result.quartiles[2] for result in passed)
    best = next(result for result in passed if result.quartiles[0] <= limit)
    setting = f"export MPITRAIN_DEVICE_BACKEND={'nccl' if best.transport == 'nccl' else 'mpi'}"
    if best.transport in TUNE_FLAGS:  # inside ranks, tune enables only what its flags name
        tested = {"intra": best.ranks > len(best.hosts), "inter": len(best.hosts) > 1}
        flag = TUNE_FLAGS[best.transport].format(",".join(filter(tested.get, tested)))
        setting += f"; mpitrain launch -n {best.ranks} -m mpitrain tune {flag}"
    found = (
        f"use {best.transport}; timed a {transport_trial.NBYTES >> 20} MiB all-reduce with "
        f"{best.ranks} ranks and {best.gpus} GPU(s) on {layout.abbreviate(best.hosts)}"
    )
    return Finding("device backend", "PASS", found, setting)
