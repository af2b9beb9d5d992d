"""Tries GPU transports, and chooses the fastest that is right."""

import ctypes
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from mpitrain.cli.transports import trial
from mpitrain.cli.transports.launcher import SECONDS, TrialLauncher

NCCL, HOST_STAGING, STREAM_WAITS, AWARE, IPC = trial.TRANSPORTS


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
    links: Sequence[str] = ()  # the kinds that were used, of `collectives.measured.LINKS`
    setup: Mapping[str, str] = field(default_factory=dict)  # rank 0's `table.mpi_setup()`

    def describe(self) -> str:
        if self.status != "passed":
            return self.cause if self.status == "failed" else f"not tried: {self.cause}"
        low, median, high = (1e3 * seconds for seconds in self.quartiles)
        return f"exact; {median:.2f} ms (quartiles {low:.2f} to {high:.2f})"


def has_cuda_driver() -> bool:
    """Return whether this node has NVIDIA's driver. Other GPUs have only host staging over MPI."""
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError:
        return False
    return True


def try_one(launcher: TrialLauncher, name: str, seconds: int = SECONDS) -> TrialResult:
    passed, line = launcher.run(trial.__name__, [name], seconds)
    if passed:
        return TrialResult(name, **json.loads(line.removeprefix("right")))
    return TrialResult(name, "failed", line)


def try_over_mpi(
    launcher: TrialLauncher, show: Callable[[str], object], seconds: int = SECONDS
) -> list[TrialResult]:
    """Return the transports over MPI that pass. Without host staging, none is of use."""
    passed = []
    for name in HOST_STAGING, STREAM_WAITS, AWARE, IPC:
        result = try_one(launcher, name, seconds)
        show(f"{name}: {result.describe()}")
        if result.status == "passed":
            passed.append(result)
        elif name == HOST_STAGING:
            break
    return passed


def fastest(passed: list[TrialResult]) -> TrialResult:
    """Return the first transport whose interquartile range is not above another's."""
    limit = min(result.quartiles[2] for result in passed)
    return next(result for result in passed if result.quartiles[0] <= limit)


def table_fields(result: TrialResult) -> dict[str, Any]:
    """Return the entries of a tuning table that turn this transport on."""
    return {
        "aware": list(result.links) if result.transport == AWARE else [],
        "mapped": result.transport == IPC,
        "gates": result.transport == STREAM_WAITS,
        "aware_with": dict(result.setup),
    }


def tune_flags(result: TrialResult) -> list[str]:
    """Return the options of `mpitrain tune` that turn this transport on."""
    aware = ["--aware", ",".join(result.links)]
    return {STREAM_WAITS: ["--gates"], AWARE: aware, IPC: ["--mapped"]}.get(result.transport, [])
