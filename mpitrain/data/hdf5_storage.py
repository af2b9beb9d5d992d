"""Finds data that is not there, which HDF5 would read as zeros without an error.

Data that is certainly missing raises UsageError. Where a sound file can look the same, the checks
yield the text of a warning.
"""

from __future__ import annotations

import fcntl
import itertools
import math
import os
import resource
from collections.abc import Callable, Iterator

import h5py

from mpitrain.errors import UsageError

MAX_COUNTED_CHUNKS = 1024  # counting reads the whole chunk index
BEING_WRITTEN = "another program or library is writing it; wait until it has closed the file"


def is_locked(path: str) -> bool:
    """Return whether a file has a writer's lock; False on a file system without locks."""
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            fcntl.flock(file, fcntl.LOCK_UN)  # another thread may have forked meanwhile
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def check_closed(file: h5py.File) -> Iterator[str]:
    """Check the flag that a writer keeps set in the superblock, and only then the lock."""
    if file.mode != "r":
        yield f"this program has {file.filename!r} open for writing; close it first"
    elif file.driver == "sec2":  # the default; other drivers have no file descriptor
        superblock = os.pread(file.id.get_vfd_handle(), 24, file.userblock_size)
        version = superblock[8]
        if superblock[20 if version < 2 else 11] != 1:  # old libraries leave 3 in closed files
            return
        if is_locked(file.filename):
            raise UsageError(f"cannot open {file.filename!r}: {BEING_WRITTEN}")
        yield (
            f"{file.filename!r} is still being written, or its writer did not close it, so rows "
            "may read as zeros; if it is complete, run `h5py.File(path, 'r+').close()` once"
        )


def check_stored(dataset: h5py.Dataset) -> Iterator[str]:
    """Check that the elements of a dataset that is not virtual have storage."""
    if dataset.external:
        _check_raw_files(dataset)
    elif not _is_allocated(dataset):
        yield from _unwritten(dataset)


def check_virtual(
    virtual: h5py.Dataset, open_source: Callable[[str, str], h5py.Dataset]
) -> Iterator[str]:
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


def _unwritten(dataset: h5py.Dataset) -> Iterator[str]:
    if dataset.size and not has_fill_value(dataset):
        yield (
            f"all or part of {locate(dataset)} was never written, and reads as zeros; finish "
            "writing it, or create it with a `fillvalue` if it is meant to be sparse"
        )


def _is_allocated(dataset: h5py.Dataset) -> bool:
    if not (chunks := dataset.chunks):
        return dataset.id.get_storage_size() > 0
    starts = [range(0, size, chunk) for size, chunk in zip(dataset.shape, chunks, strict=True)]
    if (count := math.prod(map(len, starts))) <= MAX_COUNTED_CHUNKS:
        return dataset.id.get_num_chunks() >= count
    if dataset.id.get_chunk_info_by_coord((0,) * dataset.ndim).byte_offset is None:
        return False
    try:  # the call above would walk the whole index to find the last chunk
        dataset.id.read_direct_chunk(tuple(axis[-1] for axis in starts), out=bytearray(1))
    except (OSError, RuntimeError, ValueError) as error:
        return isinstance(error, ValueError)  # the last chunk exists, and `out` is too small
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
