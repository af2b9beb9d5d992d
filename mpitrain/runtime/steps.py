"""The training step of this rank, for the launcher and for `mpitrain report`.

The launcher recognizes a repeated exception by it. An optimizer step reads no clock: the times come
from `sample`, which the watchdog calls once a second.
"""

import operator
import time

from mpitrain.errors import UsageError

made = 0  # optimizer steps in this process
_offset: int | None = None  # from `made` to the step of the run; None while that is unknown
_span: dict[str, float] = {}  # see `sample`; replaced and never changed, for two threads use it


def note_step(step: int) -> None:
    """Tell `mpitrain launch --max-restarts` which step this rank is in. Local.

    The launcher stops at the second identical exception, unless it knows that the two happened at
    different steps. `Checkpoints` and the framework adapters tell it. With checkpoints of your own,
    call this in every step, or once after loading if you use a `DistributedOptimizer`. With
    `Checkpoints` and a plain optimizer, all steps between two saves count as one unless you call
    it. Two exceptions are identical if type, message and line agree; timeouts and communication
    errors never are.

    Args:
        step: The number of steps completed in the whole run.
    """
    global _offset
    try:
        _offset = operator.index(step) - made
    except TypeError:
        raise UsageError(f"step={step!r}: give an integer") from None
    sample()


def note_loaded(step: int) -> None:
    """Note the step of a loaded checkpoint. Before training, the last one loaded is the start."""
    global _span
    note_step(step)
    if not made:
        _span = {"from_step": step}


def current() -> int | None:
    """Return the number of completed steps as far as it is known, or None."""
    return None if _offset is None else _offset + made


def sample() -> dict[str, float]:
    """Note the time if the step has advanced, and return what is known of this process's steps.

    The keys are `from_step`, where it began, and then `first_step`, `first_time`, `last_step` and
    `last_time`: the first and the last advance that were seen, in Unix time.
    """
    global _span
    span, step = _span, current()
    if step is None:
        return span
    span = span or {"from_step": step - made}
    if step > span.get("last_step", span["from_step"]):
        now = round(time.time(), 3)
        span = {"first_step": step, "first_time": now, **span, "last_step": step, "last_time": now}
    _span = span
    return span
