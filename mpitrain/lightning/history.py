"""Lists the checkpoints of a Lightning run in the order in which they were written."""

from __future__ import annotations

import os
from collections.abc import Callable

from mpitrain.checkpoint.storage import fence
from mpitrain.utils.filesystem import revalidate
from mpitrain.utils.log import get_logger

from .framework import get_filesystem, rank_zero_only

LOG = get_logger(__name__)
HISTORY = "checkpoints.txt"  # the paths of the checkpoints that exist, oldest first


def find_newest(root: str, accept: Callable[[str], bool] = bool) -> str | None:
    """Return the complete checkpoint that was written last, of those that `accept` passes."""
    for path in reversed(read_history(root)):
        if is_truncated(path):
            rank_zero_only(LOG.warning)("skipping the truncated checkpoint %r", path)
        elif accept(path):
            return path
    return None


def read_history(root: str) -> list[str]:
    """Return the listed checkpoints that exist. `ModelCheckpoint` removes old ones."""
    path = os.path.join(root, HISTORY)
    lines = get_filesystem(root).read_text(path).splitlines() if exists(path) else []
    paths = [line if "://" in line else os.path.join(root, line) for line in lines]
    return [path for path in paths if exists(path)]


def exists(path: str) -> bool:
    """Raise I/O errors, which the `exists` of fsspec takes for a missing file."""
    if "://" not in path:
        revalidate(path)  # after a restart, NFS may remember that the last attempt missed it
    try:
        get_filesystem(path).info(path)
    except FileNotFoundError:
        return False
    return True


def is_truncated(path: str) -> bool:
    """Return whether a file begins like the zip archive of `torch.save`, but lacks its end.

    Lightning overwrites `last.ckpt` with a copy from the temporary directory, which a kill cuts.
    """
    filesystem = get_filesystem(path)
    if filesystem.info(path)["type"] == "directory":  # of another CheckpointIO
        return False
    with filesystem.open(path, "rb") as file:
        is_zip = b"PK\3\4".startswith(file.read(4))
        file.seek(max(file.size - 22, 0))  # the end record has 22 bytes
        return is_zip and file.read(4) != b"PK\5\6"


def listed_name(root: str, path: str) -> str:
    """Paths below `root` are listed as relative ones, so that the run can be moved."""
    root, path = (each if "://" in each else os.path.abspath(each) for each in (root, path))
    return path.removeprefix(os.path.join(root, ""))


def append_history(root: str, saved: str) -> None:
    """List `saved` last."""
    name = listed_name(root, saved)
    others = (listed_name(root, path) for path in read_history(root))
    names = [*(other for other in others if other != name), name]
    replace_text(root, HISTORY, "".join(f"{each}\n" for each in names))


def replace_text(root: str, name: str, text: str) -> None:
    filesystem = get_filesystem(root)
    path = os.path.join(root, name)
    filesystem.makedirs(root, exist_ok=True)
    temporary = os.path.join(root, fence.temporary_name(name))
    filesystem.write_text(temporary, text)
    fence.check(f"write {path}")
    filesystem.mv(temporary, path)
