"""Tries each GPU transport in a launch of its own, because any can crash, and recommends one."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from mpitrain import config
from mpitrain.cli.doctor import checks, installation, nested_launch, transport_trial
from mpitrain.cli.doctor.facts import Facts
from mpitrain.cli.doctor.finding import Finding
from mpitrain.cli.launcher import layout

TUNE_FLAGS = {"stream waits": "--gates", "cuda-aware mpi": "--aware {}", "cuda ipc": "--mapped"}
TRANSPORTS = ("nccl", "host staging", *TUNE_FLAGS)  # in order of preference at equal speed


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
    run = partial(run_trials, ranks, seconds=seconds)
    return nested_launch.on_rank_zero(ranks, run, len(TRANSPORTS), seconds)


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
    launcher: nested_launch.TrialLauncher | str = "the job has one rank"
    if not all(rank.gpus for rank in ranks):
        launcher = "not all ranks have a GPU"
    elif len(ranks) > 1:
        launcher = nested_launch.find_launcher(ranks, env | {"MPITRAIN_TABLE": "none"}, seconds)
    if isinstance(launcher, str):
        return [TrialResult(name, "skipped", launcher) for name in TRANSPORTS]

    def run(name: str) -> TrialResult:
        if cause := why_unavailable(name, ranks):
            return TrialResult(name, "skipped", cause)
        passed, line = launcher.run(transport_trial.__name__, [name], seconds)
        if passed:
            return TrialResult(name, "passed", **json.loads(line.removeprefix("right")))
        hint = " (--transport-timeout)" if line.startswith("hangs") else ""
        return TrialResult(name, "failed", line + hint)

    return [run(name) for name in TRANSPORTS]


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
