"""Compare the bytes of a checkpoint with its checksums. Opening it comes first: see `opening`."""

from array import array

from mpitrain.checkpoint.format.bulk import NO_PROBE, NanProbe, sums, sums_of_file
from mpitrain.checkpoint.format.layout import Entry, Span, block_of, spans
from mpitrain.checkpoint.reading.crew import share
from mpitrain.checkpoint.reading.nans import refuse_diverged
from mpitrain.checkpoint.reading.opening import open_index
from mpitrain.checkpoint.reading.read_errors import reading
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.storage import files
from mpitrain.errors import Damaged

PIECE = 1 << 24  # bytes that one thread compares at a time


def verify_file(path):
    """Read the whole checkpoint past the cache; return its Index. Local.

    Raises Damaged, Diverged, Unreadable or Mismatch.
    """
    index, nan = read_whole(path)
    refuse_diverged(index, nan)
    return index


def read_whole(path, lister=None, finds_nan=True):
    """Compare every byte, past the cache; return the Index and the paths with NaN."""
    files.drop_cache(path)  # for the metadata, and for file systems without O_DIRECT
    index = open_index(path, lister)
    return index, verify_blocks(index, direct=True, finds_nan=finds_nan)


def read_back(path):
    """Verify a checkpoint that this job has written: listing it needs no separate process."""
    from mpitrain.checkpoint.format import hdf5

    read_whole(path, lambda head, _: hdf5.index(head), finds_nan=False)


def verify_blocks(index, rank=0, size=1, threads=1, direct=False, finds_nan=True):
    """Compare this rank's share of the blocks with their checksums; raises Damaged.

    Returns the paths of the datasets in which it has seen NaN. Together `size` ranks read every
    block once. direct: read with O_DIRECT, in one thread.
    """
    datasets = list(index.datasets.values())
    probes = [NanProbe(stored.dtype) if finds_nan else NO_PROBE for stored in datasets]
    step = max(1, PIECE // index.block) * index.block
    with reading(index.name), Reader(index) as reader:
        table = array("I", bytes(reader.checksums()))
        share(((datasets[number], start, min(start + step, hi), probes[number])
               for number, lo, hi in _share(datasets, rank, size, index.block)
               for start in range(lo, hi, step)),
              lambda part: _compare(reader, table, *part, direct), 1 if direct else threads)
    return [stored.path for stored, probe in zip(datasets, probes, strict=True) if probe.found]


def _compare(reader, table, stored, lo, hi, probe, direct):
    """Raise Damaged at the first of the blocks lo..hi of a row that is not as its checksum says."""
    block = reader.index.block
    found = array("I", _sums(reader, stored, lo, hi, block, probe, direct))
    first = block_of(stored.first_block, stored.row_nbytes, lo, block)
    wanted = table[first:first + len(found)]
    for number, (one, other) in enumerate(zip(found, wanted, strict=True)
                                          if found != wanted else ()):
        if one != other:
            start = lo + number * block
            raise Damaged(f"{reader.index.name}: bytes {start} to {min(start + block, hi)} of "
                          f"{stored.path} do not match their checksum")


def _sums(reader, stored, lo, hi, block, probe, direct):
    """Return the checksums of the blocks lo..hi, wherever they lie."""
    found, at = [], lo
    while at < hi:
        descriptor, offset, end = reader.place(stored, at)
        stop = hi if end >= hi else end - (end - at) % block
        if stop > at and direct and (data := reader.read_direct(descriptor, offset, stop - at)):
            found += sums(data, block, probe=probe)
        elif stop > at:
            found += sums_of_file(descriptor, offset, stop - at, block, probe)
        else:  # a block in two files
            stop = min(at + block, hi)
            buffer = bytearray(stop - at)
            reader.read(stored, buffer, at)
            found += sums(buffer, block, probe=probe)
        at = stop
    return found


def _share(datasets, rank, size, block):
    """Return the Spans of the datasets that `rank` verifies; rank 0 takes what is kept in rows."""
    if size == 1:  # as in the read-back of a save
        return [Span(number, lo, lo + stored.row_nbytes) for number, stored in enumerate(datasets)
                for lo in range(0, stored.nbytes, stored.row_nbytes or 1)]
    whole = [stored.nbytes == stored.row_nbytes for stored in datasets]
    mine = spans([Entry(stored.path, stored.dtype, (stored.nbytes if one else 0,), 1)
                  for stored, one in zip(datasets, whole, strict=True)], size, block)[rank]
    if rank == 0:
        mine += [Span(number, lo, lo + stored.row_nbytes)
                 for number, stored in enumerate(datasets) if not whole[number]
                 for lo in range(0, stored.nbytes, stored.row_nbytes)]
    return mine
