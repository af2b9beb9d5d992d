"""The training step of this rank, by which the launcher recognizes a repeated exception."""

import operator

from mpitrain.errors import UsageError

made = 0  # optimizer steps in this process
_offset: int | None = None  # from `made` to the step of the run; None while that is unknown


def note_step(step: int) -> None:
    """Tell `mpitrain launch --max-restarts` which step this rank is in. Local.

    The launcher stops at the second identical exception, unless it knows that the two happened at
    different steps. `Checkpoints` and the framework adapters tell it. With checkpoints of your own,
    call this in every step, or once after loading if you use a `DistributedOptimizer`.

    Args:
        step: The number of steps completed in the whole run.
    """
    global _offset
    try:
        _offset = operator.index(step) - made
    except TypeError:
        raise UsageError(f"step={step!r}: give an integer") from None


def current() -> int | None:
    """Return the number of completed steps as far as it is known, or None."""
    return None if _offset is None else _offset + made
