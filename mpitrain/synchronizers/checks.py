"""Checks: the numbers that programs give to synchronizers. Each raises UsageError by name."""

from __future__ import annotations

from typing import Any

import torch

from mpitrain.config import check_choice
from mpitrain.errors import UsageError


def steps(option: Any, **least: int) -> None:
    """Check that fields of `option` are numbers of steps, at least so many."""
    number(option, "steps", **least)


def number(option: Any, what: str, **least: int) -> None:
    """Check that fields of `option` are whole numbers of at least so many; what: of what."""
    for name, lowest in least.items():
        value = getattr(option, name)
        if isinstance(value, bool) or not isinstance(value, int) or value < lowest:
            raise UsageError(
                f"{type(option).__name__}({name}={value!r}): give a number of {what}, "
                f"at least {lowest}"
            )


def between(option: Any, **spans: tuple[float, float]) -> None:
    """Check that fields of `option` are numbers from low to below high."""
    for name, (low, high) in spans.items():
        value = getattr(option, name)
        if (
            isinstance(value, bool)
            or not isinstance(value, (int, float))
            or not (low <= value < high)
        ):
            raise UsageError(
                f"{type(option).__name__}({name}={value!r}): give a number from {low} "
                f"to below {high}"
            )


def between_nodes(option: Any) -> None:
    """Check the field `between`: who trains by itself between two meetings."""
    check_choice("between", option.between, ("ranks", "nodes"))
    if option.between == "nodes" and option.start:
        raise UsageError(
            f"{type(option).__name__}(start={option.start}, between='nodes'): the "
            "first steps are averaged within nodes, too; leave out one of them"
        )


def takes_one_gradient(option: Any, optimizer: torch.optim.Optimizer) -> None:
    """Check that a step of the optimizer can be made from dense gradients that are handed to it."""
    if isinstance(optimizer, (torch.optim.LBFGS, torch.optim.SparseAdam)):
        raise UsageError(
            f"synchronizer={option!r} with {type(optimizer).__name__}: it is handed "
            "one dense gradient a step, which is not what this optimizer takes; leave "
            "out synchronizer"
        )


def one_place(option: Any, comm: Any) -> bool:
    """Say whether there is nobody who could train by itself."""
    return comm.size == 1 or option.between == "nodes" and comm.node_count == 1
