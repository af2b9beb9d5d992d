"""Element types: torch's name, bytes, and the HDF5 type that shows the same numbers bit for bit.

h5py is imported only by `hdf5_type`.
"""

from mpitrain.errors import UsageError

# name: (bytes, numpy dtype that has this HDF5 type in h5py) or
#       (bytes, (sign bit, exponent at, exponent bits, mantissa bits, bias))
DTYPES = {
    "float64": (8, "<f8"), "float32": (4, "<f4"), "float16": (2, "<f2"),
    "bfloat16": (2, (15, 7, 8, 7, 127)),
    "float8_e4m3fn": (1, (7, 3, 4, 3, 7)), "float8_e4m3fnuz": (1, (7, 3, 4, 3, 8)),
    "float8_e5m2": (1, (7, 2, 5, 2, 15)), "float8_e5m2fnuz": (1, (7, 2, 5, 2, 16)),
    "complex64": (8, "<c8"), "complex128": (16, "<c16"),
    "int64": (8, "<i8"), "int32": (4, "<i4"), "int16": (2, "<i2"), "int8": (1, "i1"),
    "uint64": (8, "<u8"), "uint32": (4, "<u4"), "uint16": (2, "<u2"), "uint8": (1, "u1"),
    "bool": (1, "?"),
}
# Of the types whose NaNs lie above all other magnitudes: (bytes of a float, bits of the largest
# magnitude that is no NaN).
NAN_ABOVE = {
    "float64": (8, 0x7FF << 52), "float32": (4, 0x7F80_0000), "float16": (2, 0x7C00),
    "bfloat16": (2, 0x7F80), "float8_e4m3fn": (1, 0x7E), "float8_e5m2": (1, 0x7C),
    "complex64": (4, 0x7F80_0000), "complex128": (8, 0x7FF << 52),
}


def dtype_name(array, path):
    """Return name and bytes of the elements of a tensor or array; `path` is for errors."""
    name = str(array.dtype).removeprefix("torch.")
    if name not in DTYPES:
        raise UsageError(f"{path} has dtype {name}, which a checkpoint cannot hold; it holds "
                         + ", ".join(DTYPES))
    return name, DTYPES[name][0]


def hdf5_type(name, itemsize):
    """Return the HDF5 type of elements `name`; itemsize matters for text only."""
    import h5py
    import numpy

    if name == "text":
        text = h5py.h5t.C_S1.copy()
        text.set_size(itemsize)
        text.set_strpad(h5py.h5t.STR_NULLPAD)
        return text
    kind = DTYPES[name][1]
    if isinstance(kind, str):
        return h5py.h5t.py_create(numpy.dtype(kind))
    sign, exponent_at, exponent_bits, mantissa_bits, bias = kind
    real = h5py.h5t.IEEE_F32LE.copy()
    real.set_fields(sign, exponent_at, exponent_bits, 0, mantissa_bits)
    real.set_precision(sign + 1)
    real.set_size(itemsize)
    real.set_ebias(bias)
    return real
