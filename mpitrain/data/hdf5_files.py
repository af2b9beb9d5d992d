"""Opens and checks the files of an HDF5Dataset, and limits how many stay open in a process.

The open files belong to the process, not to a dataset. So a dataset can always be pickled, the
limits hold for any number of datasets, and all files can be closed before a fork. h5py closes a
file, and frees its chunk caches, when the last reference to it is dropped.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import math
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import compress, islice
from threading import RLock
from typing import Any, NamedTuple

import h5py
import numpy

from mpitrain.data import hdf5_storage as storage
from mpitrain.data import netcdf
from mpitrain.data.hdf5_attributes import (
    Encoding,
    check_convention,
    find_columns,
    find_encoding,
    read_attributes,
)
from mpitrain.data.hdf5_times import Ends
from mpitrain.data.units import parse_units
from mpitrain.errors import UsageError
from mpitrain.utils.private_names import lookup

MAX_OPEN_FILES = 128
MAX_CACHE_NBYTES = 256 << 20  # of the chunk caches of all open files
MAX_SPARE_CHUNKS = 4096  # in one cache, since tiny chunks cost more than their bytes
MAX_ROWS = 256  # of one read, since selecting a list of rows takes quadratic time
MIN_ROW_NBYTES = 64  # a shorter row takes as long to probe
MAX_LISTED = 20  # entries of a file in an error message
LZO_FILTER = "305"


class FileLayout(NamedTuple):
    """What a file holds under the keys."""

    length: int
    chunk_length: int  # samples per chunk, of the key with the largest samples
    types: tuple[str, ...]  # dtype and shape of a sample, for each key
    cacheable: bool  # whether the chunks that one sample lies in fit in the cache
    self_contained: bool  # whether a copy of this one file would hold all samples
    # The defaults are for older pickles.
    encodings: tuple[Encoding | None, ...] = ()  # for each key
    gaps: tuple[storage.Gap, ...] = ()  # the first of each case; in older pickles, texts
    conventions: tuple[str, ...] = ()  # warnings of values that their own library would convert
    columns: tuple[str, ...] = ()  # for each key: see `find_columns`
    shapes: tuple[tuple[int, ...], ...] = ()  # for each key, of the whole array
    meanings: tuple[dict[str, object], ...] = ()  # for each key: see `_find_meanings`
    ends: Ends | None = None  # of the coordinate; only read if windows join files
    stored_shapes: tuple[tuple[int, ...], ...] = ()  # `shapes` without netCDF's padding
    # Only for windows along the second axis. `length` and `chunk_length` then count trajectories.
    has_steps: tuple[bool, ...] = ()  # for each key, whether its second axis is time
    steps: int = 0  # of each trajectory
    chunk_steps: int = 1  # steps per chunk, of the key with the largest steps

    def key_has_steps(self, index: int) -> bool:
        return bool(self.has_steps) and self.has_steps[index]

    def describe_values(self) -> list[object]:
        """Return what gives the values their meaning; from an older pickle, only its beginning."""
        encodings = [each and (each.units, each.describe()) for each in self.encodings]
        return [*encodings, *self.meanings]


class ChunkCache(NamedTuple):
    """The size of one dataset's chunk cache."""

    slots: int  # of HDF5's hash table
    nbytes: int


class OpenFile(NamedTuple):
    """The datasets of one file, in the order of the keys."""

    datasets: list[h5py.Dataset]
    layout: FileLayout
    cache_nbytes: int
    guards: list[storage.ChunkGuard | None]

    def with_stored_shapes(self) -> OpenFile:
        shapes = tuple(data.shape for data in self.datasets)
        types = tuple(f"{_type_name(data.dtype)} {data.shape[1:]}" for data in self.datasets)
        return self._replace(layout=self.layout._replace(shapes=shapes, types=types))


def open_file(
    path: str,
    keys: Sequence[str],
    cache_nbytes: int,
    whole: bool,
    pad: bool = True,
    wants_steps: tuple[bool, ...] = (),
) -> OpenFile:
    """Open the datasets `keys` of a file; raise UsageError unless they hold samples.

    Each gets a chunk cache of `cache_nbytes`, or more if one sample's chunks need it. With
    `whole`, the file is one sample: its FileLayout gives each dataset a first axis of length 1.
    `wants_steps` says for each key whether its second axis, if it has one, is time.
    """
    file = _open(path)
    try:
        layout, caches = _inspect(file, keys, cache_nbytes, whole, pad, wants_steps)
        datasets = [_with_cache(file, *pair) for pair in zip(keys, caches, strict=True)]
        guards = [
            storage.ChunkGuard.of(dataset, layout.key_has_steps(index))
            for index, dataset in enumerate(datasets)
        ]
        return OpenFile(datasets, layout, sum(cache.nbytes for cache in caches), guards)
    except BaseException as error:
        file.close()  # or the traceback would keep it open
        if isinstance(error, OSError | KeyError | RuntimeError | TypeError):
            raise UsageError(f"cannot read {path!r}: {error}") from error
        raise


