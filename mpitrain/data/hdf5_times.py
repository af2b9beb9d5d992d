"""Checks that the coordinate of the first axis continues from one file to the next.

`read_ends` reads a few values at both ends of a file's coordinate. A *step* is the difference
between two of them. A *join* is where one file follows another, and its *gap* is the step across
it. `find_breaks` gives each join the first of these verdicts that applies:

    UNKNOWN           The units or calendars cannot be compared. Or the coordinate has no date and
                      starts again, like an index within each file or the day of the year.
    "repeats"         The gap is zero, up to rounding. If the stored type cannot resolve the steps
                      either, the join passes.
    "runs backwards"  The gap, or the second file, goes against the direction of the first.
    "jumps"           The gap exceeds 1.4 steps or, if steps are irregular, 3 times the longest.
                      Only with a unit of time: 20200131 to 20200201 is no jump.
    ""                The coordinate continues.
"""

import contextlib
from collections.abc import Iterable, Iterator
from fractions import Fraction
from itertools import pairwise
from statistics import median_high, median_low
from typing import Any, NamedTuple

import h5py
import numpy

from mpitrain.data.hdf5_attributes import PACKING, Encoding, find_encoding, read_attributes
from mpitrain.data.hdf5_names import ROLLOVERS
from mpitrain.data.units import find_time_unit, parse_time

END_COUNT = 6  # values read at each end; enough to include a weekend among working days
MAX_TIME = 1e300  # differences of larger ones overflow
STEP_TOLERANCE = 0.11  # between steps that count as equal, such as months of 31 and 28 days
MAX_REGULAR_GAP = 1.4  # in steps
MAX_IRREGULAR_GAP = 3  # in longest steps
UNKNOWN = "cannot be compared"  # of a join


class Ends(NamedTuple):
    """The beginning and the end of one file's coordinate."""

    basis: object  # files are comparable if this is equal
    times: list[Fraction]  # first and last, in seconds if the unit is known; exact for int64
    labels: list[str]  # the same in the file's units
    steps: list[float]  # between the values near both ends
    rounding: float  # the resolution of the stored type
    # The defaults are for older pickles.
    has_unit: bool = False  # of time; other numbers may encode dates, as 2018365 does
    has_date: bool = False  # as its origin


class FileJoin(NamedTuple):
    """Two files with a coordinate, between which no other file has one."""

    before: Ends
    after: Ends
    distance: int  # in rows, from the last of `before` to the first of `after`; 1 for neighbours

    @property
    def end_time(self) -> Fraction:
        return self.before.times[1]

    @property
    def start_time(self) -> Fraction:
        return self.after.times[0]

    @property
    def gap(self) -> float:
        """The mean step from one file to the other."""
        return float(self.start_time - self.end_time) / self.distance

    @property
    def steps(self) -> list[float]:
        """The steps within both files. A file of one row has none."""
        return self.before.steps + self.after.steps


class SeriesSummary(NamedTuple):
    """What the coordinate is like over all files."""

    usual_step: float  # the median size of the steps and gaps that are not zero
    longest_step: float  # within a file; infinite if all files have one row
    is_regular: bool  # at least half of those steps and gaps have about the usual size
    descends: bool  # by the median step or, if all files have one row, the median gap
    is_index: bool  # all files begin with the same value


def read_ends(data: h5py.Dataset, whole: bool) -> Iterator[Ends]:
    """Yield the ends of an array's usable coordinates. With `whole`, the file is one row."""
    with contextlib.suppress(Exception):  # a diagnostic never raises
        for coordinate in _find_coordinates(data, whole):
            attributes = read_attributes(coordinate)
            encoding = find_encoding(coordinate, attributes)
            is_placeholder = "not a netCDF variable" in str(*attributes.get("NAME", ()))
            if encoding is None or is_placeholder:
                continue
            if coordinate.shape not in ((), data.shape[:1]):
                continue
            if whole and not _is_time_of_file(coordinate, encoding):
                continue
            ends = _decode_ends(_read_end_values(coordinate, whole), encoding)
            if ends is not None:
                yield ends


def _find_coordinates(data: h5py.Dataset, whole: bool) -> Iterator[h5py.Dataset]:
    """Yield the datasets that may hold the coordinate of an array's first axis.

    With `whole`, those that its `coordinates` attribute names come first. The dimension scales of
    the axis follow, or the array itself if it is one.
    """
    ids = []
    if whole:
        names = _read_text(data, "coordinates", default="").split()
        ids += [data.parent[name].id for name in names if name in data.parent]
    references = data.attrs.get("DIMENSION_LIST", [[]])[0]  # h5ds crashes if this is malformed
    if data.is_scale:
        ids.append(data.id)
    else:
        ids += [h5py.h5r.dereference(reference, data.id) for reference in references]
    for dataset_id in ids:
        yield h5py.Dataset(dataset_id, readonly=True)


def _is_time_of_file(coordinate: h5py.Dataset, encoding: Encoding) -> bool:
    """Return whether a coordinate holds the date of a file that is one row.

    A latitude or the start of a forecast does not: it is the same in all files.
    """
    standard_name = _read_text(coordinate, "standard_name", default="time")
    return standard_name == "time" and " since " in encoding.units


