"""Finds data that is not there, which HDF5 would read as zeros without an error.

Data that is certainly missing raises UsageError. Where a sound file can look the same, the checks
yield a `Gap`, which a program can allow. `ChunkGuard` finds unwritten chunks when they are read.
"""

from __future__ import annotations

import fcntl
import functools
import itertools
import math
import os
import resource
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import h5py

from mpitrain.errors import UsageError
from mpitrain.utils.refusals import refuse

MAX_COUNTED_CHUNKS = 1024  # counting reads the whole chunk index
BEING_WRITTEN = "another program or library is writing it; wait until it has closed the file"
SPARSE = "finish writing it, or create it with a `fillvalue` if it is meant to be sparse"


class Gap(NamedTuple):
    """A reason why a file may give wrong values."""

    case: str  # of `mpitrain.allow`; '' if it deserves only a warning
    text: str


def is_locked(path: str) -> bool:
    """Return whether a file has a writer's lock; False on a file system without locks."""
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            fcntl.flock(file, fcntl.LOCK_UN)  # another thread may have forked meanwhile
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def check_closed(file: h5py.File) -> Iterator[Gap]:
    """Check the flag that a writer keeps set in the superblock, and only then the lock."""
    if file.mode != "r":
        yield Gap("", f"this program has {file.filename!r} open for writing; close it first")
    elif file.driver == "sec2":  # the default; other drivers have no file descriptor
        superblock = os.pread(file.id.get_vfd_handle(), 24, file.userblock_size)
        version = superblock[8]
        if superblock[20 if version < 2 else 11] != 1:  # old libraries leave 3 in closed files
            return
        if is_locked(file.filename):
            raise UsageError(f"cannot open {file.filename!r}: {BEING_WRITTEN}")
        yield Gap(
            "unwritten_chunks",
            f"{file.filename!r} is still being written, or its writer did not close it, so rows "
            "may read as zeros; if it is complete, run `h5py.File(path, 'r+').close()` once",
        )


def check_stored(dataset: h5py.Dataset, is_source: bool) -> Iterator[Gap]:
    """Check the storage of a dataset that is not virtual, as far as `ChunkGuard` does not.

    is_source: Whether it is read through a virtual dataset.
    """
    if dataset.external:
        _check_raw_files(dataset)
    elif is_source and not _is_allocated(dataset):
        yield from _unwritten(dataset)


