"""Unequal: steps where one rank takes longer to compute than the others."""

from __future__ import annotations

from collections.abc import Callable
from math import ceil
from typing import Any

from mpitrain.cli.perfmodel.step_model import Step
from mpitrain.synchronizers import Backup


def slowed(profile: Any, slow: float) -> Any:
    """Return the profile of a rank that takes `slow` times as long. Pure."""
    return profile._replace(
        layers=tuple(
            layer._replace(forward=slow * layer.forward, backward=slow * layer.backward)
            for layer in profile.layers
        )
    )


def step(
    measure: Callable[[Any], Step], profile: Any, synchronizer: Any, size: int, slow: float
) -> Step:
    """Return the time in which `size` ranks train as many batches. Pure.

    measure(profile): a step of ranks that are alike. slow: how many times as long the last takes.
    """
    if slow == 1:
        return measure(profile)
    late = measure(slowed(profile, slow))
    if not getattr(synchronizer, "own_pace", False):
        return late
    usual = measure(profile)
    times = late.seconds / usual.seconds
    if isinstance(synchronizer, Backup):
        if times <= 1 + synchronizer.grace:
            return late
        times = ceil(times)  # it waits for the end of the step in which it comes
        if synchronizer.late == "drop":
            return Step(usual.seconds * size / (size - 1), usual.sent)
    return Step(usual.seconds * size / (size - 1 + 1 / times), usual.sent)
