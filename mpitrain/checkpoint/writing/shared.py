"""mode="shared": one file, written by all ranks at their own offsets or by rank 0. See `layout`.

The three acts of a save, as in `sharded`: `prepare` on rank 0, `write` on every rank, `commit` on
rank 0 when all have written. They communicate through what they return.
"""

from mpitrain.checkpoint.storage import files
from mpitrain.checkpoint.writing import job


def prepare(task):
    """Create the file with all datasets; return (for every rank: offsets, for commit: the rest)."""
    from mpitrain.checkpoint.format import hdf5

    rows, blocks = job.tensor_rows(task)
    made = hdf5.create(task.path, task.entries, job.attributes(task, 0), (rows, (), blocks))
    files.reserve(task.path)
    return made["offsets"], made


def write(task, offsets, data_at, _comm=None):
    """Write and fsync this rank's blocks; return their checksums."""
    if task.rank not in task.writers:
        return {"sums": [], "nan": []}
    places = [offsets[number] + lo for number, lo, _ in task.spans()]
    return job.write_spans(task.path, task, places, data_at)


def commit(task, made, reports, check=None):
    """Write the checksums, and give the file its name."""
    job.write_integrity(task.path, made, job.joined_sums(task, reports))
    job.publish(task, check, reports)
