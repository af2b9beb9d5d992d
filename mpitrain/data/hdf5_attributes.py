"""Reads the attributes that change what stored values mean, and applies those of netCDF.

Packing and missing values follow the CF conventions as the netCDF4 library applies them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple
from zlib import crc32

import h5py
import numpy

from mpitrain.data.hdf5_storage import has_fill_value, locate
from mpitrain.data.netcdf import DEFAULT_FILLS, is_netcdf
from mpitrain.errors import UsageError

PACKING = {"scale_factor": 1, "add_offset": 0}  # with the values that change nothing
MASKING = ("_FillValue", "missing_value", "valid_range", "valid_min", "valid_max")
CONVENTIONS = ("NAME", "MATLAB_class", "MATLAB_empty", "PSEUDOATOM", "shape", "value_type")
LEGENDS = ("calendar", "flag_meanings", "flag_values", "flag_masks")  # what the numbers stand for
KNOWN = {*PACKING, *MASKING, *LEGENDS, *CONVENTIONS, "_Unsigned", "units", "transposed"}
DECODE_ADVICE = "pass decode=True for the values that netCDF gives, or decode=False for stored ones"


class Encoding(NamedTuple):
    """How the numbers of one array are stored."""

    attributes: dict[str, list[Any]]  # those of CF that change values
    units: str
    dtype: numpy.dtype[Any]  # that holds the decoded values
    default_fill: float | None  # marks missing values where there is no _FillValue
    unusable: list[str]  # names of attributes that cannot be applied
    prefilled: bool  # whether netCDF wrote it with `default_fill`, and no attribute tells of that
    integer_dtype: numpy.dtype[Any] | None = None  # replaces `dtype` while no value is missing
    legends: tuple[tuple[str, str], ...] = ()  # names and texts

    def describe(self, without: tuple[str, ...] = ()) -> str:
        """Return a text that is the same for equal attributes, whatever their dtypes."""
        names = [name for name in self.attributes if name not in without]
        text = ", ".join(f"{name}={self.attributes[name]}" for name in names)
        return re.sub(r"\.0\b", "", text) or "no packing or fill value"

    def decode(self, stored: Any, dtype: numpy.dtype[Any]) -> Any:
        """Return the array `stored` unpacked as `dtype`, with NaN for missing values."""
        decoded = self._view(stored).astype(dtype)
        if dtype.kind != "f":
            return decoded
        numpy.putmask(decoded, self.find_missing(stored), numpy.nan)
        if "scale_factor" in self.attributes:
            decoded *= self.attributes["scale_factor"][0]
        if "add_offset" in self.attributes:
            decoded += self.attributes["add_offset"][0]
        return decoded

    def find_dtype(self, arrays: Iterable[Any]) -> numpy.dtype[Any]:
        """Return the dtype that holds the decoded values of the stored `arrays`."""
        if self.integer_dtype is None or any(self.find_missing(each).any() for each in arrays):
            return self.dtype
        return self.integer_dtype

    def find_missing(self, stored: Any) -> Any:
        """Return the mask of the missing values in the array `stored`."""
        values = self._view(stored)
        missing = numpy.zeros(stored.shape, bool)
        marks = {
            name: numpy.array(value, stored.dtype).view(values.dtype)
            for name, value in self.attributes.items()
            if name in MASKING and name not in self.unusable
        }
        if self.default_fill is not None:
            missing |= stored == self.default_fill
        for fill in (*marks.get("_FillValue", ()), *marks.get("missing_value", ())):
            missing |= values == fill
        low, high = marks.get("valid_range", (marks.get("valid_min"), marks.get("valid_max")))
        for limit, exceeds in (low, numpy.less), (high, numpy.greater):
            if limit is not None:
                missing |= exceeds(values, limit)
        return missing

    def has_marked_values(self, stored: Any) -> bool:
        """Return whether an attribute of an array that is not packed marks one of its values."""
        if len(self.attributes) == 1 and "_FillValue" in self.attributes and not self.unusable:
            return bool(numpy.count_nonzero(stored == self.attributes["_FillValue"][0]))  # faster
        return bool(self.find_missing(stored).any())

    def _view(self, stored: Any) -> Any:
        is_unsigned = "_Unsigned" in self.attributes
        return stored.view(stored.dtype.str.replace("i", "u")) if is_unsigned else stored


def read_attributes(dataset: h5py.Dataset) -> dict[str, Any]:
    """Return the attributes that this module knows, as flat arrays."""
    if not h5py.h5a.get_num_attrs(dataset.id):
        return {}
    names: list[bytes] = []
    h5py.h5a.iterate(dataset.id, names.append)
    return {
        name: numpy.ravel(dataset.attrs[name])
        for name in (name.decode(errors="replace") for name in names)
        if name in KNOWN or name.startswith("values_") and name.endswith(("_meta", "_kind"))
    }


def find_encoding(dataset: h5py.Dataset, found: dict[str, Any]) -> Encoding | None:
    """Return the encoding of a dataset with the attributes `found`, if it holds real numbers."""
    stored = dataset.dtype
    if stored.kind not in "iuf":
        return None
    attributes = _select_effective(found)
    unusable = [name for name in attributes if not _is_usable(name, found[name], stored)]
    factors = [found[name] for name in PACKING if name in attributes and name not in unusable]
    needs_floats = bool(attributes)  # for unpacked values, or for NaN

    type_code = stored.str[1:]  # without the byte order
    dtype = numpy.dtype(type_code)
    if stored.kind == "i" and _text(found, "_Unsigned") in ("true", "True"):
        attributes["_Unsigned"] = ["true"]
        dtype = numpy.dtype(type_code.replace("i", "u"))

    # Integers that are masked but not packed can stay integers while none is missing. A file with
    # both attributes of packing counts as packed, even if they are 1 and 0.
    integer_dtype = None
    if needs_floats:
        is_packed = bool(factors) or all(name in found for name in PACKING)
        if stored.kind != "f" and not is_packed:
            integer_dtype = dtype
        dtype = numpy.result_type(dtype, numpy.float32, *factors)

    has_own_fill = "_FillValue" in found and "_FillValue" not in unusable
    default_fill = None if has_own_fill else DEFAULT_FILLS.get(type_code)
    return Encoding(
        attributes=attributes,
        units=_text(found, "units") or _text(found, "value_type"),  # pandas' unit of time
        dtype=dtype,
        default_fill=default_fill,
        unusable=unusable,
        prefilled=bool(default_fill) and not attributes and _uses_fill(dataset, default_fill),
        integer_dtype=integer_dtype,
        legends=tuple((name, _text(found, name, count=None)) for name in LEGENDS if name in found),
    )


def _select_effective(found: dict[str, Any]) -> dict[str, list[Any]]:
    """Return the attributes of packing and masking, but for those that change no value."""
    attributes = {}
    for name in sorted(found.keys() & {*PACKING, *MASKING}):
        is_numeric = found[name].dtype.kind in "iuf"
        values = found[name].tolist() if is_numeric else [_text(found, name)]
        if not values:
            continue
        if name in PACKING and values == [PACKING[name]]:
            continue
        if name in MASKING and all(value != value for value in values):  # NaN needs no decoding
            continue
        attributes[name] = values
    return attributes


def find_columns(dataset: h5py.Dataset, found: dict[str, Any]) -> str:
    """Return a digest of the column names of a pandas block or table; '' for other data."""
    names = [found[name].tolist() for name in sorted(found) if name.endswith("_kind")]
    if block := "transposed" in found and re.fullmatch(r"(.*/block\d+)_values", dataset.name):
        names = numpy.ravel(dataset.file.get(f"{block[1]}_items")).tolist()
    return f"{crc32(repr(names).encode()):x}" if names else ""


def check_convention(dataset: h5py.Dataset, found: dict[str, Any]) -> Iterator[str]:
    """Refuse placeholders; yield a warning if the file's own library would convert the values."""
    if _text(found, "NAME").startswith("This is a netCDF dimension but not"):
        renamed = "/_nc4_non_coord_".join(dataset.name.rsplit("/", 1))  # a variable of that name
        key = repr(renamed) if renamed in dataset.file else "a variable"
        raise UsageError(f"{locate(dataset)} is a netCDF dimension without values; give {key}")
    if "MATLAB_empty" in found or {"shape", "value_type"} <= found.keys():
        raise UsageError(f"{locate(dataset)} is an empty array of MATLAB or pandas; leave it out")
    if "MATLAB_class" in found:
        yield (
            f"{locate(dataset)} is a MATLAB {_text(found, 'MATLAB_class')} array of size "
            f"{dataset.shape[::-1]}, read with its axes reversed; save samples along its last axis"
        )
    if kind := _text(found, "PSEUDOATOM"):
        content = "pickled objects" if kind == "object" else "strings"
        yield (
            f"{locate(dataset)} holds {content} of pandas or PyTables, which are read as numbers; "
            "save them as a table (format='table')"
        )
    if any(_text(found, name) == "category" for name in found if name.endswith("_meta")):
        yield f"{locate(dataset)} holds the codes of pandas categories; save their values instead"


def _uses_fill(dataset: h5py.Dataset, fill: float | None) -> bool:
    is_plain = not h5py.h5a.get_num_attrs(dataset.id) or not has_fill_value(dataset)
    return is_netcdf(dataset.id) or not is_plain and dataset.fillvalue == fill


def _text(found: dict[str, Any], name: str, count: int | None = 1) -> str:
    items = (item for item in found.get(name, ())[:count] if not isinstance(item, h5py.Empty))
    words = (item.decode(errors="replace") if isinstance(item, bytes) else item for item in items)
    return " ".join(map(str, words)).strip()


def _is_usable(name: str, value: Any, stored: numpy.dtype[Any]) -> bool:
    count = {"valid_range": 2, "missing_value": value.size}.get(name, 1)
    if value.dtype.kind not in "iuf" or value.size != count:
        return False
    with numpy.errstate(all="ignore"):
        return name in PACKING or numpy.array_equal(value.astype(stored), value, equal_nan=True)
