"""Run something on the ranks so that one rank's failure is every rank's, with the same words.

Without this a rank that fails leaves the others waiting in the next collective call.
"""

import errno
from contextvars import ContextVar

from mpitrain import errors

works_alone = ContextVar("works_alone", default=False)  # whether the running function has one rank
OURS = errors.Error, errors.ResultWarning  # keep their class; the second if a filter raises it
NO_ROOM = errno.ENOSPC, errno.EDQUOT, errno.EFBIG


def on_all(comm, function, kind):
    """Run `function` on every rank; return the list of what it returned. Collective.

    If it raised anywhere, every rank raises that error: the first rank's if several did. An error
    that mpitrain does not know is raised as `kind`.
    """
    value, failure, cause = _run(comm, function, kind)
    replies = comm.all_gather_object((value, failure))
    for _, failure in replies:
        _raise(failure, cause)
    return [value for value, _ in replies]


def on_root(comm, function, kind):
    """Run `function` on rank 0; return on every rank what it returned, or raise. Collective."""
    value, failure, cause = _run(comm, function, kind) if comm.rank == 0 else (None, None, None)
    value, failure = comm.broadcast_object((value, failure))
    _raise(failure, cause)
    return value


def described(error):
    """Return what an exception says, in one line."""
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower() + (f": {error.filename!r}" if error.filename else "")
    text = " ".join(str(error).split())
    return text if isinstance(error, OURS) else f"{type(error).__name__}: {text}"


def explained(error):
    """Return why a save has failed, with the remedy if there was no room."""
    if getattr(error, "errno", None) not in NO_ROOM:
        return described(error)
    return (f"{described(error)}; the save has failed, and older checkpoints are untouched. Free "
            "some space, or raise the quota or `ulimit -f`")


def _run(comm, function, kind):
    token = works_alone.set(comm.size == 1)
    try:
        with comm.announce("a checkpoint"):
            return function(), None, None
    except Exception as error:  # noqa: BLE001 - whatever it is, the others must hear of it
        kind = type(error) if isinstance(error, OURS) else kind
        where = f"rank {comm.rank} of {comm.size}: " if comm.size > 1 else ""
        text = explained(error) if kind is errors.SaveFailed else described(error)
        return None, (kind, where + text), error
    finally:
        works_alone.reset(token)


def _raise(failure, cause):
    if failure is not None:
        kind, text = failure
        raise kind(text) from cause