def describe_row(shape: tuple[int, ...], has_steps: bool) -> str:
    """Return the shape of an array's rows, as far as all files must agree in it."""
    if has_steps:
        return f"({', '.join(['steps', *map(str, shape[2:])])})"
    return str(shape[1:])


def read(
    dataset: h5py.Dataset,
    shape: tuple[int, ...],
    rows: list[int],
    path: str,
    guard: storage.ChunkGuard | None = None,
) -> Iterator[Any]:
    """Yield arrays that together hold the sorted `rows`, in few calls. A row may be repeated.

    `shape` is the dataset's in the FileLayout, which may exceed the stored one. Errors name `path`.
    """
    whole = len(shape) > len(dataset.shape)
    is_short = shape != (1,) * whole + dataset.shape
    # Only slices for chunks, where HDF5 would handle a list of rows element by element.
    takes_list = dataset.chunks is None and not dataset.is_virtual
    start = 0
    for stop in range(1, len(rows) + 1):
        step = rows[stop] - rows[stop - 1] if stop < len(rows) else 0
        if not (step == 1 or step and takes_list) or stop - start == MAX_ROWS:
            piece = _read_piece(dataset, rows[start:stop], path, whole)
            if guard is not None:
                guard.check(piece[0] if whole else piece, rows[start])
            yield netcdf.pad(piece, dataset, (stop - start, *shape[1:])) if is_short else piece
            start = stop


def probe(file: OpenFile, nbytes: int) -> FileLayout:
    """Return the layout, with no `integer_dtype` if a key lacks a value in its first `nbytes`."""
    encodings = list(file.layout.encodings)
    for index, (dataset, shape) in enumerate(zip(file.datasets, file.layout.shapes, strict=True)):
        if (encoding := encodings[index]) and encoding.integer_dtype is not None:
            count = nbytes // max(math.prod(shape[1:]) * dataset.dtype.itemsize, MIN_ROW_NBYTES)
            arrays = read(dataset, shape, list(range(min(count, shape[0]))), "")
            with contextlib.suppress(OSError):  # damage is reported when its sample is read
                if encoding.find_dtype(arrays).kind == "f":
                    encodings[index] = encoding._replace(integer_dtype=None)
    return file.layout._replace(encodings=tuple(encodings))


def _read_piece(dataset: h5py.Dataset, rows: list[int], path: str, whole: bool = False) -> Any:
    """Return ascending `rows`; an OSError names the file, the rows and a missing filter."""
    start, stop = rows[0], rows[-1] + 1
    try:
        if whole:
            return dataset[...][None]
        return dataset[start:stop] if stop - start == len(rows) else dataset[rows]
    except OSError as error:
        raise explain_read_error(error, dataset, f"{start}:{stop}", path) from error


def explain_read_error(error: OSError, dataset: h5py.Dataset, selection: str, path: str) -> OSError:
    """Return an error that names the file, the `selection` that was read, and the likely cause."""
    cause = f"{error}; is the file damaged?"
    if missing := _missing_filters(dataset):
        cause = (
            f"h5py lacks the compression filter {', '.join(missing)}; install hdf5plugin and "
            "put `import hdf5plugin` at the top of the program"
        )
        if any(name.split()[0] == LZO_FILTER for name in missing):
            cause = "h5py lacks LZO; convert with PyTables: `ptrepack --complevel 1 OLD NEW`"
        elif "hdf5plugin" in sys.modules:
            cause = f"h5py and hdf5plugin lack the filter {missing[0]}; set HDF5_PLUGIN_PATH"
    where = f"{dataset.name.lstrip('/')}[{selection}] in {dataset.file.filename!r}"
    where += f", read for {path!r}" * (path != dataset.file.filename)  # a copy or a link
    return OSError(f"{where}: {cause}")


def _open(path: str) -> h5py.File:
    try:
        try:
            return h5py.File(path, "r", locking=False)
        except OSError as error:
            if "locking" not in str(error):
                raise
            return h5py.File(path, "r")  # the program has it open, and HDF5 wants the same flags
    except OSError as error:
        raise UsageError(f"cannot open {path!r}: {_open_failure(path, error)}") from error


