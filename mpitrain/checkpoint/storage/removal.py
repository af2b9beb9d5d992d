"""Removing what has lost its name already, in a thread: nobody needs to wait for that.

A file system frees the blocks of a file, and what memory holds of it, before it returns: 0.15 s for
1 GiB on ext4. If the process ends first, what is left is under a temporary name, and swept.
"""

import threading

from mpitrain.checkpoint.agree import described
from mpitrain.checkpoint.storage import files
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.utils import cpu_share


class Removal:
    """Removes files and directories while the caller goes on."""

    def __init__(self):
        self._threads = []

    def __call__(self, path):
        """Remove `path`, soon."""
        self.run(lambda: _removed(path))

    def run(self, work):
        """Call work() in a thread that `wait` joins."""
        thread = threading.Thread(target=cpu_share.all_cores()(work))
        try:
            thread.start()
        except RuntimeError:  # no more threads may be made
            work()
        else:
            self._threads.append(thread)

    def wait(self):
        """Return when all is gone."""
        while self._threads:
            self._threads.pop().join()


def _removed(path):
    try:
        files.remove(path)
    except OSError as error:
        LOG.warning("a pruned checkpoint is left at %s: %s", path, described(error))
