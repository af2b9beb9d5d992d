"""Refuses a save that would not resume exactly, but only once it is written, as at a stop."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from mpitrain.utils.log import get_logger
from mpitrain.utils.refusals import is_allowed

LOG = get_logger(__name__)
CASE = "inexact_resume"
_faults: ContextVar[list[str] | None] = ContextVar("faults", default=None)


def note(fault: str) -> None:
    """Record a fault of the running save, with its remedy. Call it on all ranks of the save."""
    if is_allowed(CASE):
        return
    if (faults := _faults.get()) is not None:
        faults.append(fault)
    else:  # the save of a shared run, whose other jobs continue
        LOG.warning("%s", fault)


@contextmanager
def collecting() -> Iterator[list[str]]:
    """Yield the list of the faults that are noted in this block."""
    faults: list[str] = []
    token = _faults.set(faults)
    try:
        yield faults
    finally:
        _faults.reset(token)
