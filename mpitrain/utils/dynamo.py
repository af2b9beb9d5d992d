"""Keeps `torch.compile` out of mpitrain's code, and lets it go on compiling the user's.

Within a compiled function, dynamo compiles every Python frame that starts, also those of hooks. It
cannot trace communication, so every way into mpitrain has a decorator that stops it. The usual one
is `torch_compat.never_compile`. A function that calls the user's optimizer or closure takes
`pauses_compiler` instead, and calls them through `as_called`.
"""

import threading
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from mpitrain.errors import UsageError
from mpitrain.utils.torch_compat import (
    eval_frame_callback,
    in_compiled_autograd,
    never_compile,
    set_eval_frame,
)


class _Paused(threading.local):
    callback: Any = None  # dynamo's, as the caller of the paused function has set it


_paused = _Paused()


def pauses_compiler[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate `function` so that nothing in it is compiled, except through `as_called`."""

    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        callback = eval_frame_callback()
        if callback is None:
            return function(*args, **kwargs)
        result: R = _call_paused(callback, function, args, kwargs)
        return result

    never_compile(call, recursive=False)  # or it would not see the callback
    return wraps(function)(call)


@never_compile
def _call_paused(callback: Any, function: Any, args: Any, kwargs: Any) -> Any:
    previous, _paused.callback = _paused.callback, callback
    try:
        return function(*args, **kwargs)
    finally:
        _paused.callback = previous


def as_called[R](function: Callable[..., R]) -> Callable[..., R]:
    """Return the user's `function`, compiled if the paused function was called in compiled code."""
    if _paused.callback is None:
        return function
    return partial(_call_compiled, _paused.callback, function)


@never_compile
def _call_compiled(callback: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
    previous, _paused.callback = _paused.callback, None
    set_eval_frame(callback)
    try:
        return function(*args, **kwargs)
    finally:
        set_eval_frame(None)
        _paused.callback = previous


def uncompiled[R](closure: Callable[..., R]) -> Callable[..., R]:
    """Return a closure of mpitrain's own, for the user's optimizer, which may be compiled."""
    return partial(_call_uncompiled, closure)


@never_compile
def _call_uncompiled(function: Any, /, *args: Any, **kwargs: Any) -> Any:
    return function(*args, **kwargs)


def check_not_compiled_autograd() -> None:
    """Raise UsageError in a backward that would not call us at its end."""
    if in_compiled_autograd():
        raise UsageError(
            "compiled autograd gives no notice of the end of backward, where mpitrain completes "
            "the averaged gradients: leave torch._dynamo.config.compiled_autograd off. A compiled "
            "function may call backward() without it"
        )
