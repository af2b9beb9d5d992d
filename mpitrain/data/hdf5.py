"""HDF5Dataset: a map-style torch dataset over the rows or time steps of arrays in HDF5 files."""

from __future__ import annotations

import contextlib
import glob
import operator
import os
import pathlib
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, groupby, pairwise
from typing import Any, NamedTuple

import numpy
import torch

from mpitrain.comm import ranks
from mpitrain.data import hdf5_times, hdf5_trajectories, staging
from mpitrain.data.hdf5_attributes import DECODE_ADVICE, Encoding
from mpitrain.data.hdf5_comparison import Comparison
from mpitrain.data.hdf5_files import OPEN_FILES, FileLayout, OpenFile, open_file, probe, read
from mpitrain.data.hdf5_names import find_backward_joins
from mpitrain.errors import UsageError
from mpitrain.utils import refusals
from mpitrain.utils.digests import differing_ranks, exact_digest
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


class ScanOptions(NamedTuple):
    """What the constructor needs to know of each file."""

    keys: list[str]
    sample_per_file: bool
    pad: bool
    stage: bool  # whether to find the file's `staging.Source`
    decode: bool  # whether to search its integers for missing values
    check_times: bool  # whether to read the ends of its coordinate
    wants_steps: tuple[bool, ...]  # see `open_file`


class ScannedFile(NamedTuple):
    layout: FileLayout | None  # None if the file is checked only when it is read
    source: staging.Source | None  # None without `stage`