def _open_failure(path: str, error: OSError) -> str:
    """Return why h5py could not open `path`."""
    if os.path.isdir(path):
        return f"it is a directory; give files, or a pattern such as {os.path.join(path, '*.h5')!r}"
    if error.errno:
        return os.strerror(error.errno)
    if storage.is_locked(path):
        return storage.BEING_WRITTEN
    if "truncated file" in str(error):
        return f"it is truncated; copy it again ({error})"
    if "signature not found" not in str(error):
        return f"it is damaged, or another program is writing it ({error})"
    with open(path, "rb") as file:
        head = file.read(32)
    if head.startswith(b"version https://git-lfs"):
        return "it is a Git LFS pointer; run `git lfs pull`"
    if head.startswith((b"CDF\1", b"CDF\2", b"CDF\5")):
        return "it is netCDF-3, which is not HDF5; convert it with `nccopy -k nc4 OLD NEW`"
    return f"it is not an HDF5 file; it begins with {head[:16]!r}" if head else "it has 0 bytes"


def _inspect(
    file: h5py.File,
    keys: Sequence[str],
    cache_nbytes: int,
    whole: bool,
    pad: bool,
    wants_steps: tuple[bool, ...],
) -> tuple[FileLayout, list[ChunkCache]]:
    """Return the layout of a file, and the size of each key's chunk cache."""
    gaps = list(storage.check_closed(file))
    datasets = [_find(file, key, scalar_ok=whole) for key in keys]
    with_attributes = [(dataset, read_attributes(dataset)) for dataset in datasets]
    conventions = tuple(text for pair in with_attributes for text in check_convention(*pair))

    shapes = _find_shapes(datasets, whole=whole, pad=pad)
    lengths = {key: shape[0] for key, shape in zip(keys, shapes, strict=True)}
    if len(set(lengths.values())) > 1:
        raise _refusal(file, f"the keys differ in length along the first axis, {lengths}")
    has_steps = [False] * len(keys)
    if wants_steps:
        has_steps = [wants_steps[index] and len(shape) > 1 for index, shape in enumerate(shapes)]

    # The values may lie in other files: behind a link, in virtual sources or in external storage.
    linked_files = [dataset.file for dataset in datasets if dataset.id.fileno != file.id.fileno]
    for linked_file in linked_files:
        gaps += storage.check_closed(linked_file)
    stored = [_check_storage(dataset, gaps) for dataset in datasets]
    has_virtual = any(dataset.is_virtual for dataset in datasets)
    uses_other_files = linked_files or has_virtual or any(dataset.external for dataset in datasets)

    type_names = [_type_name(dataset.dtype) for dataset in datasets]
    row_shapes = map(describe_row, shapes, has_steps)
    layout = FileLayout(
        length=shapes[0][0],
        chunk_length=1 if whole else _find_chunk_length(stored),
        types=tuple(f"{name} {shape}" for name, shape in zip(type_names, row_shapes, strict=True)),
        cacheable=whole or all(map(_sample_fits_cache, stored, has_steps)),
        self_contained=not uses_other_files and file.mode == "r",
        encodings=tuple(find_encoding(*pair) for pair in with_attributes),
        gaps=tuple({gap.case: gap for gap in reversed(gaps)}.values()),
        conventions=conventions,
        columns=tuple(find_columns(*pair) for pair in with_attributes),
        shapes=shapes,
        stored_shapes=_find_shapes(datasets, whole=whole, pad=False),
        meanings=tuple(dict(_find_meanings(dataset.id.get_type())) for dataset in datasets),
    )
    if wants_steps:
        layout = _add_steps(file, keys, layout._replace(has_steps=tuple(has_steps)), stored)
    if has_virtual:
        cache_nbytes = 0  # HDF5 gives each source a cache of this size
    pairs = zip(stored, has_steps, strict=True)
    return layout, [_cache_size(dataset, cache_nbytes, whole, steps) for dataset, steps in pairs]


