"""HDF5Dataset: a map-style torch dataset over the first axis of arrays in HDF5 files."""

from __future__ import annotations

import contextlib
import glob
import operator
import os
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, groupby, pairwise
from typing import Any
from zlib import crc32

import numpy
import torch

from mpitrain.comm import ranks
from mpitrain.data import hdf5_times, staging
from mpitrain.data.hdf5_attributes import DECODE_ADVICE, Encoding
from mpitrain.data.hdf5_comparison import Comparison
from mpitrain.data.hdf5_files import OPEN_FILES, FileLayout, OpenFile, open_file, probe, read
from mpitrain.data.hdf5_names import find_backward_joins
from mpitrain.errors import ResultWarning, UsageError
from mpitrain.utils.log import get_logger
from mpitrain.utils.protocols import Group
from mpitrain.utils.user_code import warn

LOG = get_logger("mpitrain.data")
Path = str | os.PathLike[str]
CACHE_NBYTES = 8 << 20  # of decoded chunks, for each key over all files
PROBE_NBYTES = 64 << 20  # of an integer key over all files, searched for missing values
MAX_CHECKED_FILES = 512  # by the constructor, if it knows their lengths without opening them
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
        keep_integers: With `decode=True`, whether unpacked integers with a fill value or valid
            range stay integers while none is missing, or are floats. Default: True.
        pad: Whether a netCDF variable that ends before its unlimited dimension is extended with
            its fill value. Default: True, with a warning.
        sample_per_file: Whether each file is one sample, made of the whole arrays. About 512
            files are checked at once, and the others when they are read.
        window: Offsets such as `(0, 6)`. A sample then holds the rows `t + offset` of each key,
            along a new first axis. There is one for each row `t` for which all of them exist.
        across_files: Whether a window may continue in the next file.

    Attributes:
        paths: The absolute paths of the files.
        chunks: `(samples, samples per chunk)` of each file, for `Sampler(chunks=...)`.

    Raises:
        UsageError: A file cannot be opened, is being written, lacks a key or a source, or differs
            from another in dtype, sample shape, enums, units or packing. With `comm`, on all ranks.

    Example:
        ```python
        dataset = mt.HDF5Dataset("train/*.h5", ["images", "labels"])
        image, label = dataset[0]
        ```
    """

    # The defaults are for older pickles.
    _wants_raw = _sample_per_file = False
    _wants_pad = True
    _row_offsets: tuple[int, ...] = ()  # of a window, from its first row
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
        keep_integers: bool | None = None,
        pad: bool | None = None,
        sample_per_file: bool = False,
        window: Iterable[int] | None = None,
        across_files: bool = True,
    ) -> None:
        self._owner = object()  # identifies this dataset's files in OPEN_FILES
        names = [keys] if isinstance(keys, str) else keys
        if not (isinstance(names, list | tuple) and names) or not all(
            isinstance(name, str) and name for name in names
        ):
            raise UsageError(f"keys={keys!r:.80}: give the name of an array, or a list of names")
        if transform is not None and not callable(transform):
            raise UsageError(f"transform={transform!r:.80}: give a function of one sample")
        for option, value in ("decode", decode), ("keep_integers", keep_integers), ("pad", pad):
            if not isinstance(value, bool | None):
                raise UsageError(f"{option}={value!r:.80}: give True or False")
        self._wants_pad = pad is not False
        self._wants_raw, self._sample_per_file = decode is False, bool(sample_per_file)
        self._row_offsets, span = ((), 1) if window is None else _parse_window(window)
        self.keys, self.transform = tuple(names), transform
        self._single = isinstance(keys, str)
        directory = None if stage is None else staging.check_directory(stage)
        comm = None if comm is None else ranks.find(comm)
        joined = across_files and len(set(self._row_offsets)) > 1
        staged = directory is not None
        options = self._sample_per_file, staged, bool(decode), joined, self._wants_pad
        self.paths, checked = _scan(_as_list(paths), list(names), comm, options)
        self._layouts = [layout for layout, _ in checked]  # None for a file that is not checked yet
        files = {path: each for path, each in zip(self.paths, self._layouts, strict=True) if each}
        self._comparison = Comparison(self.keys, decode, keep_integers, pad)
        self._comparison.add(files)
        self._decoded_dtypes = dict(self._comparison.dtypes)
        rows = [(each.length, each.chunk_length) if each else (1, 1) for each in self._layouts]
        self._row_starts = [0, *accumulate(length for length, _ in rows)]
        self.chunks = _count_windows(rows, span, across_files)
        self._starts = [0, *accumulate(count for count, _ in self.chunks)]
        if joined:
            self._check_times()
        self._copies: list[staging.LocalCopy | None] = [None] * len(checked)
        if directory is not None:
            sources = [source for _, source in checked if source]
            unfit = [source for each, source in checked if each and not each.self_contained]
            reasons = dict.fromkeys(filter(None, unfit), NOT_SELF_CONTAINED)
            self._copies = staging.stage(sources, directory, reasons, comm)

    def _check_times(self) -> None:
        """Warn once of breaks between files; without coordinates, judge by the file names."""
        paths, starts, window = self.paths, self._row_starts, self._row_offsets
        ends = {n: each.ends for n, each in enumerate(self._layouts) if each and each.ends}
        joins = [(ends[a], ends[b], starts[b] - starts[a + 1] + 1) for a, b in pairwise(ends)]
        breaks, is_known = [], True
        for (a, b), fault in zip(pairwise(ends), hdf5_times.find_breaks(joins), strict=True):
            text = (
                f"the coordinate of the first axis {fault} from {paths[a]!r} ({ends[a].labels[1]}) "
                f"into {paths[b]!r} ({ends[b].labels[0]})"
            )
            is_joined = starts[b] > min(window) and starts[a + 1] < self._starts[-1] + max(window)
            if fault == hdf5_times.UNKNOWN:
                LOG.info("%s", text)
                is_known = False
            elif fault and is_joined:
                breaks.append(text)
        alternative = "" if self._sample_per_file else ", or pass across_files=False"
        if breaks:
            advice = f"list the files in order of time, without gaps{alternative}"
            warn(
                f"{breaks[0]}, and windows join them (break 1 of {len(breaks)}); {advice}",
                ResultWarning,
            )
        else:
            self._check_names(list(ends) if is_known else [], alternative)

    def _check_names(self, dated: list[int], alternative: str) -> None:
        """Warn if the numbers in the names run backwards. The files `dated` are in order."""
        rows = pairwise(self._row_starts)
        paths = [path for path, (a, b) in zip(self.paths, rows, strict=True) if a < b]
        if len(dated) == len(paths) or find_backward_joins([self.paths[n] for n in dated]):
            return  # the coordinate proves the order, or that the names do not tell it
        if joins := find_backward_joins(paths):
            before, after = joins[0]
            advice = f"give a list of the files in order of time{alternative}"
            warn(f"windows continue from {before!r} into {after!r}; {advice}", ResultWarning)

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
        """Return the samples of sorted `indices`."""
        if self._row_offsets:
            columns = self._join_rows(indices)
        else:
            columns = self._read_columns(indices, self._starts)
        values = [
            [row for array in arrays for row in self._rows_of(array, key)]
            for key, arrays in zip(self.keys, columns, strict=True)
        ]
        return zip(*values, strict=True)

    def _join_rows(self, indices: list[int]) -> Iterator[list[Any]]:
        """Yield for each key one array per sample. A row of several windows is read once."""
        windows = []
        for index in indices:
            number = bisect_right(self._starts, index) - 1
            first = self._row_starts[number] + index - self._starts[number]
            windows.append([first + offset for offset in self._row_offsets])
        rows = sorted({row for window in windows for row in window})
        for arrays in self._read_columns(rows, self._row_starts):
            found = dict(zip(rows, (row for each in arrays for row in each[:, None]), strict=True))
            yield [numpy.concatenate([found[row] for row in window])[None] for window in windows]

    def _read_columns(self, rows: list[int], starts: list[int]) -> Iterator[list[Any]]:
        """Yield for each key the decoded arrays that together hold the sorted `rows`."""
        columns: list[list[Any]] = [[] for _ in self.keys]
        for number, group in groupby(rows, lambda row: bisect_right(starts, row) - 1):
            own = [row - starts[number] for row in group]
            datasets, layout, _ = OPEN_FILES.get(self._owner, number, self._open)
            for index, column in enumerate(columns):
                arrays = read(datasets[index], layout.shapes[index], own, self.paths[number])
                column += [(array, layout.encodings[index]) for array in arrays]
        for key, column in zip(self.keys, columns, strict=True):
            if (dtype := self._decoded_dtypes.get(key)) is not None:
                has_nan = dtype.kind == "f"
                needed = {each.find_dtype([] if has_nan else [array]) for array, each in column}
                if (dtype := numpy.result_type(dtype, *needed)) != self._decoded_dtypes[key]:
                    warn(
                        f"{key!r} is {dtype} in a batch with missing values or a wider type, and "
                        f"otherwise {self._decoded_dtypes[key]}; convert it in `transform`"
                    )
            yield [self._decode_stored(array, key, encoding, dtype) for array, encoding in column]

    def _decode_stored(self, array: Any, key: str, encoding: Encoding | None, dtype: Any) -> Any:
        """Decode an array if it has a `dtype`; warn of what no attribute told the constructor."""
        if self._wants_raw or not encoding:
            return array
        if dtype is not None:
            array = encoding.decode(array, dtype)
        if encoding.prefilled and (array == encoding.default_fill).any():
            advice = "replace them in `transform`" if array.dtype.kind != "f" else DECODE_ADVICE
            warn(
                f"{key!r} has missing values, as netCDF's fill {encoding.default_fill}; {advice}",
                ResultWarning,
            )
        return array

    def _rows_of(self, array: Any, key: str) -> list[Any]:
        try:
            return _rows(array, "surrogateescape" if self._wants_raw else "strict")
        except UnicodeDecodeError:
            warn(
                f"{key!r} has strings that are not UTF-8; pass decode=False, and a transform such "
                "as `text.encode(errors='surrogateescape').decode('latin-1')`"
            )
            return _rows(array, "surrogateescape")

    def _open(self, number: int) -> OpenFile:
        file, expected = self._open_copy_or_source(number), self._layouts[number]
        if expected and not expected.shapes:  # an older pickle expects no netCDF padding
            file = file.with_stored_shapes()
        found = file.layout
        if expected is None:
            self._comparison.add({self.paths[number]: found})
            return file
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
            warn(found.gaps[0], ResultWarning)
        return file

    def _open_copy_or_source(self, number: int) -> OpenFile:
        options = self.keys, CACHE_NBYTES // len(self.paths), self._sample_per_file, self._wants_pad
        if (copy := self._copies[number]) and copy.is_complete():
            with contextlib.suppress(UsageError):  # another job may remove it at any time
                if (file := open_file(str(copy.path), *options)).layout.self_contained:
                    return file
        file = open_file(self.paths[number], *options)
        if copy:
            self._copies[number] = None
            warn(
                f"a copy in {str(copy.path.parents[1])!r} was removed, damaged or replaced by a "
                "newer version, or refers to other files; reading the original file"
            )
        return file


def _parse_window(window: Iterable[int]) -> tuple[tuple[int, ...], int]:
    """Return the offsets from the first row of a window, and the rows it spans, `t` included."""
    with contextlib.suppress(TypeError):
        if offsets := [operator.index(offset) for offset in window]:
            low, high = min(0, *offsets), max(0, *offsets)
            return tuple(offset - low for offset in offsets), high - low + 1
    raise UsageError(f"window={window!r:.80}: give offsets of rows, such as (0, 6) or range(4)")


def _count_windows(files: list[tuple[int, int]], span: int, across: bool) -> list[tuple[int, int]]:
    """Replace the rows in each file's (rows, rows per chunk) by the windows that begin there."""
    lengths = [length for length, _ in files]
    reaches = list(accumulate(reversed(lengths)))[::-1] if across else lengths
    if span > max(1, *reaches):
        raise UsageError(
            f"the window spans {span} rows, but with across_files={across} at most {max(reaches)} "
            "are consecutive; give smaller offsets"
        )
    pairs = zip(files, reaches, strict=True)
    return [(max(0, min(length, reach - span + 1)), chunk) for (length, chunk), reach in pairs]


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
    names: list[str], keys: list[str], comm: Group | None, options: tuple[bool, ...]
) -> tuple[list[str], list[tuple[FileLayout | None, staging.Source | None]]]:
    """Return the files and their layouts. With `comm`, collective: one rank opens each file."""
    whole, staged, decode, joined, pad = options

    def inspect(path: str, probe_nbytes: int) -> FileLayout:
        file = open_file(path, keys, 0, whole, pad)
        layout = probe(file, probe_nbytes) if decode else file.layout
        ends = (each for data in file.datasets for each in hdf5_times.read_ends(data, whole))
        return layout._replace(ends=next(ends, None)) if joined else layout

    def check(mine: list[str]) -> list[tuple[FileLayout | None, staging.Source | None]]:
        sources = staging.find_sources(mine) if staged else [None] * len(mine)
        step = -(-len(paths) // MAX_CHECKED_FILES) if whole else 1
        nbytes = dict.fromkeys([*paths[::step], paths[-1]], PROBE_NBYTES * step // len(paths))
        nbytes[paths[0]] = PROBE_NBYTES  # a share may be less than one sample
        found = {path: inspect(path, nbytes[path]) for path in mine if path in nbytes}
        return list(zip(map(found.get, mine), sources, strict=True))

    if comm is None:
        paths = _expand(names)
        return paths, check(paths)
    digests = _gather(comm, lambda: crc32(ascii((names, keys, whole, staged)).encode()))
    if len(set(digests)) > 1:
        other = next(rank for rank, digest in enumerate(digests) if digest != digests[0])
        raise UsageError(
            f"rank {other} has other paths or keys than rank 0, or only one of them has stage or "
            "sample_per_file; pass the same on all ranks, or leave out comm"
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
