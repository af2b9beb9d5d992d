"""Tries each GPU transport on the nodes of the doctor's ranks, and recommends one."""

from dataclasses import replace
from functools import partial

from mpitrain.cli.doctor import checks, nested_launch
from mpitrain.cli.doctor.facts import Facts
from mpitrain.cli.doctor.finding import Finding
from mpitrain.cli.launcher import layout
from mpitrain.cli.transports import selection
from mpitrain.cli.transports.launcher import TrialLauncher
from mpitrain.cli.transports.selection import HOST_STAGING, NCCL, TrialResult
from mpitrain.cli.transports.trial import NBYTES, TRANSPORTS


def gather(ranks: list[Facts], seconds: int) -> list[TrialResult]:
    """Launch the trials from rank 0, for at most `seconds` each; return the results. Collective."""
    run = partial(run_trials, ranks, seconds=seconds)
    return nested_launch.on_rank_zero(ranks, run, len(TRANSPORTS), seconds)


def why_no_nccl(ranks: list[Facts]) -> str:
    """Return why this job cannot use NCCL, or ''."""
    import torch.distributed as dist

    verdict, shared_gpus, _ = checks.check_gpus(ranks)
    if verdict != "PASS":
        return str(shared_gpus)
    has_nccl = dist.is_available() and dist.is_nccl_available()
    return "" if has_nccl else "this torch was built without NCCL"


def run_trials(ranks: list[Facts], env: dict[str, str], seconds: int) -> list[TrialResult]:
    """Return the TrialResult of each transport, from the first placement on which ranks start."""
    launcher: TrialLauncher | str = "the job has one rank"
    if not all(rank.gpus for rank in ranks):
        launcher = "not all ranks have a GPU"
    elif len(ranks) > 1:
        launcher = nested_launch.find_launcher(ranks, env, seconds)
    if isinstance(launcher, str):
        return [TrialResult(name, "skipped", launcher) for name in TRANSPORTS]

    def run(name: str) -> TrialResult:
        if name == NCCL and (cause := why_no_nccl(ranks)):
            return TrialResult(name, "skipped", cause)
        result = selection.try_one(launcher, name, seconds)
        hint = " (--transport-timeout)" if result.cause.startswith("hangs") else ""
        return replace(result, cause=result.cause + hint)

    return [run(name) for name in TRANSPORTS]


def examine(results: list[TrialResult]) -> list[Finding]:
    """Return a Finding for each transport, then one with the setting to use. Pure."""
    if all(result.status == "skipped" for result in results):
        return [Finding("device backend", "WARN", f"no transport was tried: {results[0].cause}")]
    passed = [result for result in results if result.status == "passed"]
    nccl = next((result for result in passed if result.transport == NCCL), None)
    findings = []
    for result in results:
        verdict, found = "PASS", result.describe()
        if result.status == "failed":  # only host staging is needed with every setting
            verdict = "FAIL" if result.transport == HOST_STAGING else "WARN"
        elif result.status == "passed" and nccl and result is not nccl:
            found += f", {result.quartiles[1] / nccl.quartiles[1]:.2f} x NCCL's time"
        findings.append(Finding(result.transport, verdict, found))
    return [*findings, recommend(passed)] if passed else findings


def recommend(passed: list[TrialResult]) -> Finding:
    """Recommend the fastest transport. NCCL, the default, needs no setting. Pure."""
    best = selection.fastest(passed)
    setting = "" if best.transport == NCCL else "export MPITRAIN_DEVICE_BACKEND=mpi"
    if flags := selection.tune_flags(best):  # inside ranks, tune enables only what its flags name
        setting += f"; mpitrain launch -n {best.ranks} -m mpitrain tune {' '.join(flags)}"
    found = (
        f"use {best.transport}; timed a {NBYTES >> 20} MiB all-reduce with "
        f"{best.ranks} ranks and {best.gpus} GPU(s) on {layout.abbreviate(best.hosts)}"
    )
    return Finding("device backend", "PASS", found, setting)
