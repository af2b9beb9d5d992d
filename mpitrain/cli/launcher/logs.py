"""Each rank's output in a file of its own, RUN/logs/rank-0003.log, appended at every start.

The launcher writes them, for it sees every line; the ranks would open a thousand files at once.
"""

import os
import time

from mpitrain.utils import filesystem

MOST_OPEN = 256  # files: a process may have 1024
BLOCK = 1 << 16  # bytes that are read at once, from the end


class Logs:
    """The log files of one launch; `close` it at its end."""

    def __init__(self, run_dir, title):
        self.folder = os.path.join(run_dir, "logs")
        self.title = f"--- {time.strftime('%Y-%m-%dT%H:%M:%S')} {title}\n"
        self.files, self.begun = {}, set()
        self.works = True  # until the disk refuses: that ends no job

    def line(self, rank, text):
        """Append one line of a rank."""
        if not self.works:
            return
        try:
            file = self.files.get(rank) or self._open(rank)
            file.write(text + "\n")
        except OSError:
            self.works = False

    def _open(self, rank):
        if len(self.files) >= MOST_OPEN:
            self.close()
        filesystem.make_directory(self.folder)
        file = open(path(self.folder, rank), "a", buffering=1, encoding="utf-8",
                    opener=filesystem.open_regular)
        self.files[rank] = file
        if rank not in self.begun:
            self.begun.add(rank)
            file.write(self.title)
        return file

    def close(self):
        """Close the files; a later line opens its own again."""
        for file in self.files.values():
            try:
                file.close()
            except OSError:
                self.works = False
        self.files = {}


def path(folder, rank):
    """Return the path of a rank's log."""
    return os.path.join(folder, f"rank-{rank:04d}.log")


def last_lines(path, count):
    """Return the last `count` lines of a file, read from its end: a log may have gigabytes."""
    with open(path, "rb", opener=filesystem.open_regular) as file:
        place, data = file.seek(0, os.SEEK_END), b""
        while place > 0 and data.count(b"\n") <= count:
            length = min(BLOCK, place)
            place = file.seek(place - length)
            data = file.read(length) + data
    lines = data.decode(errors="replace").split("\n")
    lines = lines[:-1] if lines[-1] == "" else lines  # the last one may not be finished
    return lines[-count:] if count > 0 else []
