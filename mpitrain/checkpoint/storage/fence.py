"""Fencing: a process of an earlier attempt of `--max-restarts` cannot change the checkpoints.

A process can be stopped between any check and the rename that follows it. So every rename starts
or ends at a temporary name, which says whose it is, and the two sides keep this order:

    old attempt: create the temporary name, `check`, rename
    launcher:    supersede the old attempt, start the new one
    new attempt: `remove_superseded`, list the checkpoints

If the check passed, the temporary name existed before the new attempt began. Then either the rename
precedes the removal, and the new attempt lists its result, or it fails for lack of that name.
Without `--max-restarts` nothing is checked or removed.
"""

import contextlib
import hashlib
import os
import re
import secrets
import socket
from collections.abc import Iterator

from mpitrain.checkpoint.storage import files
from mpitrain.errors import SaveFailed
from mpitrain.runtime import attempts, launch
from mpitrain.runtime.attempts import Attempt


def own_attempt() -> Attempt | None:
    """Return the attempt that this rank, child of a rank or writer process belongs to."""
    return attempts.own or launch.attempt()


def temporary_name(name: str, pid: int | None = None) -> str:
    """Return a new temporary name for `name`. pid: the process that writes it, if not this one."""
    attempt = own_attempt()
    tag = "" if attempt is None else "{}.{}-".format(*_tags(attempt))
    return f".tmp-{socket.gethostname()}@{pid or os.getpid()}-{tag}{secrets.token_hex(4)}-{name}"


def is_superseded() -> bool:
    """Return whether the launcher has given up the attempt that this process belongs to."""
    attempt = own_attempt()
    return attempt is not None and attempt.is_superseded()


def check(action: str) -> None:
    """Raise SaveFailed if this attempt is superseded. action: as in "save step-00000010.h5"."""
    attempt = own_attempt()
    if attempt is not None and attempt.is_superseded():
        raise SaveFailed(
            f"refusing to {action}: this process belongs to attempt {attempt.number}, and the job "
            f"in {attempt.run_dir!r} has been restarted since; let this process exit"
        )


@contextlib.contextmanager
def explain_errors(action: str) -> Iterator[None]:
    """Raise the error of `check` for any other: the new attempt removes files that are in use."""
    try:
        yield
    except Exception:
        check(action)
        raise


def remove_superseded(directory: str) -> set[str]:
    """Remove the temporary files that earlier attempts of this run have left, from any host.

    Returns the names of replaced checkpoints among them. These stay: each may be the only copy.
    """
    attempt = own_attempt()
    if attempt is None:
        return set()
    run, own = _tags(attempt)
    pattern = re.compile(rf"\.tmp-[^@]*@\d+-{run}\.(?!{own}-)")
    names = set(filter(pattern.match, os.listdir(directory)))
    if not names or attempt.is_superseded():  # after the listing, so no name is a later attempt's
        return set()
    replaced = {name for name in names if name.endswith(files.REPLACED)}
    for name in names - replaced:
        aside = os.path.join(directory, temporary_name("superseded"))
        # Another rank may be faster, and another user's file may have to stay.
        with contextlib.suppress(FileNotFoundError, PermissionError):
            os.rename(os.path.join(directory, name), aside)  # half removed, it must not be renamed
            files.clean_up(aside)
    return replaced


def _tags(attempt: Attempt) -> tuple[str, str]:
    """Return the tags of the run and of the attempt. The run outlasts a requeue."""
    run, own = os.fsencode(attempt.run_dir), os.fsencode(attempt.id)
    return hashlib.sha256(run).hexdigest()[:12], hashlib.sha256(own).hexdigest()[:12]
