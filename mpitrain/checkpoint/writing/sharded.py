"""mode="sharded": a directory with a file of each rank, and an index. See `layout`.

For file systems on which many writers of one file wait for each other. The acts are those of
`shared`.
"""

import os

from mpitrain.checkpoint.storage import files
from mpitrain.checkpoint.writing import job


def prepare(task):
    """Make the directory; there is nothing to tell the others."""
    os.mkdir(task.path)
    return None, None


def write(task, _, data_at, _comm=None):
    """Write and fsync this rank's file; return its checksums, and where its pieces are."""
    from mpitrain.checkpoint.format import hdf5

    path = os.path.join(task.path, shard_name(task.rank))
    spans = task.spans()
    offsets = hdf5.create(path, [_piece(task.entries[span.entry], span) for span in spans])[
        "offsets"]
    files.reserve(path)
    return {**job.write_spans(path, task, offsets, data_at), "offsets": offsets}


def commit(task, _, reports, check=None):
    """Write the index, and give the directory its name."""
    from mpitrain.checkpoint.format import hdf5

    rows, blocks = job.tensor_rows(task)
    pieces = sorted((*span, rank, offset) for rank, own in enumerate(task.every())
                    for span, offset in zip(own, reports[rank]["offsets"], strict=True))
    path = os.path.join(task.path, "index.h5")
    made = hdf5.create(path, (), job.attributes(task, task.size), (rows, pieces, blocks))
    job.write_integrity(path, made, job.joined_sums(task, reports))
    files.sync_directory(task.path)
    job.publish(task, check, reports)


def shard_name(rank):
    """Return the name of a rank's file."""
    return f"shard-{rank:04d}.h5"


def _piece(entry, span):
    """Return the dataset that holds a Span: the whole one, or a run of its elements."""
    if (span.lo, span.hi) == (0, entry.nbytes):
        return entry
    lo, hi = span.lo // entry.itemsize, span.hi // entry.itemsize
    return entry._replace(path=f"{entry.path}[{lo}:{hi}]", shape=(hi - lo,))
