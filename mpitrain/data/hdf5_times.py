"""Checks that the coordinate of the first axis continues from one file to the next."""

import contextlib
from collections.abc import Iterator
from fractions import Fraction
from itertools import pairwise
from statistics import median_high, median_low
from typing import NamedTuple

import h5py
import numpy

from mpitrain.data.hdf5_attributes import PACKING, find_encoding, read_attributes
from mpitrain.data.hdf5_names import ROLLOVERS
from mpitrain.data.units import find_time_unit, parse_time

END_COUNT = 6  # values read at each end; enough to include a weekend among working days
MAX_TIME = 1e300  # differences of larger ones overflow
UNKNOWN = "cannot be compared"  # of a join


class Ends(NamedTuple):
    basis: object  # files are comparable if this is equal
    times: list[Fraction]  # first and last, in seconds if the unit is known; exact for int64
    labels: list[str]  # the same in the file's units
    steps: list[float]  # between the values near both ends
    rounding: float  # the resolution of the stored type
    # The defaults are for older pickles.
    has_unit: bool = False  # of time; other numbers may encode dates, as 2018365 does
    has_date: bool = False  # as its origin


def read_ends(data: h5py.Dataset, whole: bool) -> Iterator[Ends]:
    """Yield the ends of an array's usable coordinates. With `whole`, the file is one row."""
    with contextlib.suppress(Exception):  # a diagnostic never raises
        names = numpy.array(data.attrs.get("coordinates", "") if whole else "", str).item().split()
        ids = [data.parent[name].id for name in names if name in data.parent]
        links = data.attrs.get("DIMENSION_LIST", [[]])[0]  # h5ds crashes if this is malformed
        ids += [data.id] if data.is_scale else [h5py.h5r.dereference(to, data.id) for to in links]
        for scale in (h5py.Dataset(id, readonly=True) for id in ids):
            encoding = find_encoding(scale, attributes := read_attributes(scale))
            has_values = "not a netCDF variable" not in str(*attributes.get("NAME", ()))
            if not encoding or not has_values or scale.shape not in ((), data.shape[:1]):
                continue
            role = whole and numpy.array(scale.attrs.get("standard_name", "time"), str).item()
            if whole and (role != "time" or " since " not in encoding.units):
                continue  # a latitude or the start of a forecast is the same in all files
            parts = [(0,) * scale.ndim] if whole else [slice(END_COUNT), slice(-END_COUNT, None)]
            stored = numpy.array([scale[part] for part in parts], ndmin=2)
            is_packed = PACKING.keys() & encoding.attributes
            values = encoding.decode(stored, encoding.dtype) if is_packed else stored
            basis, unit, origin = parse_time(encoding.units, dict(encoding.legends).get("calendar"))
            ends = values.item(0), values.item(-1)
            times = [Fraction(origin) + Fraction(value) * Fraction(str(unit)) for value in ends]
            labels = [f"{value} {encoding.units:.80}".strip() for value in ends]
            steps = [(b - a) * unit for part in values.tolist() for a, b in pairwise(part)]
            is_monotonic = not steps or (min(steps) < 0) != (max(steps) > 0)
            is_in_range = max(map(abs, times)) < MAX_TIME
            if is_monotonic and is_in_range and not encoding.find_missing(stored).any():
                rounding = numpy.spacing(abs(values).max()) if values.dtype.kind == "f" else 0
                has_unit, has_date = bool(find_time_unit(encoding.units)), bool(origin)
                yield Ends(basis, times, labels, steps, float(rounding) * unit, has_unit, has_date)


def find_breaks(joins: list[tuple[Ends, Ends, int]]) -> Iterator[str]:
    """Yield the fault, UNKNOWN or '' for each join: two files and their distance in rows."""
    gaps = [float(b.times[0] - a.times[1]) / rows for a, b, rows in joins]
    inner = [step for a, b, _ in joins for step in a.steps + b.steps]
    sizes = [abs(step) for step in inner + gaps if step] or [numpy.inf]
    usual, longest = median_low(sizes), max(map(abs, inner), default=numpy.inf)
    is_regular = 2 * sum(abs(size / usual - 1) < 0.11 for size in sizes) >= len(sizes)  # 31 / 28
    descends = median_high(inner or gaps or [0]) < 0
    is_index = len({end.times[0] for join in joins for end in join[:2]}) == 1  # within each file
    for (a, b, _), gap in zip(joins, gaps, strict=True):
        # Dates must ascend, unless they descend within the files.
        direction = sum(a.steps) or sum(b.steps) or -(descends and " since " not in a.labels[0])
        steps = [abs(step) for step in a.steps + b.steps] or [usual]
        rounding = max(a.rounding, b.rounding)
        limit = rounding + (1.4 * max(usual, *steps) if is_regular else 3 * longest)
        starts_again = is_index or (a.times[1], b.times[0]) in ROLLOVERS
        if a.basis != b.basis or (starts_again and not a.has_date):
            yield UNKNOWN
        elif abs(gap) <= rounding:
            yield "repeats" if min(steps) > 2 * rounding else ""
        elif (gap < 0) != (direction < 0) or direction * sum(b.steps) < 0:
            yield "runs backwards"
        else:
            yield "jumps" if a.has_unit and abs(gap) > limit else ""