def _add_steps(
    file: h5py.File, keys: Sequence[str], layout: FileLayout, stored: list[h5py.Dataset]
) -> FileLayout:
    """Return the layout with the length and the chunks of the time axis."""
    shapes = compress(zip(keys, layout.shapes, strict=True), layout.has_steps)
    steps = {key: shape[1] for key, shape in shapes}
    if not steps:
        raise _refusal(file, "window_axis needs a key of shape (trajectory, time, ...); add one")
    if len(set(steps.values())) > 1:
        raise _refusal(
            file,
            f"the keys differ in length along the second axis, {steps}; give window_axis as a "
            "list, with 1 for each key that has a time axis and None for each other key",
        )
    datasets = compress(stored, layout.has_steps)
    largest = max(datasets, key=lambda each: math.prod(each.shape[2:]) * each.dtype.itemsize)
    chunks = largest.chunks or (1, 1)
    return layout._replace(steps=max(steps.values()), chunk_length=chunks[0], chunk_steps=chunks[1])


def _find_shapes(
    datasets: list[h5py.Dataset], whole: bool, pad: bool
) -> tuple[tuple[int, ...], ...]:
    """Return the shapes: as netCDF pads them with `pad`, and after an axis of 1 with `whole`."""
    first_axis = (1,) if whole else ()
    if not pad:
        return tuple(first_axis + dataset.shape for dataset in datasets)
    dimensions: dict[object, int] = {}
    return tuple(first_axis + netcdf.find_shape(dataset, dimensions) for dataset in datasets)


def _find_chunk_length(datasets: list[h5py.Dataset]) -> int:
    """Return the samples per chunk of the dataset with the largest samples; 1 without chunks."""
    largest = max(datasets, key=lambda each: math.prod(each.shape[1:]) * each.dtype.itemsize)
    return largest.chunks[0] if largest.chunks else 1


def _sample_fits_cache(dataset: h5py.Dataset, has_steps: bool) -> bool:
    count, chunk_nbytes = _chunks_of_sample(dataset, has_steps)
    return count * chunk_nbytes <= MAX_CACHE_NBYTES


def _find(file: h5py.File, key: str, scalar_ok: bool = False) -> h5py.Dataset:
    """Return the dataset `key`, if its first axis can be read as samples."""
    try:
        found = h5py.Dataset(h5py.h5d.open(file.id, key.encode()), readonly=True)
    except KeyError, OSError, RuntimeError, ValueError:
        raise _key_refusal(file, key) from None
    if not (found.shape or scalar_ok and found.size):
        raise _refusal(file, f"{key!r} is a scalar or null; a scalar needs sample_per_file=True")
    if "unsupported " in (name := _stored_type_name(found)):
        raise _refusal(file, f"{key!r} must be converted to another type: it is {name}")
    if _missing_filters(found) and len(found):
        _read_piece(found, [0], file.filename)  # may succeed: writers can skip an optional filter
    return found


def _key_refusal(file: h5py.File, key: str) -> UsageError:
    """Return why `key` is not a dataset."""
    try:
        found = file[key]
    except (KeyError, RuntimeError) as error:
        if key in file:
            return _refusal(file, f"{key!r} is {_describe(file, key)} ({error})")
        hint = "; keys take no pattern, so join one dataset per key with ConcatDataset"
        return _refusal(file, f"there is no key {key!r}{hint if glob.has_magic(key) else ''}")
    group = found if isinstance(found, h5py.Group) else file
    return _refusal(group, f"{key!r} is a {type(found).__name__.lower()}, not a dataset")


def _check_storage(
    dataset: h5py.Dataset, gaps: list[storage.Gap], parents: tuple[h5py.Dataset, ...] = ()
) -> h5py.Dataset:
    """Add what may be wrong to `gaps`; return the dataset whose chunks a read decodes."""
    if not dataset.is_virtual:
        gaps += storage.check_stored(dataset, is_source=bool(parents))
        return dataset
    if dataset in parents:  # reading it would crash HDF5
        raise UsageError(f"{storage.locate(dataset)} is its own source; remove the cycle")
    virtual_encoding = find_encoding(dataset, read_attributes(dataset))
    stored = []
    units: set[str] = set()

    @functools.cache
    def open_source(path: str, key: str) -> h5py.Dataset:
        source = _find(_open(path), key, scalar_ok=True)
        gaps.extend(storage.check_closed(source.file))
        stored.append(_check_storage(source, gaps, (*parents, dataset)))
        encoding = find_encoding(source, read_attributes(source))
        if encoding is None:
            return source
        if _hides_encoding(virtual_encoding, source_encoding=encoding):
            text = (
                f"{storage.locate(source)} has {encoding.describe():.200}, unlike the virtual "
                "dataset that maps it; give the source files as paths, with decode=True"
            )
            gaps.append(storage.Gap("different_files", text))
        if encoding.units:
            units.add(encoding.units)
        return source

    gaps += storage.check_virtual(dataset, open_source)
    known = [unit for unit in map(parse_units, units) if unit is not None]
    differ = any(unit != known[0] for unit in known)
    if differ or len(units) > max(1, len(known)):
        case = "different_files" if differ else ""
        text = f"{storage.locate(dataset)} mixes units {sorted(units)}; convert its sources"
        gaps.append(storage.Gap(case, text))
    return stored[0] if stored and stored[0].ndim == dataset.ndim else dataset


