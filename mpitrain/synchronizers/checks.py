"""Validates the options of synchronizers; errors name the option."""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch

from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.synchronizers.rounds import JobGroup

if TYPE_CHECKING:
    from mpitrain.synchronizers import DiLoCo, LeanDiLoCo, LocalSGD, OneBitDiLoCo, SparseLoCo
    from mpitrain.utils.protocols import Comm

BETWEEN_JOBS = "between", "every", "lr", "momentum", "nesterov"  # the options of a SharedRun


def steps(options: object, **minimums: int) -> None:
    integer(options, "steps", **minimums)


def integer(options: object, unit: str, **minimums: int) -> None:
    for name, minimum in minimums.items():
        value = getattr(options, name)
        if isinstance(value, bool) or not isinstance(value, int) or value < minimum:
            raise option_error(options, name, f"give a number of {unit}, at least {minimum}")


def in_range(options: object, **ranges: tuple[float, float]) -> None:
    for name, (low, high) in ranges.items():
        value = getattr(options, name)
        if isinstance(value, bool) or not (isinstance(value, (int, float)) and low <= value < high):
            raise option_error(options, name, f"give a number from {low} to below {high}")


def between_nodes(options: LocalSGD | DiLoCo) -> None:
    if isinstance(options.between, JobGroup):
        for name, value in vars(options).items():
            if name not in BETWEEN_JOBS and value != getattr(type(options), name, None):
                raise option_error(options, name, "a SharedRun does not support it; leave it out")
        return
    check_choice("between", options.between, ("ranks", "nodes"))
    if options.between == "nodes" and options.start:
        reason = "with between='nodes' the first steps also average only within each node"
        raise option_error(options, "start", f"{reason}; leave out one of them")


def within_job(synchronizer: object, framework: str) -> None:
    if isinstance(getattr(synchronizer, "between", None), JobGroup):
        raise UsageError(
            f"a SharedRun does not work with {framework}: it needs the whole model on every rank, "
            "and decides the data and the schedule. Loop over run.batches(), with DDP or "
            "mt.DistributedOptimizer"
        )


def dense_optimizer(options: object, optimizer: torch.optim.Optimizer) -> None:
    if isinstance(optimizer, (torch.optim.LBFGS, torch.optim.SparseAdam)):
        raise UsageError(
            f"synchronizer={options!r} supplies one dense gradient per step, which "
            f"{type(optimizer).__name__} cannot use; leave out synchronizer"
        )


def single_replica(options: LocalSGD | SparseLoCo | OneBitDiLoCo | LeanDiLoCo, comm: Comm) -> bool:
    return comm.size == 1 or options.between == "nodes" and comm.node_count == 1


def option_error(options: object, name: str, advice: str) -> UsageError:
    return UsageError(f"{type(options).__name__}({name}={getattr(options, name)!r}): {advice}")
