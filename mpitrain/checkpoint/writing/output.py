"""One rank's bytes on their way into a file: summed, copied once, written the faster way.

A file system on a disk of this machine lets many processes write one file at once only if they
write directly from memory to the disk (O_DIRECT), in whole pages at whole pages, into room that was
reserved; writers of one file through the page cache wait for each other. So the large datasets,
which `hdf5` aligns, go that way: a piece is copied into aligned memory, and summed by the way,
while another thread's piece is being written. What is small or ragged, and everything where the
file system is not on a disk (memory, network: there the page cache does it better), goes through
the page cache.

On some disks the page cache is the faster way all the same. So of many bytes some are written in
each way, timed, and the rest goes as was faster here and now.
"""

import errno
import mmap
import os
import time
from itertools import islice

from mpitrain.checkpoint.format import bulk
from mpitrain.checkpoint.format.layout import ALIGNMENT
from mpitrain.checkpoint.reading.crew import share
from mpitrain.checkpoint.storage import files

PIECE = 1 << 23   # bytes written at a time
BEHIND = 1 << 24  # bytes that may be in the page cache before the device is to begin with them
TRIED = 4         # pieces written in each way, to time it
MANY = 1 << 28    # bytes that are worth it
GAIN = 1.1        # how much faster the page cache must be, which costs a copy and memory


def write_runs(path, runs, nbytes, block, threads=2):
    """Write runs of bytes into the file at `path` and fsync it; return the CRC32 of their blocks.

    runs: iterable of (offset, buffer, NanProbe), drawn one at a time. nbytes: of all of them.
    threads: how many draw and write them, where that is past the page cache.
    """
    with Output(path, block, threads) as output:
        return output.write(runs, nbytes)


class Output:
    """An open file; a context manager."""

    def __init__(self, path, block, threads=2):
        self.block, self._threads = block, threads
        self._plain = os.open(path, os.O_WRONLY)
        self._direct = files.open_direct(path)
        self._found = []                  # the checksums of each piece of each run
        self._rooms = []                  # aligned memory that no thread uses just now
        self._begun, self._end = None, 0  # in the page cache, and the device was not told to begin
        self._cached = self._direct is None  # whether large pieces go through the page cache

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for descriptor in (self._plain, self._direct):
            if descriptor is not None:
                os.close(descriptor)

    def write(self, runs, nbytes):
        """Do what `write_runs` does."""
        pieces = self._pieces(runs)
        if self._direct is not None and nbytes >= MANY:
            past, self._cached = self._timed(pieces), True
            self._cached = self._timed(pieces) * GAIN < past
        share(pieces, self._write_piece, 1 if self._cached or nbytes <= PIECE else self._threads)
        files.sync(self._plain)
        return [crc for run in self._found for piece in run for crc in piece]

    def _timed(self, pieces):
        """Write some pieces, to the device; return the seconds that it took."""
        begun = time.monotonic()
        share(islice(pieces, TRIED), self._write_piece, 1 if self._cached else self._threads)
        files.sync(self._plain)
        return time.monotonic() - begun

    def _pieces(self, runs):
        """Yield (list for checksums, number in it, offset, whole blocks or a rest, NanProbe)."""
        size = max(self.block, PIECE // self.block * self.block)
        for offset, data, probe in runs:
            found = [None] * -(-len(data) // size)
            self._found.append(found)
            for number, at in enumerate(range(0, len(data), size)):
                yield found, number, offset + at, data[at:at + size], probe

    def _write_piece(self, piece):
        found, number, offset, data, probe = piece
        if self._cached or offset % ALIGNMENT or len(data) < ALIGNMENT:
            found[number] = bulk.sums(data, self.block, probe=probe)
            self._through_cache(data, offset)
        else:
            try:
                room = self._rooms.pop()
            except IndexError:  # the others are in use
                room = memoryview(mmap.mmap(-1, max(self.block, PIECE)))
            found[number] = self._past_cache(data, offset, room, probe)
            self._rooms.append(room)

    def _past_cache(self, data, offset, room, probe):
        """Write whole pages directly, the rest as usual; return the checksums."""
        aligned = not data.readonly and bulk.address(data) % ALIGNMENT == 0
        found = bulk.sums(data, self.block, None if aligned else room, probe)
        whole = len(data) - len(data) % ALIGNMENT
        try:
            files.write_at(self._direct, (data if aligned else room)[:whole], offset)
        except OSError as error:
            if error.errno != errno.EINVAL:  # this file system cannot, or a write ended in mid-page
                raise
            whole = 0
        self._through_cache(data[whole:], offset + whole)
        return found

    def _through_cache(self, data, offset):
        """Write as usual; tell the device to begin when enough lies in the cache."""
        for at in range(0, len(data), self.block):
            files.write_at(self._plain, data[at:at + self.block], offset + at)
            if self._cached:
                self._begun = offset + at if self._begun is None else self._begun
                self._end = offset + min(at + self.block, len(data))
                if self._end - self._begun >= BEHIND:
                    files.start_writing(self._plain, self._begun, self._end)
                    self._begun = None
