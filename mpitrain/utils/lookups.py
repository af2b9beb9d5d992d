"""Whether a file is there that another node may have made: NFS remembers for long that it was not.

A client that did not find a name takes it for missing until it learns that the directory has
changed, and it asks for that only after up to a minute (acdirmax), or when the directory is opened.
Whoever polls for a name refreshes the directory once a second. Source: Linux, fs/nfs/dir.c.
"""

import contextlib
import os
import time

EVERY = 1.0  # seconds between two questions to a file server


class Lookups:
    """Lets names of one directory be looked up anew. Local; one request a second at most."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._asked = -EVERY

    def refresh(self) -> None:
        """Forget which names were missing, if that was not done within the last second."""
        now = time.monotonic()
        if now - self._asked >= EVERY:
            self._asked = now
            with contextlib.suppress(OSError):  # gone: whoever looks for the name finds that out
                os.close(os.open(self._directory, os.O_RDONLY | getattr(os, "O_DIRECTORY", 0)))