def _read_text(dataset: h5py.Dataset, attribute: str, default: str) -> str:
    return numpy.array(dataset.attrs.get(attribute, default), str).item()


def _read_end_values(coordinate: h5py.Dataset, whole: bool) -> numpy.ndarray[Any, Any]:
    """Return the stored values at the beginning and at the end, as the two rows of an array.

    With `whole`, the array has one element: the first value.
    """
    if whole:
        first_index = (0,) * coordinate.ndim
        return numpy.array([coordinate[first_index]], ndmin=2)
    return numpy.array([coordinate[:END_COUNT], coordinate[-END_COUNT:]], ndmin=2)


def _decode_ends(stored: numpy.ndarray[Any, Any], encoding: Encoding) -> Ends | None:
    """Return the Ends for a result of `_read_end_values`.

    Returns None if the values are constant, both rise and fall, are too large, or are missing.
    """
    is_packed = any(name in encoding.attributes for name in PACKING)
    values = encoding.decode(stored, encoding.dtype) if is_packed else stored
    calendar = dict(encoding.legends).get("calendar")
    basis, unit, origin = parse_time(encoding.units, calendar)
    first_and_last = [values.item(0), values.item(-1)]
    times = [Fraction(origin) + Fraction(value) * Fraction(str(unit)) for value in first_and_last]
    steps = [(b - a) * unit for row in values.tolist() for a, b in pairwise(row)]

    if steps and not _has_one_direction(steps):
        return None
    if max(map(abs, times)) >= MAX_TIME:
        return None
    if encoding.find_missing(stored).any():
        return None
    resolution = numpy.spacing(abs(values).max()) if values.dtype.kind == "f" else 0
    return Ends(
        basis=basis,
        times=times,
        labels=[f"{value} {encoding.units:.80}".strip() for value in first_and_last],
        steps=steps,
        rounding=float(resolution) * unit,
        has_unit=find_time_unit(encoding.units) is not None,
        has_date=origin != 0,
    )


def _has_one_direction(steps: list[float]) -> bool:
    falls = min(steps) < 0
    rises = max(steps) > 0
    return falls != rises


def find_breaks(joins: Iterable[tuple[Ends, Ends, int]]) -> Iterator[str]:
    """Yield the verdict on each join: its fault, UNKNOWN, or '' if the coordinate continues.

    A join has the fields of `FileJoin`.
    """
    records = [FileJoin(*join) for join in joins]
    series = _summarize(records)
    for join in records:
        yield _judge_join(join, series)


def _summarize(joins: list[FileJoin]) -> SeriesSummary:
    gaps = [join.gap for join in joins]
    steps = [step for join in joins for step in join.steps]
    sizes = [abs(step) for step in steps + gaps if step != 0]
    if not sizes:
        sizes = [numpy.inf]
    usual_step = median_low(sizes)
    usual_sizes = [size for size in sizes if abs(size / usual_step - 1) < STEP_TOLERANCE]
    first_times = {ends.times[0] for join in joins for ends in (join.before, join.after)}
    return SeriesSummary(
        usual_step=usual_step,
        longest_step=max(map(abs, steps), default=numpy.inf),
        is_regular=2 * len(usual_sizes) >= len(sizes),
        descends=median_high(steps or gaps or [0]) < 0,
        is_index=len(first_times) == 1,
    )


def _judge_join(join: FileJoin, series: SeriesSummary) -> str:
    """Apply the rules at the top of this file."""
    if join.before.basis != join.after.basis:
        return UNKNOWN
    starts_again = series.is_index or (join.end_time, join.start_time) in ROLLOVERS
    if starts_again and not join.before.has_date:
        return UNKNOWN

    step_sizes = [abs(step) for step in join.steps] or [series.usual_step]
    rounding = max(join.before.rounding, join.after.rounding)
    if abs(join.gap) <= rounding:
        resolves_steps = min(step_sizes) > 2 * rounding
        return "repeats" if resolves_steps else ""

    if _runs_backwards(join, series):
        return "runs backwards"

    if series.is_regular:
        max_gap = MAX_REGULAR_GAP * max(series.usual_step, *step_sizes)
    else:
        max_gap = MAX_IRREGULAR_GAP * series.longest_step
    if join.before.has_unit and abs(join.gap) > max_gap + rounding:
        return "jumps"
    return ""


def _runs_backwards(join: FileJoin, series: SeriesSummary) -> bool:
    direction = _find_direction(join, series)
    gap_turns = (join.gap < 0) != (direction < 0)
    second_file_turns = direction * sum(join.after.steps) < 0
    return gap_turns or second_file_turns


def _find_direction(join: FileJoin, series: SeriesSummary) -> float:
    """Return a number that is negative if the coordinate should descend across a join.

    The steps of the first file decide, or else those of the second. Between files of one row,
    dates must ascend, and other numbers follow the whole series.
    """
    for ends in (join.before, join.after):
        change = sum(ends.steps)
        if change != 0:
            return change
    is_date = " since " in join.before.labels[0]
    if series.descends and not is_date:
        return -1
    return 1
