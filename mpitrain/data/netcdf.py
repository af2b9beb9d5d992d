"""Gives a netCDF-4 variable the shape that netCDF gives it.

An unlimited dimension is as long as the longest variable that uses it. HDF5 stores each variable
only as far as it was written, and netCDF reads the rest as its fill value.
"""

from __future__ import annotations

import contextlib
from typing import Any

import h5py
import numpy

from mpitrain.data.hdf5_storage import has_fill_value

BYTE_FILLS = {"i1": -127, "u1": 255}  # not masked, since bytes have no value to spare
DEFAULT_FILLS = {
    "i2": 1 - 2**15,
    "i4": 1 - 2**31,
    "i8": 2 - 2**63,
    "u2": 2**16 - 1,
    "u4": 2**32 - 1,
    "u8": 2**64 - 2,
    "f4": 1.875 * 2**122,
    "f8": 1.875 * 2**122,
}


def is_netcdf(dataset: h5py.h5d.DatasetID) -> bool:
    """Return whether netCDF wrote a dataset. Its older versions do not mark the file."""
    has_id = h5py.h5a.exists(dataset, b"_Netcdf4Dimid")
    return has_id or h5py.h5a.exists(dataset, b"_NCProperties", obj_name=b"/")


def find_shape(dataset: h5py.Dataset, lengths: dict[object, int]) -> tuple[int, ...]:
    """Return the shape of any dataset. `lengths` caches the dimensions of its file."""
    shape = list(dataset.shape)
    for axis in (axis for axis, limit in enumerate(dataset.maxshape) if limit is None):
        # An axis may have no scale, and copying or deleting with h5py leaves broken references.
        with contextlib.suppress(AttributeError, LookupError, OSError, RuntimeError, ValueError):
            is_own = axis == 0 and dataset.is_scale
            scale = dataset.id if is_own else h5py.h5ds.iterate(dataset.id, axis, lambda id: id)
            if scale and is_netcdf(scale):
                lengths[scale] = lengths.get(scale) or _find_length(h5py.Dataset(scale))
                shape[axis] = max(shape[axis], lengths[scale])
    return tuple(shape)


def _find_length(scale: h5py.Dataset) -> int:
    users = scale.attrs.get("REFERENCE_LIST", ())
    lengths = [h5py.h5r.dereference(user, scale.id).shape[axis] for user, axis in users]
    return max([len(scale), *lengths])


def pad(stored: Any, dataset: h5py.Dataset, shape: tuple[int, ...]) -> Any:
    """Return the values `stored` of a variable, extended to `shape` with its fill value."""
    padded = numpy.zeros(shape, stored.dtype)
    if has_fill_value(dataset) or stored.dtype.kind == "O":
        padded.fill(dataset.fillvalue)
    elif fill := (DEFAULT_FILLS | BYTE_FILLS).get(stored.dtype.str[1:]):
        padded.fill(fill)
    padded[tuple(map(slice, stored.shape))] = stored
    return padded
