"""Clocks: the counters of steps that an optimizer keeps, found by how they grow, and set ahead.

What an optimizer does from its thousandth step on, or in every hundredth, shows in a few steps.
"""

from typing import Any

import torch


def ahead(first: Any, now: Any, to: int) -> Any:
    """Return `now` with counters at `to`: whole numbers that have grown since `first`. Pure."""
    if isinstance(now, dict) and isinstance(first, dict):
        return {key: ahead(first.get(key), value, to) for key, value in now.items()}
    if isinstance(now, list) and isinstance(first, list) and len(now) == len(first):
        return [ahead(one, value, to) for one, value in zip(first, now, strict=True)]
    before, after = _count(first), _count(now)
    if before is None or after is None or not before < after < to:
        return now
    return torch.full_like(now, to) if torch.is_tensor(now) else type(now)(to)


def _count(value: Any) -> float | None:
    """Return `value` as a whole number, None if it is none."""
    if torch.is_tensor(value) and value.numel() == 1 and not value.is_complex():
        value = value.item()
    if isinstance(value, (int, float)) and not isinstance(value, bool) and value == value // 1:
        return value
    return None


def switches(options: list[dict[str, Any]], exact: tuple[type, ...] = (str,)) -> list[Any]:
    """Return which hyper-parameters are on: a clipping that was 0 changes how an update is made.

    exact: types whose values say how it is made, and not only whether they are there.
    """
    return [
        tuple(
            (
                key,
                value
                if isinstance(value, exact)
                else bool(value)
                if isinstance(value, (int, float))
                else value is not None,
            )
            for key, value in group.items()
        )
        for group in options
    ]
