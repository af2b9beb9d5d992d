"""Compare the bytes of a checkpoint with its checksums. Opening it comes first: see `opening`."""

from array import array

from mpitrain.checkpoint.format.bulk import sums, sums_of_file
from mpitrain.checkpoint.format.layout import Entry, Span, block_of, spans
from mpitrain.checkpoint.reading.crew import share
from mpitrain.checkpoint.reading.opening import open_index
from mpitrain.checkpoint.reading.read_errors import reading
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.storage import files
from mpitrain.errors import Damaged

PIECE = 1 << 24  # bytes that one thread compares at a time


def verify_file(path, lister=None):
    """Read the whole checkpoint past the cache; return its Index. Local.

    Raises Damaged, Unreadable or Mismatch.
    """
    files.drop_cache(path)  # for the metadata, and for file systems without O_DIRECT
    index = open_index(path, lister)
    verify_blocks(index, direct=True)
    return index


def read_back(path):
    """Verify a checkpoint that this job has written: listing it needs no separate process."""
    from mpitrain.checkpoint.format import hdf5

    verify_file(path, lambda head, _: hdf5.index(head))


def verify_blocks(index, rank=0, size=1, threads=1, direct=False):
    """Compare this rank's share of the blocks with their checksums; raises Damaged.

    Together `size` ranks read every block once. direct: read with O_DIRECT, in one thread.
    """
    datasets = list(index.datasets.values())
    step = max(1, PIECE // index.block) * index.block
    with reading(index.name), Reader(index) as reader:
        table = array("I", bytes(reader.checksums()))
        share(((datasets[number], start, min(start + step, hi))
               for number, lo, hi in _share(datasets, rank, size, index.block)
               for start in range(lo, hi, step)),
              lambda part: _compare(reader, table, *part, direct), 1 if direct else threads)


def _compare(reader, table, stored, lo, hi, direct):
    """Raise Damaged at the first of the blocks lo..hi of a row that is not as its checksum says."""
    block = reader.index.block
    found = array("I", _sums(reader, stored, lo, hi, block, direct))
    first = block_of(stored.first_block, stored.row_nbytes, lo, block)
    wanted = table[first:first + len(found)]
    for number, (one, other) in enumerate(zip(found, wanted, strict=True)
                                          if found != wanted else ()):
        if one != other:
            start = lo + number * block
            raise Damaged(f"{reader.index.name}: bytes {start} to {min(start + block, hi)} of "
                          f"{stored.path} do not match their checksum")


def _sums(reader, stored, lo, hi, block, direct):
    """Return the checksums of the blocks lo..hi, wherever they lie."""
    found, at = [], lo
    while at < hi:
        descriptor, offset, end = reader.place(stored, at)
        stop = hi if end >= hi else end - (end - at) % block
        if stop > at and direct and (data := reader.read_direct(descriptor, offset, stop - at)):
            found += sums(data, block)
        elif stop > at:
            found += sums_of_file(descriptor, offset, stop - at, block)
        else:  # a block in two files
            stop = min(at + block, hi)
            buffer = bytearray(stop - at)
            reader.read(stored, buffer, at)
            found += sums(buffer, block)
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
