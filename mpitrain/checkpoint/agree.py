"""Runs a function on the ranks so that one rank's error is raised on all, with the same text.

Otherwise a rank that fails would leave the others waiting in the next collective. Each function
here is one collective. An error that is not mpitrain's own is raised as the class `kind`.
"""

import errno
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, NamedTuple

from mpitrain import errors
from mpitrain.utils.protocols import Group

Kind = type[Exception]
Failure = tuple[Kind, str]

works_alone = ContextVar("works_alone", default=False)  # whether the running function has one rank
OURS = errors.Error, errors.ResultWarning  # keep their class; the second if a filter raises it
NO_ROOM = errno.ENOSPC, errno.EDQUOT, errno.EFBIG


class _Outcome(NamedTuple):
    sent: Any = None
    local: Any = None
    failure: Failure | None = None
    cause: Exception | None = None


def on_all[Sent](comm: Group, function: Callable[[], Sent], kind: Kind) -> list[Sent]:
    """Run `function` on every rank; return all results, or raise the lowest rank's error."""
    return on_all_with_local(comm, lambda: (function(), None), kind)[0]


def on_root[Sent](comm: Group, function: Callable[[], Sent], kind: Kind) -> Sent:
    """Run `function` on rank 0; return its result on every rank, or raise its error."""
    return on_root_with_local(comm, lambda: (function(), None), kind)[0]


def on_all_with_local[Sent, Local](
    comm: Group, function: Callable[[], tuple[Sent, Local]], kind: Kind
) -> tuple[list[Sent], Local]:
    """Do what `on_all` does, for a function whose second result stays on its rank."""
    outcome = _run(comm, function, kind)
    replies = comm.all_gather_object((outcome.sent, outcome.failure))
    for _, failure in replies:
        _raise_if_failed(failure, outcome.cause)
    return [sent for sent, _ in replies], outcome.local


def on_root_with_local[Sent, Local](
    comm: Group, function: Callable[[], tuple[Sent, Local]], kind: Kind
) -> tuple[Sent, Local | None]:
    """Do what `on_root` does, for a function whose second result is None on the other ranks."""
    outcome = _run(comm, function, kind) if comm.rank == 0 else _Outcome()
    sent, failure = comm.broadcast_object((outcome.sent, outcome.failure))
    _raise_if_failed(failure, outcome.cause)
    return sent, outcome.local


def described(error: BaseException) -> str:
    """Return what an exception says, in one line."""
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower() + (f": {error.filename!r}" if error.filename else "")
    text = " ".join(str(error).split())
    return text if isinstance(error, OURS) else f"{type(error).__name__}: {text}"


def explained(error: BaseException) -> str:
    """Return why a save has failed, with the remedy if there was no room."""
    if not (isinstance(error, OSError) and error.errno in NO_ROOM):
        return described(error)
    return (
        f"{described(error)}; the save has failed, and older checkpoints are untouched. Free "
        "some space, or raise the quota or `ulimit -f`"
    )


def _run(comm: Group, function: Callable[[], tuple[Any, Any]], kind: Kind) -> _Outcome:
    token = works_alone.set(comm.size == 1)
    try:
        with comm.announce("a checkpoint"):
            sent, local = function()
        return _Outcome(sent, local)
    except Exception as error:  # whatever it is, the other ranks must learn of it
        kind = type(error) if isinstance(error, OURS) else kind
        where = f"rank {comm.rank} of {comm.size}: " if comm.size > 1 else ""
        text = explained(error) if kind is errors.SaveFailed else described(error)
        return _Outcome(failure=(kind, where + text), cause=error)
    finally:
        works_alone.reset(token)


def _raise_if_failed(failure: Failure | None, cause: Exception | None) -> None:
    if failure is not None:
        kind, text = failure
        raise kind(text) from cause
