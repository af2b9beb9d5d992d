"""The arithmetic of folds: numpy's against float64, the native kernels' against numpy's bits."""

import ctypes
import runpy
import subprocess
import time
from ctypes import Structure, c_char_p, c_double, c_float, c_int64, c_void_p
from pathlib import Path

import numpy as np
import pytest

from mpitrain.executors.runners.dtypes import DTYPES, OPS, check_op
from mpitrain.executors.runners.folds import fold, narrow, scale, widen

BUILD = runpy.run_path(str(Path(__file__).parents[3] / "native" / "build.py"))
BUILT = BUILD["OUTPUT"]
VARIANTS = ["plain", "avx2", "avx512"]  # with vectors of 16, 32 and 64 bytes
UFUNCS = {"sum": np.add, "mean": np.add, "prod": np.multiply, "max": np.maximum, "min": np.minimum}
PAIRS = [
    (op, name)
    for name, dtype in DTYPES.items()
    for op in OPS
    if not (op == "mean" and dtype.kind in ("int", "bool"))
    and not (op in ("max", "min") and dtype.kind == "complex")
]
SPECIAL = [
    0.0,
    -0.0,
    1.0,
    -1.0,
    np.inf,
    -np.inf,
    np.nan,
    1e-7,
    -6e-8,
    65504.0,
    65519.0,
    65520.0,
    3.4e38,
    1e-45,
    2.0**-126,
]


def bits(dtype, array):
    """Return the bits of `array`, every NaN as one value: payloads are not specified."""
    values = widen(dtype, array)
    parts = values.view(values.real.dtype) if dtype.kind == "complex" else values
    raw = np.ascontiguousarray(array).view(f"u{min(array.itemsize, parts.itemsize)}").copy()
    if dtype.kind in ("float", "half", "complex"):
        raw[np.isnan(parts)] = 0x7FFF
    return raw


def samples(dtype, count, seed):
    """Return `count` values of `dtype`: special ones, then every magnitude."""
    draw = np.random.default_rng(seed)
    if dtype.kind == "bool":
        return draw.integers(0, 2, count).astype(bool)
    if dtype.kind == "int":
        return draw.integers(0, 256, count * dtype.itemsize, np.uint8).view(dtype.storage)
    width = 2 if dtype.kind == "complex" else 1
    values = draw.normal(size=count * width) * 10.0 ** draw.integers(-6, 6, count * width)
    special = draw.random(count * width) < 0.1
    values[special] = draw.choice(SPECIAL, special.sum())
    with np.errstate(all="ignore"):
        if width == 2:
            return values.view(np.complex128).astype(dtype.storage)
        if dtype.kind == "half":
            return narrow(dtype, values.astype(np.float32))
        return values.astype(dtype.storage)


@pytest.mark.parametrize("op, name", PAIRS)
def test_numpy_fold_is_the_op_in_float64_on_small_integers(op, name):
    dtype = DTYPES[name]
    draw = np.random.default_rng(7)
    parts = draw.integers(0, 2 if dtype.kind == "bool" else 4, (4, 1000))
    want = UFUNCS[op].reduce(parts).astype(np.float64)
    want = np.minimum(want, 1) if dtype.kind == "bool" else want
    stored = [
        narrow(dtype, p.astype(np.float32)) if name == "bfloat16" else p.astype(dtype.storage)
        for p in parts
    ]
    divides = op == "mean" and dtype.kind != "half"
    fold(op, dtype, stored[0], stored[1:], 4 if divides else None)
    assert np.array_equal(widen(dtype, stored[0]).real, want / 4 if divides else want)


@pytest.mark.parametrize("name", ["float16", "bfloat16"])
def test_a_fold_of_halves_rounds_once_to_nearest_even(name):
    dtype = DTYPES[name]
    one, ulp = np.float32(1), np.float32(2.0**-10 if name == "float16" else 2.0**-7)
    stored = [narrow(dtype, np.array([v], np.float32)) for v in (one, ulp / 2, ulp / 2, ulp / 2)]
    fold("sum", dtype, stored[0], stored[1:])
    assert widen(dtype, stored[0])[0] == 1 + 2 * ulp  # 1 + 1.5 ulp, a tie, goes to even


def test_narrowing_to_bfloat16_is_the_nearest_value_and_even_in_ties():
    exact = np.arange(0x3F80, 0x4100, dtype=np.uint16)
    low, high = (widen(DTYPES["bfloat16"], part) for part in (exact[:-1], exact[1:]))
    middle = (low.astype(np.float64) + high) / 2
    below = np.nextafter(middle.astype(np.float32), np.float32(0))
    above = np.nextafter(middle.astype(np.float32), np.float32(9))
    even = np.where(exact[:-1] % 2, exact[1:], exact[:-1])
    assert np.array_equal(narrow(DTYPES["bfloat16"], middle.astype(np.float32)), even)
    assert np.array_equal(narrow(DTYPES["bfloat16"], below), exact[:-1])
    assert np.array_equal(narrow(DTYPES["bfloat16"], above), exact[1:])