class ChunkGuard:
    """Refuses the rows of a dataset that lie in a chunk which was never written.

    A *band* is all chunks that hold the same rows. Each is checked when it is first read. An
    unwritten chunk reads as zeros, so the file's index is searched only for a chunk whose part
    of a row is zero.

    With `has_steps`, a row is one time step of one trajectory, so it has two indices.
    """

    def __init__(self, dataset: h5py.Dataset, has_steps: bool) -> None:
        indexed_axes = 2 if has_steps else 1
        self._dataset = dataset
        self._chunks: tuple[int, ...] = dataset.chunks or ()
        self._row_chunks = self._chunks[indexed_axes:]
        self._corners = tuple(slice(None, None, size) for size in self._row_chunks)
        starts = _chunk_starts(dataset)
        self._row_starts = starts[indexed_axes:]
        self._is_numeric = dataset.dtype.kind in "biufc"
        self._has_whole_rows = all(len(axis) == 1 for axis in self._row_starts)
        self._has_filters = _has_filters(dataset)
        self._band_counts = [len(axis) for axis in starts[:indexed_axes]]
        self._is_sound = bytearray(math.prod(self._band_counts))  # by band

    @classmethod
    def of(cls, dataset: h5py.Dataset, has_steps: bool) -> ChunkGuard | None:
        """Return a guard, or None if the dataset is complete or is meant to be sparse."""
        if dataset.is_virtual or dataset.external or not dataset.size:
            return None
        if _is_countable(dataset) and _is_allocated(dataset) or has_fill_value(dataset):
            return None
        return cls(dataset, has_steps)

    def check(self, values: Any, start: int) -> None:
        """Check the `values` that were read from row `start` on."""
        if not self._chunks:
            return self._refuse_whole_array()
        height = self._chunks[0]
        for band in range(start // height, (start + len(values) - 1) // height + 1):
            if not self._is_sound[band]:
                self._check_band((band * height,), values[max(band * height - start, 0), ...])
                self._is_sound[band] = True

    def check_steps(self, values: Any, trajectory: int, steps: range) -> None:
        """Check the `values` that were read from the `steps` of a trajectory."""
        if not self._chunks:
            return self._refuse_whole_array()
        height, width = self._chunks[:2]
        for place, step in enumerate(steps[: len(values)]):  # netCDF's padding is not stored
            band = trajectory // height * self._band_counts[1] + step // width
            if not self._is_sound[band]:
                first_row = trajectory - trajectory % height, step - step % width
                self._check_band(first_row, values[place, ...])
                self._is_sound[band] = True

    def _refuse_whole_array(self) -> None:
        text = f"{locate(self._dataset)} was never written, and reads as zeros; {SPARSE}"
        refuse("unwritten_chunks", text)

    @functools.cached_property
    def _has_index(self) -> bool:
        return _has_first_chunk(self._dataset) or self._dataset.id.get_storage_size() > 0

    def _check_band(self, first_row: tuple[int, ...], row: Any) -> None:
        """Check the band that begins at `first_row`, and holds `row`."""
        for offsets in self._find_zero_parts(row):
            corner = first_row + offsets
            if not (self._has_index and _has_chunk(self._dataset, corner, self._has_filters)):
                refuse(
                    "unwritten_chunks",
                    f"the chunk at {list(corner)} of {locate(self._dataset)} was never written, "
                    f"and reads as zeros; {SPARSE}",
                )

    def _find_zero_parts(self, row: Any) -> Iterable[tuple[int, ...]]:
        """Return where the chunks begin whose part of `row` may be all zeros."""
        if self._is_numeric and self._has_whole_rows:
            return [] if row.item(row.size // 2) or row.any() else [(0,) * row.ndim]
        if self._is_numeric and row[self._corners].all():
            return []
        starts = itertools.product(*self._row_starts)
        return [each for each in starts if not (self._is_numeric and self._part(row, each).any())]

    def _part(self, row: Any, starts: tuple[int, ...]) -> Any:
        pairs = zip(starts, self._row_chunks, strict=True)
        return row[tuple(slice(start, start + size) for start, size in pairs)]


def check_virtual(
    virtual: h5py.Dataset, open_source: Callable[[str, str], h5py.Dataset]
) -> Iterator[Gap]:
    """Check that the sources, opened with `open_source(path, key)`, fill a virtual dataset."""
    plist, path = virtual.id.get_create_plist(), virtual.file.filename
    names = [plist.get_virtual_filename(number) for number in range(plist.get_virtual_count())]
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if 0 < limit < 2 * (count := len(set(names))):
        raise UsageError(
            f"{locate(virtual)} has {count} source files, which HDF5 keeps open, and "
            f"`ulimit -n` is {limit}; give the source files as paths, or raise it to {2 * count}"
        )
    mapped = 0
    try:
        for number, name in enumerate(names):
            key = plist.get_virtual_dsetname(number)
            target = plist.get_virtual_vspace(number)
            if target.get_select_type() == h5py.h5s.SEL_NONE:
                continue
            is_pattern = "%b" in (name + key).replace("%%", "")
            for block in _blocks(target, virtual.shape) if is_pattern else [0]:
                source = open_source(_find_file(path, _expand(name, block)), _expand(key, block))
                mapped += _count_mapped(source, plist.get_virtual_srcspace(number), target)
    except UsageError as error:
        raise UsageError(f"a source of {locate(virtual)}: {error}") from None
    if mapped < virtual.size:
        yield from _unwritten(virtual)


def locate(dataset: h5py.Dataset) -> str:
    """Return the name and file of a dataset, for a message."""
    return f"{dataset.name!r} in {dataset.file.filename!r}"


def has_fill_value(dataset: h5py.Dataset) -> bool:
    """Return whether the writer chose what unwritten elements read as."""
    return dataset.id.get_create_plist().fill_value_defined() == h5py.h5d.FILL_VALUE_USER_DEFINED


def _unwritten(dataset: h5py.Dataset) -> Iterator[Gap]:
    if dataset.size and not has_fill_value(dataset):
        text = f"all or part of {locate(dataset)} was never written, and reads as zeros; {SPARSE}"
        yield Gap("unwritten_chunks", text)


def _chunk_starts(dataset: h5py.Dataset) -> list[range]:
    """Return where the chunks begin along each axis; no axis for a dataset without chunks."""
    pairs = zip(dataset.shape, dataset.chunks or (), strict=False)
    return [range(0, size, chunk) for size, chunk in pairs]


def _is_countable(dataset: h5py.Dataset) -> bool:
    return math.prod(map(len, _chunk_starts(dataset))) <= MAX_COUNTED_CHUNKS


def _is_allocated(dataset: h5py.Dataset) -> bool:
    """Return whether all chunks exist. Of very many, only the first and the last are checked."""
    if not (starts := _chunk_starts(dataset)):
        return dataset.id.get_storage_size() > 0
    if _is_countable(dataset):
        return dataset.id.get_num_chunks() >= math.prod(map(len, starts))
    last = tuple(axis[-1] for axis in starts)
    return _has_first_chunk(dataset) and _has_chunk(dataset, last, _has_filters(dataset))


def _has_filters(dataset: h5py.Dataset) -> bool:
    return dataset.id.get_create_plist().get_nfilters() > 0


def _has_first_chunk(dataset: h5py.Dataset) -> bool:
    """For a later chunk, this call would walk the whole index."""
    return dataset.id.get_chunk_info_by_coord((0,) * dataset.ndim).byte_offset is not None


def _has_chunk(dataset: h5py.Dataset, corner: tuple[int, ...], has_filters: bool) -> bool:
    """Return whether a chunk exists. In a dataset without any, HDF5 gives it a random size."""
    # An unwritten chunk without filters has a size once it is cached, and only reading it fails.
    out = bytearray(1) if has_filters else None
    try:
        dataset.id.read_direct_chunk(corner, out=out)
    except (OSError, RuntimeError, ValueError) as error:
        return isinstance(error, ValueError)  # the chunk exists, and `out` is too small
    return True


def _check_raw_files(dataset: h5py.Dataset) -> None:
    prefix = os.fsdecode(dataset.id.get_access_plist().get_efile_prefix())
    remaining = dataset.size * dataset.id.get_type().get_size()
    for name, offset, capacity in dataset.external:
        path, nbytes = os.path.join(os.getcwd(), prefix, name), min(capacity, remaining)
        if nbytes and not (os.path.exists(path) and os.path.getsize(path) >= offset + nbytes):
            raise UsageError(
                f"{locate(dataset)} needs {offset + nbytes} bytes of the external file {path!r}, "
                "which is missing or truncated; copy it there"
            )
        remaining -= nbytes


def _expand(name: str, block: int) -> str:
    """Return the name of a source, in which `%b` is the block's number and `%%` a percent sign."""
    return "%".join(part.replace("%b", str(block)) for part in name.split("%%"))


def _blocks(target: h5py.h5s.SpaceID, shape: tuple[int, ...]) -> range:
    """Return the numbers of the blocks of an unlimited selection that start within `shape`."""
    start, stride, count, _ = target.get_regular_hyperslab()
    axis = count.index(h5py.h5s.UNLIMITED)
    return range(-((start[axis] - shape[axis]) // stride[axis]))


def _find_file(virtual_path: str, name: str) -> str:
    """Return the path of a source file, searching in the same order as HDF5."""
    if name == ".":
        return virtual_path
    folder = os.path.dirname(virtual_path)
    if os.path.exists(usual := os.path.join(folder, name)):
        return usual
    name = os.path.basename(name) if os.path.isabs(name) else name
    folders = folder, os.getcwd(), os.path.dirname(os.path.realpath(virtual_path))
    return next(filter(os.path.exists, (os.path.join(each, name) for each in folders)), usual)


def _is_unlimited(space: h5py.h5s.SpaceID) -> bool:
    regular = space.get_select_type() == h5py.h5s.SEL_HYPERSLABS and space.is_regular_hyperslab()
    return regular and h5py.h5s.UNLIMITED in itertools.chain(*space.get_regular_hyperslab())


def _count_mapped(source: h5py.Dataset, taken: h5py.h5s.SpaceID, target: h5py.h5s.SpaceID) -> int:
    """Return how many elements a source supplies at most; raise if it lacks some that are taken."""
    if _is_unlimited(target):
        return source.size
    short = source.size < target.get_select_npoints()
    if taken.get_select_type() != h5py.h5s.SEL_ALL:  # which is stored without a shape
        last = taken.get_select_bounds()[1]
        short |= any(index >= size for index, size in zip(last, source.shape, strict=False))
    if short:
        raise UsageError(
            f"{locate(source)} has shape {source.shape}, shorter than the part mapped from it; "
            "complete it, or create the virtual dataset again"
        )
    return target.get_select_npoints()
