"""Stops a program that is known to get a wrong result, unless it has called `allow`."""

from mpitrain.config import nearest
from mpitrain.errors import Error, UsageError

CASES = (
    "different_data",
    "different_files",
    "different_models",
    "divided_optimizer",
    "double_momentum",
    "dropped_state",
    "finished_run",
    "idle_optimizer",
    "inexact_resume",
    "local_batch_norm",
    "repeated_write",
    "same_batches",
    "separate_processes",
    "unordered_files",
    "unreduced_gradients",
    "unregistered_state",
    "unwritten_chunks",
)
_allowed: set[str] = set()


def allow(*cases: str) -> None:
    """State that something which mpitrain refuses by default is intended.

    The error names the case. Call this on all ranks, at the top of the program. It holds for the
    rest of the process, and does not communicate.

    Args:
        cases: Names from the table in the guide's section "Checks".

    Raises:
        UsageError: A name is unknown.

    Example:
        mpitrain.allow("same_batches")
    """
    for case in cases:
        if case not in CASES:
            raise UsageError(f"allow({case!r}): there is no such case; {nearest(case, CASES)}")
    _allowed.update(cases)


def is_allowed(case: str) -> bool:
    assert case in CASES, case
    return case in _allowed


def describe(case: str, text: str) -> str:
    """Return the message that refuses `case`. `text` gives the fault and its remedy."""
    return f"{text}. If this is intended, call mpitrain.allow({case!r}) on all ranks"


def refuse(case: str, text: str, error: type[Error] = UsageError) -> None:
    """Raise `error` unless `case` is allowed. Local, so all ranks should know of the fault."""
    if not is_allowed(case):
        raise error(describe(case, text))
