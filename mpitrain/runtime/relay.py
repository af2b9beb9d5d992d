"""Keeps the small files of a run directory in memory while its disk is full.

A rank also prints such a file to stderr, as one line that the launcher takes in. So the launcher
still learns how each rank has ended, and its exit code is true.
"""

import contextlib
import errno
import json
import os
from pathlib import Path

from mpitrain.utils import filesystem

MARK = b"mpitrain: the run directory is full, not written: "
is_rank = False  # set by `mpitrain.start`
_unwritten: dict[str, dict[str, bytes]] = {}  # by directory and name


def unwritten(run_dir: str | Path) -> dict[str, bytes]:
    """Return the files that are newer than those in `run_dir`, by name."""
    return _unwritten.setdefault(os.path.abspath(run_dir), {})


def write(
    run_dir: str | Path, name: str, data: bytes, durable: bool = False, brief: bytes = b""
) -> bool:
    """Replace a file, and return whether it is on disk. `brief` is relayed instead of `data`.

    srun and mpiexec may split a line of more than 1024 bytes.
    """
    try:
        filesystem.replace_file(Path(run_dir, name), data, durable)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            unwritten(run_dir)[name] = data
            line = json.dumps([name, (brief or data).decode(errors="replace")]).encode()
            if is_rank:
                with contextlib.suppress(OSError):
                    os.write(2, MARK + line + b"\n")
        return False
    unwritten(run_dir).pop(name, None)
    return True


def receive(run_dir: str | Path, line: bytes) -> bytes | None:
    """Take in the file that a rank's `line` relays; return the rest of the line, or None."""
    rest, mark, text = line.partition(MARK)
    if mark:
        with contextlib.suppress(ValueError, TypeError, AttributeError):
            name, data = json.loads(text)
            unwritten(run_dir)[str(name)] = data.encode()
            return rest or None
    return line
