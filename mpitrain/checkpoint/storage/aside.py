"""Moves files out of a run's way, into a new subfolder from which nothing loads or prunes."""

import contextlib
import os
import time
from collections.abc import Iterable, Iterator

from mpitrain.checkpoint.storage import fence, files

OTHER_RUN, ROLLBACK, CONFLICT = "other-run", "rollback", "conflict"  # how the folders' names begin
DIVERGED = "diverged"  # the folder for one checkpoint with NaN


def new_folder(directory: str | os.PathLike[str], label: str) -> str:
    """Create a subfolder such as `rollback-20270105-131500-9f3a`, and return its path."""
    name = f"{label}-{time.strftime('%Y%m%d-%H%M%S')}-{os.urandom(2).hex()}"
    folder = os.path.join(directory, name)
    os.mkdir(folder)
    return folder


def move_aside(directory: str | os.PathLike[str], names: Iterable[str], label: str) -> str:
    """Move those of `names` that exist, in order, into a `new_folder`; return its path."""
    folder = new_folder(directory, label)
    with _fenced(folder) as target:
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                os.rename(os.path.join(directory, name), os.path.join(target, name))
    files.sync_directory(folder)
    files.sync_directory(os.fspath(directory))
    return folder


@contextlib.contextmanager
def _fenced(folder: str) -> Iterator[str]:
    """Yield a path of `folder` that a later attempt takes away; see `fence`."""
    if fence.own_attempt() is None:
        yield folder
        return
    parent, name = os.path.split(folder)
    link = os.path.join(parent, fence.temporary_name("aside"))
    os.symlink(name, link)
    try:
        fence.check(f"move checkpoints to {name}")
        yield link
    finally:
        files.clean_up(link)