def _hides_encoding(virtual_encoding: Encoding | None, source_encoding: Encoding) -> bool:
    """Return whether a source has packing or fill values, and its virtual dataset not the same."""
    if virtual_encoding is None or not source_encoding.attributes:
        return False
    return source_encoding.describe() != virtual_encoding.describe()


def _stored_type_name(dataset: h5py.Dataset) -> str:
    try:
        return _type_name(dataset.dtype)
    except (TypeError, ValueError) as error:
        return f"unsupported {8 * dataset.id.get_type().get_size()}-bit data ({error})"


def _type_name(dtype: numpy.dtype[Any]) -> str:
    """Return a name that is the same for types that give the same kind of sample."""
    if h5py.check_string_dtype(dtype):
        return "string"
    if (element := h5py.check_vlen_dtype(dtype)) is not None:
        if not numpy.dtype(element).isnative:  # h5py returns these with their bytes swapped
            return "unsupported big-endian variable-length"
        return f"variable-length {_type_name(numpy.dtype(element))}"
    if dtype.names:
        return "{" + ", ".join(f"{name}: {_type_name(dtype[name])}" for name in dtype.names) + "}"
    if dtype.subdtype:
        return f"{_type_name(dtype.base)}{list(dtype.shape)}"
    if dtype.kind in "biufcV" and dtype.char not in "gG":
        return dtype.name
    return f"unsupported {'reference' if h5py.check_ref_dtype(dtype) else dtype.name}"


def _find_meanings(kind: h5py.h5t.TypeID, field: str = "") -> Iterator[tuple[str, object]]:
    """Yield what `_type_name` leaves out: the names of enums, both ways, and opaque tags."""
    if isinstance(kind, h5py.h5t.TypeEnumID):
        for name, value in (h5py.check_enum_dtype(kind.dtype) or {}).items():
            yield f"enum value {value}{field}", name
            yield f"enum name {name!r}{field}", value
    elif isinstance(kind, h5py.h5t.TypeOpaqueID) and kind.get_tag():
        yield f"the opaque tag{field}", kind.get_tag()
    elif isinstance(kind, h5py.h5t.TypeCompoundID):
        for number, name in enumerate(kind.dtype.names or ()):
            yield from _find_meanings(kind.get_member_type(number), f" of field {name!r}{field}")
    elif isinstance(kind, h5py.h5t.TypeArrayID | h5py.h5t.TypeVlenID):
        yield from _find_meanings(kind.get_super(), field)


def _missing_filters(dataset: h5py.Dataset) -> list[str]:
    plist = dataset.id.get_create_plist()
    filters = [plist.get_filter(number) for number in range(plist.get_nfilters())]
    return [
        f"{code} {name.decode(errors='replace'):.40}".strip()
        for code, _, _, name in filters
        if not h5py.h5z.filter_avail(code)
    ]


