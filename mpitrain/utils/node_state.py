"""State that the ranks of one node share through a private directory in its memory."""

import contextlib
import errno
import json
import os
import tempfile
import time
import zlib
from typing import Any

from mpitrain.utils import filesystem


def token_of(run_dir: str) -> str:
    """Return the token of the run in `run_dir`: whoever knows the directory finds the pages."""
    return f"{zlib.crc32(os.path.realpath(run_dir).encode()):08x}"


def page_directory(token: str) -> str:
    """Return the directory of the run `token` on this node."""
    root = "/dev/shm" if os.path.isdir("/dev/shm") else tempfile.gettempdir()
    return os.path.join(root, f"mpitrain-{os.getuid()}-{token}")


def make_private(directory: str) -> None:
    """Create `directory` unless it exists. Raises PermissionError if others can write to it."""
    with contextlib.suppress(FileExistsError):
        os.makedirs(directory, mode=0o700)
    if not filesystem.is_private_directory(directory):
        raise PermissionError(errno.EPERM, "not a private directory of this user", directory)


class Lease:
    """Elects one rank of a node for a task, and passes its result on to the others.

    The file names the holder, and expires `seconds` after its last renewal. A lock would stay with
    a rank that is stopped. Two ranks that take it at once both do the task until their next `read`,
    and where the file cannot be written, all do.
    """

    def __init__(self, path: str, rank: int, seconds: float) -> None:
        self._path, self._rank, self._seconds = path, rank, seconds
        self._directory = os.path.dirname(path)

    def read(self) -> tuple[int | None, Any]:
        """Return the holder, None if there is none, and the latest result."""
        with contextlib.suppress(OSError, ValueError):
            if filesystem.is_private_directory(self._directory):
                holder, renewed, result = json.loads(filesystem.read_file(self._path))
                return holder if time.monotonic() - renewed < self._seconds else None, result
        return None, None

    def renew(self, result: Any) -> None:
        """Take or keep the lease, and store `result`, a JSON value."""
        with contextlib.suppress(OSError):
            make_private(self._directory)
            content = [self._rank, time.monotonic(), result]
            filesystem.replace_file(self._path, json.dumps(content).encode())

    def release(self) -> None:
        """Remove the file, unless another rank holds the lease."""
        if self.read()[0] in (None, self._rank):
            with contextlib.suppress(OSError):
                os.unlink(self._path)
