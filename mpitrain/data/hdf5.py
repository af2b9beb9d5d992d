"""HDF5Dataset: a map-style torch dataset over the first axis of arrays in HDF5 files."""

from __future__ import annotations

import contextlib
import glob
import operator
import os
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any
from zlib import crc32

import numpy
import torch

from mpitrain.comm import ranks
from mpitrain.data import staging
from mpitrain.data.hdf5_attributes import DECODE_ADVICE, Encoding
from mpitrain.data.hdf5_comparison import Comparison
from mpitrain.data.hdf5_files import MAX_CACHE_NBYTES, OPEN_FILES, Layout, OpenFile, open_file, read
from mpitrain.errors import UsageError
from mpitrain.utils.protocols import Group
from mpitrain.utils.user_code import warn

Path = str | os.PathLike[str]
CACHE_NBYTES = 8 << 20  # of decoded chunks, for each key over all files
NOT_SELF_CONTAINED = (
    "a key is an external link, a virtual dataset or in external storage, or the file is open for "
    "writing; pass the files that hold the data, closed"
)


class HDF5Dataset(torch.utils.data.Dataset[Any]):
    """A dataset whose samples are the rows of arrays in one or more HDF5 files.

    Numbers are returned as tensors of the stored dtype, strings as `str`, and compound types as
    dicts. Each process opens the files itself, read-only and without locks, so DataLoader workers
    of any start method can use it. Local, unless `comm` is given.

    Args:
        paths: A file, a pattern such as `"train/*.h5"`, or a list of these. The samples follow
            the order of the list; the matches of a pattern, a set or an iterator such as
            `Path.glob` are sorted by name.
        keys: The name of an array in every file, or a list of names. With a list, a sample is a
            tuple. The arrays of one file must have the same length.
        transform: A function that takes a sample and returns the sample to use.
        comm: Ranks, given as for `Sampler`, that divide the checking and staging of the files
            among themselves. All must then call this with the same files. By default each rank
            checks every file.
        stage: A directory on each node's own disk. The files are copied there, once per node, and
            read from there. A file that cannot be copied is read in place, with a warning.
        decode: True unpacks numbers by each file's netCDF (CF) attributes, such as `scale_factor`
            and `_FillValue`, with NaN for missing values. False gives the stored values. So does
            the default, but it warns if the file's own library would give others.

    Attributes:
        paths: The absolute paths of the files.
        chunks: `(samples, samples per chunk)` of each file, for `Sampler(chunks=...)`.

    Raises:
        UsageError: A file cannot be opened, is being written, lacks a key or a source, or differs
            from another in dtype, sample shape, units or packing. With `comm`, on all ranks.

    Example:
        ```python
        dataset = mt.HDF5Dataset("train/*.h5", ["images", "labels"])
        image, label = dataset[0]
        ```
    """

    # The defaults are for older pickles.
    _wants_raw = False
    _decoded_dtypes: Mapping[str, numpy.dtype[Any]] = {}  # by key

    def __init__(
        self,
        paths: Path | Iterable[Path],
        keys: str | Sequence[str],
        transform: Callable[[Any], Any] | None = None,
        *,
        comm: Any = None,
        stage: Path | None = None,
        decode: bool | None = None,
    ) -> None:
        self._owner = object()  # identifies this dataset's files in OPEN_FILES
        names = [keys] if isinstance(keys, str) else keys
        if not (isinstance(names, list | tuple) and names) or not all(
            isinstance(name, str) and name for name in names
        ):
            raise UsageError(f"keys={keys!r:.80}: give the name of an array, or a list of names")
        if transform is not None and not callable(transform):
            raise UsageError(f"transform={transform!r:.80}: give a function of one sample")
        if not isinstance(decode, bool | None):
            raise UsageError(f"decode={decode!r:.80}: give True or False")
        self._wants_raw = decode is False
        self.keys, self.transform = tuple(names), transform
        self._single = isinstance(keys, str)
        directory = None if stage is None else staging.check_directory(stage)
        comm = None if comm is None else ranks.find(comm)
        self.paths, checked = _scan(_as_list(paths), self.keys, comm, directory is not None)
        self._layouts = [layout for layout, _ in checked]
        self._comparison = Comparison(self.keys, decode)
        files = dict(zip(self.paths, self._layouts, strict=True))
        self._comparison.add(files)
        _warn_of_storage(files)
        if decode:
            self._decoded_dtypes = _find_dtypes(self.keys, files)
        self._copies: list[staging.Copy | None] = [None] * len(checked)
        if directory is not None:
            sources = [source for _, source in checked if source]
            unfit = [source for layout, source in checked if source and not layout.self_contained]
            reasons = dict.fromkeys(unfit, NOT_SELF_CONTAINED)
            self._copies = staging.stage(sources, directory, reasons, comm)
        self.chunks = [(layout.length, layout.chunk_length) for layout in self._layouts]
        self._starts = [0, *accumulate(layout.length for layout in self._layouts)]

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, index: int) -> Any:
        return self._samples([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        """Return the samples of a batch; DataLoader calls this instead of `__getitem__`."""
        kind, base = type(self), HDF5Dataset
        if kind.__getitem__ is not base.__getitem__ and kind.__getitems__ is base.__getitems__:
            return [self[index] for index in indices]  # a subclass changes single samples only
        return self._samples(indices)

    def _samples(self, indices: Sequence[int]) -> list[Any]:
        """Read samples in file order, which decodes each chunk once, and transform them."""
        checked = [self._check_index(index) for index in indices]
        order = sorted(range(len(checked)), key=checked.__getitem__)
        samples: list[Any] = [None] * len(order)
        for place, sample in zip(order, self._read(sorted(checked)), strict=True):
            samples[place] = sample[0] if self._single else sample
        return samples if self.transform is None else [self.transform(item) for item in samples]

    def close(self) -> None:
        """Close the files that this process has open. The next read opens them again."""
        OPEN_FILES.close(self._owner)

    def __del__(self) -> None:
        if OPEN_FILES is not None and "_owner" in vars(self):  # None while Python shuts down
            OPEN_FILES.close(self._owner)

    def _check_index(self, index: int) -> int:
        try:
            number, length = operator.index(index), self._starts[-1]
        except TypeError:
            raise TypeError(
                f"index {index!r:.60}: give one integer; for batches, use "
                "DataLoader(dataset, batch_sampler=sampler)"
            ) from None
        if not -length <= number < length:
            raise IndexError(f"index {number} is out of range for {length} samples")
        return number % length

    def _read(self, indices: list[int]) -> Iterator[tuple[Any, ...]]:
        """Yield the samples of sorted `indices`, file by file."""
        done = 0
        while done < len(indices):
            number = bisect_right(self._starts, indices[done]) - 1
            end = bisect_left(indices, self._starts[number + 1], done)
            rows = [index - self._starts[number] for index in indices[done:end]]
            file = OPEN_FILES.get(self._owner, number, self._open)
            pieces = map(read, file.datasets, file.layout.shapes, [rows] * len(self.keys))
            columns = [
                [row for array in arrays for row in self._rows_of(array, key, encoding)]
                for key, arrays, encoding in zip(self.keys, pieces, file.layout.encodings)
            ]
            yield from zip(*columns, strict=True)
            done = end

    def _rows_of(self, array: Any, key: str, encoding: Encoding | None) -> list[Any]:
        """Decode and split an array; warn of what no attribute told the constructor."""
        if self._wants_raw:
            return _rows(array, "surrogateescape")
        if encoding and key in self._decoded_dtypes:
            array = encoding.decode(array, self._decoded_dtypes[key])
        if encoding and encoding.prefilled and (array == encoding.default_fill).any():
            advice = "replace them in `transform`" if array.dtype.kind != "f" else DECODE_ADVICE
            warn(f"{key!r} has missing values, as netCDF's fill {encoding.default_fill}; {advice}")
        try:
            return _rows(array, "strict")
        except UnicodeDecodeError:
            warn(
                f"{key!r} has strings that are not UTF-8; pass decode=False, and a transform such "
                "as `text.encode(errors='surrogateescape').decode('latin-1')`"
            )
            return _rows(array, "surrogateescape")

    def _open(self, number: int) -> OpenFile:
        file, expected = self._open_copy_or_source(number), self._layouts[number]
        found = file.layout
        if found.length < expected.length or found.types != expected.types:
            raise OSError(
                f"{self.paths[number]!r} changed after the dataset was created: it had "
                f"{expected.length} samples of {expected.types}, and has {found.length} of "
                f"{found.types}"
            )
        if any(map(operator.ne, expected.describe_values(), found.describe_values())):
            raise OSError(
                f"the units, packing, fill values or enums of {self.paths[number]!r} changed "
                "after the dataset was created; create it again"
            )
        if found.gaps and not expected.gaps:
            warn(found.gaps[0])
        return file

    def _open_copy_or_source(self, number: int) -> OpenFile:
        cache_nbytes = CACHE_NBYTES // len(self.paths)
        if copy := self._copies[number]:
            with contextlib.suppress(UsageError):  # another job may remove it at any time
                if copy.is_complete():
                    return open_file(str(copy.path), self.keys, cache_nbytes)
            self._copies[number] = None
            warn(
                f"a copy in {str(copy.path.parents[1])!r} was removed, damaged or replaced by a "
                "newer version; reading the original file"
            )
        return open_file(self.paths[number], self.keys, cache_nbytes)


def _rows(array: Any, errors: str) -> list[Any]:
    """Split an array along its first axis into values that torch's default collate takes."""
    if array.dtype.names:
        # Copied, because torch refuses the strides of a field in a packed record.
        columns = [_rows(array[name].copy(), errors) for name in array.dtype.names]
        return [
            dict(zip(array.dtype.names, row, strict=True)) for row in zip(*columns, strict=True)
        ]
    if array.dtype.kind in "biufc":
        if not array.dtype.isnative:
            array = array.astype(array.dtype.newbyteorder("="))
        return [torch.from_numpy(array[row, ...]) for row in range(len(array))]
    return [_rows(row, errors) if array.ndim > 1 else _element(row, errors) for row in array]


def _element(value: Any, errors: str) -> Any:
    """Convert a string, a variable-length array or an opaque value."""
    if isinstance(value, bytes):
        return value.decode(errors=errors)
    return _rows(value[None], errors)[0] if isinstance(value, numpy.ndarray) else value.tobytes()


def _as_list(paths: Path | Iterable[Path]) -> list[str]:
    given: Any = [paths] if isinstance(paths, str | bytes | os.PathLike) else paths
    try:
        names = [os.fsdecode(path) for path in given]
    except TypeError:
        names = []
    if not names:
        raise UsageError(f"paths={paths!r:.80}: give a file name, a pattern, or a list of these")
    return sorted(names) if isinstance(paths, set | frozenset | Iterator) else names


def _expand(names: list[str]) -> list[str]:
    """Return absolute paths. A name is a pattern if it has a wildcard and no file has that name."""
    paths = []
    for name in map(os.path.expanduser, names):
        is_pattern = glob.escape(name) != name and not os.path.lexists(name)
        matches = sorted(glob.glob(_pattern(name), recursive=True)) if is_pattern else [name]
        if not matches:
            raise UsageError(f"no file matches {name!r} in {os.getcwd()!r}")
        paths += [
            path if os.path.isabs(path) else os.path.join(os.getcwd(), path) for path in matches
        ]
    return paths


def _pattern(name: str) -> str:
    """Escape the leading directories that exist as written, such as `data [v2]`."""
    folder = os.path.dirname(name)
    while glob.has_magic(folder) and not os.path.isdir(folder):
        folder = os.path.dirname(folder)
    return glob.escape(folder) + name[len(folder) :]


def _scan(
    names: list[str], keys: Sequence[str], comm: Group | None, staged: bool
) -> tuple[list[str], list[tuple[Layout, staging.Source | None]]]:
    """Return the files and their layouts. With `comm`, collective: one rank opens each file."""

    def check(paths: list[str]) -> list[tuple[Layout, staging.Source | None]]:
        sources = staging.find_sources(paths) if staged else [None] * len(paths)
        return list(zip([open_file(path, keys).layout for path in paths], sources, strict=True))

    if comm is None:
        paths = _expand(names)
        return paths, check(paths)
    digests = _gather(comm, lambda: crc32(ascii((names, keys, staged)).encode()))
    if len(set(digests)) > 1:
        other = next(rank for rank, digest in enumerate(digests) if digest != digests[0])
        raise UsageError(
            f"rank {other} has other paths or keys than rank 0, or only one of them has stage; "
            "pass the same on all ranks, or leave out comm"
        )
    paths = _gather(comm, lambda: _expand(names) if comm.rank == 0 else None)[0]
    mine = paths[comm.rank :: comm.size]
    shares = _gather(comm, lambda: check(mine))
    return paths, [shares[number % comm.size][number // comm.size] for number in range(len(paths))]


def _gather(comm: Group, function: Callable[[], Any]) -> list[Any]:
    """Return each rank's result of `function`, or raise the first UsageError on all ranks."""
    try:
        result = function()
    except UsageError as error:
        result = UsageError(f"rank {comm.rank}: {error}")
    results = list(comm.all_gather_object(result))
    for result in results:
        if isinstance(result, UsageError):
            raise result
    return results


def _find_dtypes(keys: Sequence[str], files: dict[str, Layout]) -> dict[str, numpy.dtype[Any]]:
    """Return the dtype that holds the decoded values of all files, for each numeric key."""
    encodings = zip(*(layout.encodings for layout in files.values() if layout.length), strict=True)
    return {
        key: numpy.result_type(*{each.dtype for each in column})
        for key, column in zip(keys, encodings, strict=False)
        if all(column)
    }


def _warn_of_storage(files: dict[str, Layout]) -> None:
    """Warn of gaps and oversized chunks."""
    if gaps := [text for layout in files.values() for text in layout.gaps]:
        warn(gaps[0] + (f" (the first of {len(gaps)} files with a warning)" if gaps[1:] else ""))
    if slow := [path for path, layout in files.items() if layout.length and not layout.cacheable]:
        warn(
            f"reading one sample of {slow[0]!r} decodes more than {MAX_CACHE_NBYTES >> 20} MiB of "
            "chunks, which is very slow; rewrite the file with chunks of a few whole samples"
        )
