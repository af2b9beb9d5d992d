"""Tracked: whether autograd has to know what a verb makes of its operand. Imports no torch."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from mpitrain.errors import UsageError
from mpitrain.executors.runners.spans import Span, is_tensor


def through(x: Any, in_place: bool = True) -> ModuleType | None:
    """Return what does the verb so that gradients pass; None where the verb does it by itself."""
    parts = [part for part in (x if isinstance(x, (list, tuple)) else [x]) if is_tensor(part)]
    if not any(part.requires_grad for part in parts):
        return None
    from mpitrain.comm import autograd

    return autograd if any(autograd.follows(p, in_place) for p in parts) else None


def check_bound(collective: str, x: Any, span: Span) -> None:
    """Raise UsageError for what `bind` cannot use where it lies, call after call."""
    what = f"a {type(x).__name__} of shape {tuple(getattr(x, 'shape', ()))}"
    if span.settle is not None or span.device is not None:
        raise UsageError(
            f"bind takes a contiguous host tensor or array; {what} would have to be "
            "copied each time"
        )
    if through(x):
        raise UsageError(
            f"no gradient passes through a bound call, and {what} is part of a loss: "
            f"call comm.{collective}(x), or bind x.detach()"
        )
