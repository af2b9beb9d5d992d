"""mode="collective": all ranks write one file through parallel HDF5, with MPI-IO. See `layout`.

For parallel file systems whose MPI-IO knows better than we do which process should write which
stripe. The file is that of mode="shared", byte for byte. It needs an h5py that was built with MPI,
against the MPI that runs, and MPI_THREAD_MULTIPLE, since HDF5 calls MPI by itself. A rank that dies
in mid-save leaves the others waiting in MPI-IO until the launcher ends them. The acts are those of
`shared`.
"""

import os
from collections import Counter

import numpy

from mpitrain.checkpoint.format import bulk
from mpitrain.checkpoint.storage import files
from mpitrain.checkpoint.writing import job, shared
from mpitrain.errors import UsageError

prepare, commit = shared.prepare, shared.commit


def refuse(comm):
    """Raise UsageError unless it can be done here. Local."""
    import h5py

    if not h5py.get_config().mpi:
        raise UsageError("mode='collective' needs an h5py that was built with MPI, and this one "
                         "was not; mode='shared' needs none")
    from mpi4py import MPI

    from mpitrain.comm.communicator import Communicator

    if not isinstance(comm, Communicator) or MPI.Query_thread() < MPI.THREAD_MULTIPLE:
        raise UsageError("mode='collective' needs mpitrain.init and MPI_THREAD_MULTIPLE: HDF5 "
                         "calls MPI by itself")


def write(task, _, data_at, comm):
    """Write this rank's Spans, dataset by dataset, and fsync; return checksums. Collective."""
    import h5py

    with h5py.File(task.path, "r+", driver="mpio", comm=comm.mpi) as file:
        together = h5py.h5p.create(h5py.h5p.DATASET_XFER)
        together.set_dxpl_mpio(h5py.h5fd.MPIO_COLLECTIVE)
        report = write_spans(file, task, data_at, together)
    descriptor = os.open(task.path, os.O_WRONLY)
    try:
        files.sync(descriptor)
    finally:
        os.close(descriptor)
    return report


def write_spans(file, task, data_at, transfer=None):
    """Write this rank's Spans into an open file; return what `job.write_spans` does.

    Every rank takes part in every dataset but those that rank 0 alone knows of. transfer: the HDF5
    property list of the writes that all take part in.
    """
    mine, by_span, probes = {}, {}, job.Probes(task.entries, task.trained)
    for which, span in enumerate(task.spans()):
        mine.setdefault(span.entry, []).append((which, span))
    held = [Counter(span.entry for span in own) for own in task.every()]
    for number, entry in enumerate(task.entries):
        own = mine.get(number, [])
        for turn in range(max(count[number] for count in held)):
            which, span = own[turn] if turn < len(own) else (None, None)
            data = data_at(which) if span else memoryview(b"")
            by_span[which] = bulk.sums(data, task.block, probe=probes[number])
            _write(file[entry.path], entry, span, data, transfer if entry.held != "root" else None)
    sums = [crc for which in range(len(task.spans())) for crc in by_span[which]]
    return {"sums": sums, "nan": probes.found()}


def _write(dataset, entry, span, data, transfer):
    """Write the bytes of a Span of a dataset, of none if it is None."""
    import h5py

    where, kind = dataset.id.get_space(), dataset.id.get_type()
    count = (span.hi - span.lo) // entry.itemsize if span and entry.shape else 0
    if entry.shape:
        where.select_none()
        for start, extent in pieces(entry.shape, span.lo // entry.itemsize,
                                    span.hi // entry.itemsize) if span else ():
            where.select_hyperslab(start, extent, op=h5py.h5s.SELECT_OR)
        memory = h5py.h5s.create_simple((max(1, count),))
        if not count:
            memory.select_none()
    else:
        memory = h5py.h5s.create(h5py.h5s.SCALAR)
        if span is None:
            where.select_none()
            memory.select_none()
    source = numpy.frombuffer(data, numpy.uint8) if len(data) else numpy.zeros(1, numpy.uint8)
    dataset.id.write(memory, where, source, kind, dxpl=transfer)


def pieces(shape, lo, hi):
    """Yield (start, extent) of the boxes that hold elements lo..hi of an array, in their order."""
    if lo >= hi:
        return
    if len(shape) == 1:
        yield (lo,), (hi - lo,)
        return
    row = numpy.prod(shape[1:], dtype=int).item()
    first, last = -(-lo // row), hi // row  # whole rows
    if first > last:                        # all within one row
        yield from _within(shape, lo // row, lo % row, lo % row + hi - lo)
        return
    if lo % row:
        yield from _within(shape, lo // row, lo % row, row)
    if first < last:
        yield (first,) + (0,) * len(shape[1:]), (last - first, *shape[1:])
    if hi % row:
        yield from _within(shape, last, 0, hi % row)


def _within(shape, index, lo, hi):
    for start, extent in pieces(shape[1:], lo, hi):
        yield (index, *start), (1, *extent)
