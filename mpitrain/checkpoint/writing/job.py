"""A save as it is handed to whoever writes it: this process, or a writer process of its own.

Standard library only: a writer process imports neither torch nor, unless it makes a file, h5py.
"""

import os
import zlib
from array import array
from functools import lru_cache
from typing import NamedTuple

from mpitrain.checkpoint.format import bulk, divergence
from mpitrain.checkpoint.format.layout import (
    ALIGN_FROM,
    ALIGNMENT,
    MARKERS,
    Entry,
    block_of,
    first_blocks,
    spans,
    step_of,
)
from mpitrain.checkpoint.storage import aside, fence, files
from mpitrain.checkpoint.writing.output import write_runs
from mpitrain.errors import Diverged

_spans = lru_cache(maxsize=1)(spans)  # a save asks several times


class Job(NamedTuple):
    """One rank's part of one save."""

    directory: str
    temporary: str   # the name under which it is written
    name: str        # the name it gets
    mode: str
    step: int
    rank: int
    size: int
    block: int       # bytes of a block
    entries: tuple   # of Entry: what all hold or hold in rows; on rank 0 then what is its own
    single_writer: bool = False  # rank 0 writes all Spans, also the rows of the others
    threads: int = 2             # the most that may ask for the bytes of Spans
    trained: tuple = ()          # the paths below which NaN means divergence
    nan: tuple = ()              # the paths of such tensors with NaN that no entry shows as floats

    @property
    def path(self):
        """Where it is written."""
        return os.path.join(self.directory, self.temporary)

    @property
    def final(self):
        """Where it appears when all of it is there."""
        return os.path.join(self.directory, self.name)

    def spans(self):
        """Return the Spans of this rank."""
        return self.every()[self.rank]

    def every(self):
        """Return the Spans of every rank."""
        every = [list(own) for own in _spans(tuple(self.entries), self.size, self.block)]
        if self.single_writer:
            return [sorted(span for own in every for span in own), *([] for _ in every[1:])]
        return every

    @property
    def writers(self):
        """The ranks that open a file."""
        return range(1 if self.single_writer else self.size)

    def memory(self):
        """Return where each Span begins in memory that holds this rank's, and its bytes.

        What begins on a page in the file does so in memory: it can be written as it lies there.
        """
        starts, at = [], 0
        for _, lo, hi in self.spans():
            if hi - lo >= ALIGN_FROM:
                at = -(-at // ALIGNMENT) * ALIGNMENT
            starts.append(at)
            at += hi - lo
        return starts, at

    def plain(self):
        """Return it as JSON can hold it."""
        return list(self)

    @classmethod
    def of(cls, plain):
        """Return the Job that `plain` described."""
        job = cls(*plain)
        return job._replace(entries=tuple(Entry(path, dtype, tuple(shape), itemsize, held)
                                          for path, dtype, shape, itemsize, held in job.entries))


class Probes(dict):
    """A NanProbe by the number of each entry, which searches only if that is trained."""

    def __init__(self, entries, trained):
        self._entries, self._trained = entries, set(trained)

    def __missing__(self, number):
        path, dtype, *_ = self._entries[number]
        is_trained = divergence.is_trained(path, self._trained)
        return self.setdefault(number, bulk.NanProbe(dtype) if is_trained else bulk.NO_PROBE)

    def found(self):
        """Return the paths of the entries in which NaN was seen."""
        return [self._entries[number].path for number in sorted(self) if self[number].found]


def write_spans(path, job, offsets, data_at):
    """Write and fsync this rank's Spans; return the CRC32 of their blocks, and the paths with NaN.

    offsets[k]: where the first byte of Span k goes. data_at(k) returns a buffer with its bytes.
    """
    own, probes = job.spans(), Probes(job.entries, job.trained)
    runs = ((offsets[k], data_at(k), probes[own[k].entry]) for k in range(len(offsets)))
    sums = write_runs(path, runs, sum(span.hi - span.lo for span in own), job.block, job.threads)
    return {"sums": sums, "nan": probes.found()}


def joined_sums(job, reports):
    """Return /integrity/crc32 as bytes, from what write_spans returned on every rank."""
    firsts, blocks = first_blocks(job.entries, job.block)
    table = array("I", bytes(4 * blocks))
    for rank, own in enumerate(job.every()):
        done = 0
        for number, lo, hi in own:
            first = block_of(firsts[number], job.entries[number].row_nbytes, lo, job.block)
            count = -(-(hi - lo) // job.block)
            table[first:first + count] = array("I", reports[rank]["sums"][done:done + count])
            done += count
    return table.tobytes()


def write_integrity(path, made, sums):
    """Write checksums and seal into the file that hdf5.create made, last of all, and fsync it."""
    seal = zlib.crc32(sums, zlib.crc32(made["sealed"]))
    descriptor = os.open(path, os.O_WRONLY)
    try:
        files.write_at(descriptor, sums, made["sums_at"])
        files.write_at(descriptor, seal.to_bytes(4, "little"), made["seal_at"])
        files.sync(descriptor)
        if os.fstat(descriptor).st_size < made["bytes"]:
            raise OSError(None, "the file is shorter than its layout requires", path)
    finally:
        os.close(descriptor)


def publish(job, check=None, reports=()):
    """Give a complete checkpoint its name, unless check(its temporary path) raises.

    reports: from `write_spans` on every rank. Raises Diverged if one has seen NaN.
    """
    if paths := [*(path for report in reports for path in report["nan"]), *job.nan]:
        raise Diverged(f"step {job.step} is not saved: training has diverged, with "
                       f"{divergence.describe(paths)}. That state is in {_keep_diverged(job)}. "
                       "Older checkpoints are untouched; remove the cause, and start again")
    if check is not None:
        check(job.path)
    fence.check(f"save {job.name}")
    files.rename(job.path, job.final)
    files.sync_directory(job.directory)


def _keep_diverged(job):
    """Make the checkpoint the only one in the folder for debugging; return its path there."""
    fence.check(f"save {job.name}")
    folder = os.path.join(job.directory, aside.DIVERGED)
    os.makedirs(folder, exist_ok=True)
    path = os.path.join(folder, job.name)
    files.rename(job.path, path)
    for name in os.listdir(folder):
        if step_of(name) not in (None, job.step):
            files.clean_up(os.path.join(folder, name))
    return path


def tensor_rows(job):
    """Return the rows of /integrity/tensors."""
    firsts, blocks = first_blocks(job.entries, job.block)
    rows = [(entry.path, entry.dtype, ",".join(map(str, entry.shape)), entry.nbytes,
             entry.row_nbytes, first) for entry, first in zip(job.entries, firsts, strict=True)]
    return rows, blocks


def attributes(job, shards):
    """Return the step's own attributes of the root group."""
    paths = {entry.path for entry in job.entries}
    versions = {"format_version": 2}
    for marker, (version, _) in MARKERS.items():
        if f"/documents/{marker}" in paths:
            versions = {"format_version": version, "min_reader": version}
    return {**versions, "step": job.step, "world_size": job.size, "block_bytes": job.block,
            "shards": shards}