def _chunks_of_sample(dataset: h5py.Dataset, has_steps: bool) -> tuple[int, int]:
    """Return how many chunks are read whole to get one sample or step, and the bytes of each."""
    if not (chunks := dataset.chunks):
        return 0, 0
    inner = slice(2 if has_steps else 1, None)
    if chunks[inner] == dataset.shape[inner] and not dataset.id.get_create_plist().get_nfilters():
        return 0, 0  # without a cache, HDF5 reads only the sample's bytes
    count = math.prod(
        -(-size // chunk) for size, chunk in zip(dataset.shape[inner], chunks[inner], strict=True)
    )
    itemsize = 16 if dataset.dtype.kind == "O" else dataset.dtype.itemsize  # a heap address
    return count, math.prod(chunks) * itemsize


def _cache_size(
    dataset: h5py.Dataset, wanted_nbytes: int, whole: bool, has_steps: bool
) -> ChunkCache:
    """Return the size of a cache that holds at least the chunks of one sample or step."""
    count, chunk_nbytes = _chunks_of_sample(dataset, has_steps)
    if not count:
        return ChunkCache(slots=1, nbytes=0)
    if whole or count * chunk_nbytes > MAX_CACHE_NBYTES:
        return ChunkCache(slots=1, nbytes=chunk_nbytes)  # HDF5 needs this to decode a chunk anyway
    # Twice the count covers compound types, whose chunks can be larger than numpy's itemsize says.
    count *= 2 if dataset.dtype.names else 1
    total = count * -(-len(dataset) // dataset.chunks[0])
    if has_steps:
        total *= -(-dataset.shape[1] // dataset.chunks[1])
    count = max(count, min(wanted_nbytes // chunk_nbytes, total, MAX_SPARE_CHUNKS))
    # HDF5's hash rounds the number of chunks along each axis up to a power of two.
    return ChunkCache(slots=(count << dataset.ndim) + 1, nbytes=count * chunk_nbytes)


def _with_cache(file: h5py.File, key: str, cache: ChunkCache) -> h5py.Dataset:
    access = h5py.h5p.create(h5py.h5p.DATASET_ACCESS)
    access.set_chunk_cache(cache.slots, cache.nbytes, 0.0)  # 0: evict the least recently used
    return h5py.Dataset(h5py.h5d.open(file.id, key.encode(), access), readonly=True)


def _refusal(group: h5py.Group, problem: str) -> UsageError:
    return UsageError(f"{group.file.filename!r}: {problem}. It has {_contents(group)}")


def _contents(top: h5py.Group) -> str:
    """Return the first entries below a group, breadth first; links may form a cycle."""
    prefix = f"{top.name}/".lstrip("/")
    names = [name for name in islice(top, MAX_LISTED + 1) if isinstance(name, str)]
    entries = []
    for name in islice(names, MAX_LISTED):  # the list grows meanwhile
        entries.append(f"{prefix + name!r:.80}: {_describe(top, name):.160}")
        if entries[-1].endswith(": a group"):
            names += [f"{name}/{child}" for child in islice(top[name], MAX_LISTED)]
    return "; ".join(entries + ["and more"] * (len(names) > MAX_LISTED)) or "no entries"


def _describe(group: h5py.Group, name: str) -> str:
    try:
        found = group[name]
        if isinstance(found, h5py.Dataset):
            return f"{_stored_type_name(found)} {found.shape}"
        return f"a {type(found).__name__.lower()}"
    except KeyError, OSError, RuntimeError, TypeError:
        link = group.get(name, getlink=True)
    if isinstance(link, h5py.ExternalLink):
        target = os.path.join(os.path.dirname(group.file.filename), link.filename)
        if storage.is_locked(target):
            return f"a link to {target!r}: {storage.BEING_WRITTEN}"
        return f"a broken link to {link.path!r} in {link.filename!r}"
    return f"a broken link to {link.path!r}" if isinstance(link, h5py.SoftLink) else "unreadable"


class FileCache:
    """The open files of this process; the least recently used are closed first."""

    def __init__(self) -> None:
        self._files: dict[tuple[object, int], OpenFile] = {}  # the oldest first
        # h5py's own reentrant lock. A second lock could deadlock with it, since a dataset's __del__
        # can call `close` inside h5py. Also, h5py 3.10 does not take it for a fork, so a worker
        # would inherit it locked from another thread, such as one that writes a checkpoint.
        self._lock = lookup("forking while a thread uses HDF5", "h5py._objects.phil", RLock())
        os.register_at_fork(
            before=self._before_fork,
            after_in_parent=self._lock.release,
            after_in_child=self._lock.release,
        )

    def get(self, owner: object, number: int, opener: Callable[[int], OpenFile]) -> OpenFile:
        """Return file `number` of `owner`, from `opener(number)` if it is not open."""
        with self._lock:
            known = self._files.pop((owner, number), None)
            file = self._files[owner, number] = known or opener(number)
            while not known and len(self._files) > 1 and self._is_over_limit():
                self._files.pop(list(self._files)[0], None)
            return file

    def close(self, owner: object) -> None:
        """Close the files of `owner`."""
        with self._lock:
            for key in list(self._files):
                if key[0] is owner:
                    self._files.pop(key, None)

    def _is_over_limit(self) -> bool:
        nbytes = sum(file.cache_nbytes for file in list(self._files.values()))
        return len(self._files) > MAX_OPEN_FILES or nbytes > MAX_CACHE_NBYTES

    def _before_fork(self) -> None:
        self._lock.acquire()
        self._files.clear()


OPEN_FILES = FileCache()


Layout = FileLayout  # its name in older pickles