@pytest.mark.parametrize("op", ["max", "min"])
def test_max_and_min_propagate_nan_and_order_the_zeros(op):
    dtype = DTYPES["float32"]
    a = np.array([np.nan, 1, 0.0, -0.0, 5], np.float32)
    b = np.array([1, np.nan, -0.0, 0.0, 7], np.float32)
    for x, y in ((a.copy(), b), (b.copy(), a)):
        fold(op, dtype, x, [y])
        assert np.isnan(x[:2]).all()
        assert not np.signbit(x[2:4]).any() if op == "max" else np.signbit(x[2:4]).all()
        assert x[4] == (7 if op == "max" else 5)


def test_scaled_halves_have_a_mean_where_their_sum_overflows():
    dtype = DTYPES["float16"]
    parts = [np.full(3, 60000, np.float16) for _ in range(4)]
    for part in parts:
        scale(dtype, part, 4)
    fold("mean", dtype, parts[0], parts[1:])
    assert (parts[0] == 60000).all()


# ---- native --------------------------------------------------------------------------------------


class Folds(Structure):
    """struct mt_folds."""

    _fields_ = [
        ("name", c_char_p),
        ("kernels", c_void_p * 12 * 5),
        ("scalers", c_void_p * 12),
        ("copy", c_void_p),
        ("add_pair", c_void_p * 12),
        ("scaled_sum_bf16", c_void_p),
    ]


KERNEL = ctypes.CFUNCTYPE(None, c_void_p, c_void_p, c_int64, c_int64, c_double)
SCALER = ctypes.CFUNCTYPE(None, c_void_p, c_int64, c_double)
COPY = ctypes.CFUNCTYPE(None, c_void_p, c_void_p, c_int64)
ADD_PAIR = ctypes.CFUNCTYPE(None, c_void_p, c_void_p, c_int64, c_float)


@pytest.fixture(scope="module")
def library():
    if not BUILT.exists():
        pytest.skip("the native part is not built: make native")
    library = ctypes.CDLL(str(BUILT))
    library.mt_variant.restype = library.mt_faster.restype = ctypes.POINTER(Folds)
    return library


@pytest.fixture(scope="module", params=VARIANTS)
def kernels(request, library, tmp_path_factory):
    """One build of the kernels. If the processor lacks it, the compiler emulates its vectors."""
    number = VARIANTS.index(request.param)
    if variant := library.mt_variant(c_int64(number)):
        assert variant.contents.name.decode() == request.param
        return variant.contents
    path = tmp_path_factory.mktemp("emulated") / "folds.so"
    flags = [*BUILD["FLAGS"], "-O1", "-shared", f"-DVECTOR={16 << number}", "-DMT_VARIANT=emulated"]
    command = [*BUILD["compiler"](), *flags, BUILD["HERE"] / "folds.c", "-o", path]
    subprocess.run(command, check=True, timeout=120)
    return Folds.in_dll(ctypes.CDLL(str(path)), "mt_folds_emulated")


@pytest.mark.parametrize("name, winner", [("float32", b"narrow"), ("bfloat16", b"wide")])
def test_the_faster_build_is_chosen_for_each_dtype(library, name, winner):
    slow, builds = ADD_PAIR(lambda *_: time.sleep(0.05)), []
    for label, weakness in (b"narrow", "bfloat16"), (b"wide", "float32"):
        build = Folds.from_buffer_copy(library.mt_variant(c_int64(0)).contents)
        build.name = label
        build.add_pair[DTYPES[weakness].code] = ctypes.cast(slow, c_void_p)
        builds.append(ctypes.pointer(build))
    assert library.mt_faster(*builds, c_int64(DTYPES[name].code)).contents.name == winner


def test_a_copy_writes_exactly_its_bytes(kernels):
    source = samples(DTYPES["uint8"], 5000, 0) | 1
    for nbytes in (0, 63, 64, 4099):
        target = np.zeros_like(source)
        COPY(kernels.copy)(target.ctypes.data + 3, source.ctypes.data + 1, nbytes)
        assert np.array_equal(target[3:][:nbytes], source[1:][:nbytes])
        assert np.count_nonzero(target) == nbytes


def mean_in_passes(dtype, parts, divisor):
    parts = [part.copy() for part in parts]
    for part in parts if dtype.kind == "half" else ():
        scale(dtype, part, divisor)
    fold("mean", dtype, parts[0], parts[1:], None if dtype.kind == "half" else divisor)
    return bits(dtype, parts[0])