class HDF5Dataset(torch.utils.data.Dataset[Any]):
    """A dataset whose samples are the rows of arrays in one or more HDF5 files.

    Numbers are returned as tensors of the stored dtype, strings as `str`, and compound types as
    dicts. Each process opens the files itself, read-only and without locks, so DataLoader workers
    of any start method can use it. Local, unless `comm` is given.

    HDF5 refuses to open a file twice in one process with different flags, so call `close()` before
    you open one of the files with h5py. Close your own `h5py.File` before training, too: an open
    array keeps its chunk cache, which can be too small.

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
            read from there. A file is read in place, with a warning, if the directory is unwritable
            or shared, if less than 1 GiB (5 % of a small disk) would stay free, if its copy stalls
            for 5 minutes, or if a key refers to other files.
        decode: True unpacks numbers by each file's netCDF (CF) attributes, such as `scale_factor`
            and `_FillValue`, with NaN for missing values. False gives the stored values. The
            default refuses a packed array at once, and a missing value when it is read.
        keep_integers: With `decode=True`, whether unpacked integers with a fill value or valid
            range stay integers while none is missing, or are floats. Default: True.
        pad: Whether a netCDF variable that ends before its unlimited dimension is extended with
            its fill value. Default: True, with a warning. A multidimensional coordinate variable
            is measured and padded along its first axis only.
        sample_per_file: Whether each file is one sample, made of the whole arrays. About 512
            files are checked at once, and the others when they are read.
        window: Offsets such as `(0, 6)`. A sample then holds the rows `t + offset` of each key,
            along a new first axis. There is one for each row `t` for which all of them exist.
            Offsets may be negative, repeated or unsorted. With `sample_per_file`, a file is a row.
        window_axis: 1 for arrays of shape (trajectory, time, ...). A sample then holds the steps
            `t + offset` of one trajectory. Files may differ in their numbers of trajectories and
            steps. A key with only one axis gives the value of the trajectory. If a key with more
            axes has no time axis, give a list with 1 or None for each key, such as `[1, None]`.
        across_files: Whether a window along the first axis may continue in the next file.

    Attributes:
        paths: The absolute paths of the files.
        chunks: `(samples, samples per chunk)` of each file, for `Sampler(chunks=...)`. They are
            those of the key with the largest samples. A window counts for the chunk in which it
            begins.

    Raises:
        UsageError: A file cannot be opened, is being written, lacks a key or a source, or differs
            from another in dtype, sample shape, enums, units or packing. Or it is packed and
            `decode` is not given, or windows join files that are out of order. With `comm`, on all
            ranks. A read raises it for data that was never written.

    Example:
        ```python
        dataset = mt.HDF5Dataset("train/*.h5", ["images", "labels"])
        image, label = dataset[0]
        ```

    Types:
        References, long doubles and big-endian arrays of variable length are refused. A key can be
        a link or a virtual dataset. A virtual dataset keeps all its sources open. Their relative
        paths start at its file's directory; `HDF5_VDS_PREFIX` is not supported.

    Integers with decode:
        The constructor looks for missing values in up to 64 MiB or a million rows of the first
        file, and in as much again of the other files together. If it finds one, all samples of
        that key are floats. One that is found later makes only its batch floats. A wrapper such as
        `ConcatDataset` can then mix dtypes in a batch, and a worker fails with "input types can't
        be cast". `keep_integers=False`, or a `transform` to one dtype, prevents that. In
        integers without an attribute such as `_FillValue`, netCDF's default fill value is refused.
        `allow("unwritten_chunks")` keeps it as a number.

    Trajectories:
        With `window_axis=1`, the samples are ordered by file, then by trajectory, then by `t`. A
        trajectory that is shorter than the window gives none. Only the steps of a window are read.
        No time coordinate is checked, because no window joins two files.

    Checks of the files:
        Files are refused if they differ in sample shape, pandas columns, opaque tags, the names or
        values of enum members, or known units and time origins, such as `K` and `degC`. Other
        differences in `units`, `calendar` or `flag_*` get a warning, if both files have the
        attribute. Without `decode=True`, dtype and packing must agree too. With `decode=False`,
        different fill values or valid ranges get a warning. A virtual dataset whose sources differ
        in units, or from it in packing, needs `allow("different_files")`.

        A file is refused if it is truncated, locked by a writer, or in SWMR use. One that its
        writer has not closed needs `allow("unwritten_chunks")`. So does a read of an unwritten
        chunk, unless the array has an explicit `fillvalue`. A virtual dataset with an unwritten
        part is refused at once; of more than 1,024 chunks of a source, two are checked.

    Checks of the time coordinate:
        If windows join files, the constructor reads six values at each end of each file's
        coordinate. That is the netCDF coordinate or HDF5 dimension scale of the first axis, of the
        first key that has one. It allows for time units, CF calendars and months. Windows across a
        break need `allow("unordered_files")`.

        - A gap counts as a jump above 1.4 steps. With irregular steps, it must be three times the
          longest step.
        - Jumps are found only with a unit of time, because other numbers may be dates such as
          `20200131`. They are not found among files of one row with irregular steps.
        - Dates may descend from file to file only if they also descend within the files.
        - With `sample_per_file`, the coordinate needs units such as `hours since 2020-01-01`. It
          may be a scalar that the `coordinates` attribute names. Among more than 512 files, a
          missing or misplaced one can go unnoticed.

    Checks of the file names:
        The names are checked instead if the coordinate cannot prove the order. That is so if it is
        not numeric and monotonic, if units or calendars cannot be compared, or if it has no date
        and starts again, like the day of the year.

        Neighbours whose paths differ only in numbers must ascend, in a list too. Any of the numbers
        may count as the most significant. Dates such as `31-12-2020` or `31122020` therefore pass,
        as do ensemble members, decimal fractions, and a month or hour that starts again. A wrong
        order that fits one of these readings goes unnoticed. Words such as month names are not
        compared.
    """

    # The defaults are for older pickles.
    _wants_raw = _sample_per_file = _refuses_marks = False
    _wants_pad = True
    _row_offsets: tuple[int, ...] = ()  # of a window, from its first row
    _wants_steps: tuple[bool, ...] = ()  # see `open_file`; empty unless rows are trajectories
    _decoded_dtypes: Mapping[str, numpy.dtype[Any]] = {}  # by key
    _allowed: frozenset[str] = frozenset()  # by the rank, for workers that do not inherit that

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
        window_axis: int | Sequence[int | None] = 0,
        across_files: bool = True,
    ) -> None:
        self._owner = object()  # identifies this dataset's files in OPEN_FILES
        _check_arguments(keys, transform, decode=decode, keep_integers=keep_integers, pad=pad)
        self._allowed = self._find_allowed()
        self._wants_pad = pad is not False
        self._wants_raw = decode is False
        self._refuses_marks = decode is None  # values that an attribute marks as missing
        self._sample_per_file = bool(sample_per_file)
        self._row_offsets, span = _parse_window(window)
        self.keys = (keys,) if isinstance(keys, str) else tuple(keys)
        self._wants_steps = hdf5_trajectories.parse_window_axis(window_axis, self.keys)
        if self._wants_steps:
            _check_trajectory_options(window_axis, window, sample_per_file)
            across_files = False
        self.transform = transform
        self._single = isinstance(keys, str)
        directory = None if stage is None else staging.check_directory(stage)
        comm = None if comm is None else ranks.find(comm)
        windows_join_files = across_files and len(set(self._row_offsets)) > 1

        # Open the files, and compare them with each other.
        options = ScanOptions(
            keys=list(self.keys),
            sample_per_file=self._sample_per_file,
            pad=self._wants_pad,
            stage=directory is not None,
            decode=bool(decode),
            check_times=windows_join_files,
            wants_steps=self._wants_steps,
        )
        self.paths, files = _scan(_as_list(paths), comm, options)
        self._layouts = [file.layout for file in files]
        self._comparison = Comparison(self.keys, decode, keep_integers, pad)
        layouts = zip(self.paths, self._layouts, strict=True)
        self._comparison.add({path: layout for path, layout in layouts if layout}, self._refuse)
        self._decoded_dtypes = dict(self._comparison.dtypes)

        self._number_samples(span, across_files)
        if windows_join_files:
            self._check_times()
        self._copies = _stage(files, directory, comm)

    def _number_samples(self, span: int, across_files: bool) -> None:
        """Number the rows and the samples. A file without a layout is one sample."""
        rows = [(each.length, each.chunk_length) if each else (1, 1) for each in self._layouts]
        self._row_starts = [0, *accumulate(length for length, _ in rows)]
        if self._wants_steps:
            self.chunks = hdf5_trajectories.count_windows([*filter(None, self._layouts)], span)
        else:
            self.chunks = _count_windows(rows, span, across_files)
        self._starts = [0, *accumulate(count for count, _ in self.chunks)]

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_allowed": self._find_allowed()}

    def _find_allowed(self) -> frozenset[str]:
        return self._allowed.union(filter(refusals.is_allowed, refusals.CASES))

    def _refuse(self, case: str, text: str) -> None:
        if case not in self._allowed:
            refusals.refuse(case, text)

    def _check_times(self) -> None:
        """Refuse breaks between files; without coordinates, judge by the file names."""
        ends = {n: each.ends for n, each in enumerate(self._layouts) if each and each.ends}
        joins = []
        for a, b in pairwise(ends):
            rows_between = self._row_starts[b] - self._row_starts[a + 1]
            joins.append((ends[a], ends[b], rows_between + 1))
        breaks = []
        are_comparable = True
        for (a, b), fault in zip(pairwise(ends), hdf5_times.find_breaks(joins), strict=True):
            text = (
                f"the coordinate of the first axis {fault} from {self.paths[a]!r} "
                f"({ends[a].labels[1]}) into {self.paths[b]!r} ({ends[b].labels[0]})"
            )
            if fault == hdf5_times.UNKNOWN:
                LOG.info("%s", text)
                are_comparable = False
            elif fault and self._windows_join(a, b):
                breaks.append(text)
        alternative = "" if self._sample_per_file else ", or pass across_files=False"
        if breaks:
            advice = f"list the files in order of time, without gaps{alternative}"
            text = f"{breaks[0]}, and windows join them (break 1 of {len(breaks)}); {advice}"
            self._refuse("unordered_files", text)
        else:
            self._check_names(list(ends) if are_comparable else [], alternative)

    def _windows_join(self, before: int, after: int) -> bool:
        """Return whether windows read rows on both sides of the join between these two files."""
        first_row_read = min(self._row_offsets)
        last_row_read = self._starts[-1] - 1 + max(self._row_offsets)
        reads_before = first_row_read < self._row_starts[after]
        reads_after = last_row_read >= self._row_starts[before + 1]
        return reads_before and reads_after

    def _check_names(self, dated: list[int], alternative: str) -> None:
        """Refuse names whose numbers run backwards. The files `dated` are in order."""
        rows = pairwise(self._row_starts)
        paths = [path for path, (a, b) in zip(self.paths, rows, strict=True) if a < b]
        if len(dated) == len(paths) or find_backward_joins([self.paths[n] for n in dated]):
            return  # the coordinate proves the order, or that the names do not tell it
        if joins := find_backward_joins(paths):
            before, after = joins[0]
            advice = f"give a list of the files in order of time{alternative}"
            text = f"windows continue from {before!r} into {after!r}; {advice}"
            self._refuse("unordered_files", text)

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, index: int) -> Any:
        return self._samples([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        """Return the samples of a batch; DataLoader calls this instead of `__getitem__`."""
        kind = type(self)
        base = HDF5Dataset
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
            number = operator.index(index)
            length = self._starts[-1]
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
        if self._wants_steps:
            columns = self._read_trajectories(indices)
        elif self._row_offsets:
            columns = self._join_rows(indices)
        else:
            columns = self._read_columns(indices, self._starts)
        values = [
            [row for array in arrays for row in self._rows_of(array, key)]
            for key, arrays in zip(self.keys, columns, strict=True)
        ]
        return zip(*values, strict=True)

    def _read_trajectories(self, indices: list[int]) -> Iterator[list[Any]]:
        """Yield for each key the decoded arrays that together hold windows of trajectories."""
        columns: list[list[Any]] = [[] for _ in self.keys]
        check_chunks = "unwritten_chunks" not in self._allowed
        for number, group in groupby(indices, lambda index: bisect_right(self._starts, index) - 1):
            first_index = self._starts[number]
            trajectories = self._row_starts[number + 1] - self._row_starts[number]
            per_trajectory = (self._starts[number + 1] - first_index) // trajectories
            starts = [divmod(index - first_index, per_trajectory) for index in group]
            file = OPEN_FILES.get(self._owner, number, self._open)
            path = self.paths[number]
            reader = hdf5_trajectories.WindowReader(file, path, self._row_offsets, check_chunks)
            for index, arrays in enumerate(reader.read(starts)):
                columns[index] += [(array, file.layout.encodings[index]) for array in arrays]
        return self._decode_columns(columns)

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
            datasets, layout, _, guards = OPEN_FILES.get(self._owner, number, self._open)
            for index, column in enumerate(columns):
                guard = None if "unwritten_chunks" in self._allowed else guards[index]
                arrays = read(datasets[index], layout.shapes[index], own, self.paths[number], guard)
                column += [(array, layout.encodings[index]) for array in arrays]
        return self._decode_columns(columns)

    def _decode_columns(self, columns: list[list[Any]]) -> Iterator[list[Any]]:
        """Yield for each key the decoded arrays of its (stored array, encoding) pairs."""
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
        """Decode an array if it has a `dtype`; refuse missing values that stay numbers."""
        if self._wants_raw or not encoding:
            return array
        if dtype is not None:
            array = encoding.decode(array, dtype)
        elif self._refuses_marks and encoding.attributes and encoding.has_marked_values(array):
            raise UsageError(
                f"{key!r} has missing values, by its {encoding.describe():.200}; {DECODE_ADVICE}"
            )
        if encoding.prefilled and (array == encoding.default_fill).any():
            text = f"{key!r} has missing values, as netCDF's fill {encoding.default_fill}"
            if dtype is None and array.dtype.kind == "f":
                raise UsageError(f"{text}; {DECODE_ADVICE}")
            self._refuse("unwritten_chunks", f"{text}; pass decode=False, and replace them")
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
        file = self._open_copy_or_source(number)
        expected = self._layouts[number]
        if expected and not expected.shapes:  # an older pickle expects no netCDF padding
            file = file.with_stored_shapes()
        found = file.layout
        if expected is None:
            self._comparison.add({self.paths[number]: found}, self._refuse)
            return file
        if found.length < expected.length or found.types != expected.types:
            raise OSError(
                f"{self.paths[number]!r} changed after the dataset was created: it had "
                f"{expected.length} samples of {expected.types}, and has {found.length} of "
                f"{found.types}"
            )
        if found.steps < expected.steps:
            raise OSError(
                f"{self.paths[number]!r} changed after the dataset was created: its trajectories "
                f"had {expected.steps} steps, and have {found.steps}"
            )
        if any(map(operator.ne, expected.describe_values(), found.describe_values())):
            raise OSError(
                f"the units, packing, fill values or enums of {self.paths[number]!r} changed "
                "after the dataset was created; create it again"
            )
        if not expected.gaps:
            for gap in found.gaps:
                if gap.case:
                    self._refuse(gap.case, gap.text)
        return file

    def _open_copy_or_source(self, number: int) -> OpenFile:
        cache_nbytes = CACHE_NBYTES // len(self.paths)
        options = self.keys, cache_nbytes, self._sample_per_file, self._wants_pad, self._wants_steps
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


def _check_arguments(keys: object, transform: object, **flags: object) -> None:
    """Raise UsageError for an argument of the wrong type. The `flags` may be None."""
    names = keys if isinstance(keys, list | tuple) else [keys]
    are_names = all(isinstance(name, str) and name for name in names)
    if not names or not are_names:
        raise UsageError(f"keys={keys!r:.80}: give the name of an array, or a list of names")
    if transform is not None and not callable(transform):
        raise UsageError(f"transform={transform!r:.80}: give a function of one sample")
    for option, value in flags.items():
        if not isinstance(value, bool | None):
            raise UsageError(f"{option}={value!r:.80}: give True or False")


def _check_trajectory_options(window_axis: object, window: object, sample_per_file: bool) -> None:
    """Raise UsageError for options that do not go with windows along the second axis."""
    if window is None:
        raise UsageError(
            f"window_axis={window_axis!r:.80} needs a window; give offsets such as "
            "window=range(4), or window=[0] for single steps"
        )
    if sample_per_file:
        raise UsageError(
            f"window_axis={window_axis!r:.80} does not go with sample_per_file=True; if each file "
            "is one trajectory of (time, ...), leave out both and pass across_files=False"
        )


def _parse_window(window: Iterable[int] | None) -> tuple[tuple[int, ...], int]:
    """Return the offsets from the first row of a window, and the rows it spans, `t` included."""
    if window is None:
        return (), 1
    with contextlib.suppress(TypeError):
        if offsets := [operator.index(offset) for offset in window]:
            low = min(0, *offsets)
            high = max(0, *offsets)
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
    names: list[str], comm: Group | None, options: ScanOptions
) -> tuple[list[str], list[ScannedFile]]:
    """Return the paths and what each file holds. With `comm`, collective: one rank opens each."""
    if comm is None:
        paths = _expand(names)
        return paths, _scan_share(paths, all_paths=paths, options=options)
    _check_same_arguments(comm, names, options)
    paths = _gather(comm, lambda: _expand(names) if comm.rank == 0 else None)[0]
    own_paths = paths[comm.rank :: comm.size]
    shares = _gather(comm, lambda: _scan_share(own_paths, all_paths=paths, options=options))
    return paths, [shares[number % comm.size][number // comm.size] for number in range(len(paths))]


def _check_same_arguments(comm: Group, names: list[str], options: ScanOptions) -> None:
    """Raise UsageError on all ranks unless they scan the same files. Collective."""
    arguments = names, options.keys, options.sample_per_file, options.stage, options.wants_steps
    if others := differing_ranks(_gather(comm, lambda: exact_digest(arguments))):
        raise UsageError(
            f"rank {others[0]} has other paths, keys or window_axis than rank 0, or only one of "
            "them has stage or sample_per_file; pass the same on all ranks, or leave out comm"
        )


def _scan_share(paths: list[str], all_paths: list[str], options: ScanOptions) -> list[ScannedFile]:
    """Scan `paths`, which are this rank's share of `all_paths`."""
    sources = staging.find_sources(paths) if options.stage else [None] * len(paths)
    probe_nbytes = _select_files(all_paths, options.sample_per_file)
    selected = [path for path in paths if path in probe_nbytes]
    layouts = {path: _read_layout(path, probe_nbytes[path], options) for path in selected}
    pairs = zip(paths, sources, strict=True)
    return [ScannedFile(layouts.get(path), source) for path, source in pairs]


def _select_files(paths: list[str], sample_per_file: bool) -> dict[str, int]:
    """Return the files that the constructor opens, with the bytes of a key to probe in each.

    It opens all. With `sample_per_file` their lengths are known, so it opens about
    MAX_CHECKED_FILES evenly spaced ones, and the last.
    """
    stride = -(-len(paths) // MAX_CHECKED_FILES) if sample_per_file else 1
    selected = [*paths[::stride], paths[-1]]
    probe_nbytes = dict.fromkeys(selected, PROBE_NBYTES * stride // len(paths))
    probe_nbytes[paths[0]] = PROBE_NBYTES  # a share may be less than one sample
    return probe_nbytes


def _read_layout(path: str, probe_nbytes: int, options: ScanOptions) -> FileLayout:
    file = open_file(
        path, options.keys, 0, options.sample_per_file, options.pad, options.wants_steps
    )
    layout = probe(file, probe_nbytes) if options.decode else file.layout
    if options.check_times:
        for dataset in file.datasets:
            ends = next(hdf5_times.read_ends(dataset, options.sample_per_file), None)
            if ends is not None:
                return layout._replace(ends=ends)
    return layout


def _stage(
    files: list[ScannedFile], directory: pathlib.Path | None, comm: Group | None
) -> list[staging.LocalCopy | None]:
    """Return each file's copy in `directory`, or None for one that is read in place."""
    if directory is None:
        return [None] * len(files)
    sources = [file.source for file in files if file.source]
    reasons = {}
    for file in files:
        if file.source and file.layout and not file.layout.self_contained:
            reasons[file.source] = NOT_SELF_CONTAINED
    return staging.stage(sources, directory, reasons, comm)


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
