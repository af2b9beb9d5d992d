"""Decides whether autograd must record a collective, without importing torch until it must."""

from types import ModuleType
from typing import Any

from mpitrain.errors import UsageError
from mpitrain.executors.runners.spans import Span, is_tensor


def autograd_for(x: Any, in_place: bool = True) -> ModuleType | None:
    """Return the module of differentiable collectives if `x` needs it, else None."""
    parts = x if isinstance(x, (list, tuple)) else [x]
    if not any(is_tensor(part) and part.requires_grad for part in parts):
        return None
    from mpitrain.comm import autograd

    return autograd if any(autograd.needs_grad(part, in_place) for part in parts) else None


def check_bound(collective: str, x: object, span: Span) -> None:
    """Raise UsageError unless `bind` can use `x` in place."""
    what = f"a {type(x).__name__} of shape {tuple(getattr(x, 'shape', ()))}"
    if span.settle is not None or span.device is not None:
        raise UsageError(
            f"bind takes a contiguous host tensor or array; {what} would have to be "
            "copied each time"
        )
    if autograd_for(x):
        raise UsageError(
            f"no gradient passes through a bound call, and {what} is part of a loss: "
            f"call comm.{collective}(x), or bind x.detach()"
        )