def check_pair(kernels, dtype, parts, divisor):
    want = mean_in_passes(dtype, parts, divisor)
    a, b = (np.pad(part, 1, constant_values=value) for value, part in enumerate(parts))
    add_pair = ADD_PAIR(kernels.add_pair[dtype.code])
    add_pair(a[1:].ctypes.data, b[1:].ctypes.data, len(want), 1 / divisor)
    for value, got in enumerate((a, b)):
        assert np.array_equal(bits(dtype, got[1:-1]), want) and got[0] == got[-1] == value


@pytest.mark.parametrize("name", ["float32", "bfloat16"])
@pytest.mark.parametrize("divisor", [1, 2])
def test_the_sum_of_a_pair_has_the_bits_of_separate_passes(kernels, name, divisor):
    for count in (0, 1, 31, 5001):
        parts = [samples(DTYPES[name], count, seed) for seed in (0, 1)]
        check_pair(kernels, DTYPES[name], parts, divisor)


@pytest.mark.parametrize("divisor", [1, 2, 3])
def test_fused_bfloat16_sums_have_the_bits_of_separate_passes(kernels, divisor):
    dtype, every = DTYPES["bfloat16"], np.arange(65537).astype(np.uint16)
    # Neighbors give ties and overflows, their negatives cancel, and 1 is the least subnormal.
    others = [every + np.uint16(step) for step in (0, 1, 0x183, 0x400, 0x8000, 0x8001)]
    for other in (*others, np.ones_like(every)):
        check_pair(kernels, dtype, [every, other], divisor)
    got, sources = every.copy(), (c_void_p * 3)(*(other.ctypes.data for other in others[1:4]))
    KERNEL(kernels.scaled_sum_bf16)(got.ctypes.data, sources, 3, len(got), divisor)
    assert np.array_equal(bits(dtype, got), mean_in_passes(dtype, [every, *others[1:4]], divisor))


def native_fold(kernels, op, dtype, target, sources, divisor=1):
    places = (c_void_p * len(sources))(*(source.ctypes.data for source in sources))
    KERNEL(kernels.kernels[OPS[op]][dtype.code])(
        target.ctypes.data, places, len(sources), len(target), divisor
    )


@pytest.mark.long
@pytest.mark.parametrize("op, name", PAIRS)
def test_native_folds_leave_numpys_bits(kernels, op, name):
    dtype = DTYPES[name]
    for count, n in ((0, 1), (1, 1), (7, 2), (2049, 3), (70001, 1)):
        parts = [samples(dtype, count + 1, seed)[1:] for seed in range(n + 1)]
        want, got = parts[0].copy(), parts[0].copy()
        divisor = 3 if op == "mean" and dtype.kind != "half" else None
        fold(op, dtype, want, parts[1:], divisor)
        native_fold(kernels, op, dtype, got, parts[1:], divisor or 1)
        assert np.array_equal(bits(dtype, got), bits(dtype, want)), (count, n)


@pytest.mark.parametrize("name", ["float16", "bfloat16"])
def test_native_scaling_leaves_numpys_bits_for_every_half(kernels, name):
    dtype = DTYPES[name]
    every = np.arange(65536).astype(np.uint16).view(dtype.storage)
    for divisor in (1, 2, 3, 1024):
        want, got = every.copy(), every.copy()
        scale(dtype, want, divisor)
        SCALER(kernels.scalers[dtype.code])(got.ctypes.data, len(got), divisor)
        assert np.array_equal(bits(dtype, got), bits(dtype, want))


def test_native_float16_rounds_every_exponent_as_numpy_does(kernels):
    dtype = DTYPES["float16"]
    every = np.arange(65536).astype(np.uint16).view(np.float16)
    for factor in (0.5, 3.0, 1e-3, 900.0, 6e4):
        parts = [every.copy(), np.full(65536, factor).astype(np.float16)]
        want, got = parts[0].copy(), parts[0].copy()
        fold("prod", dtype, want, parts[1:])
        native_fold(kernels, "prod", dtype, got, parts[1:])
        assert np.array_equal(bits(dtype, got), bits(dtype, want))


def test_the_table_has_a_kernel_exactly_where_an_op_takes_a_dtype(kernels):
    allowed = {(op, name) for op in OPS for name, dtype in DTYPES.items() if takes(op, dtype)}
    there = {
        (op, name)
        for op, row in OPS.items()
        for name, dtype in DTYPES.items()
        if kernels.kernels[row][dtype.code]
    }
    assert there == allowed == set(PAIRS)


def takes(op, dtype):
    """Say whether check_op lets `op` reduce `dtype`."""
    try:
        return check_op(op, dtype) == op
    except ValueError:
        return False
