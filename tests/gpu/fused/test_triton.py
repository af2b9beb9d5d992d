"""The Triton kernels: interpreted on CPU tensors, and compiled for GPUs. `tests/run.py triton`."""

import ctypes
import os
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from mpitrain.comm import group_channel
from mpitrain.compressors import (
    QSGD,
    TABLE,
    Int4,
    Int8,
    RankContext,
    assign_compressors,
    fused,
    native,
    rows,
)
from mpitrain.compressors.exchange import two_step_as
from mpitrain.compressors.hierarchical import Hierarchy
from mpitrain.compressors.pipeline import run_whole
from mpitrain.compressors.stats import Meter
from mpitrain.gradients.arena import Arena
from mpitrain.transports.compressed import CompressedTransport
from tests.pure.compressors.test_compressors import meaned, normal
from tests.pure.compressors.test_log_blocks import round_trip, uneven_blocks
from tests.pure.synchronizers import test_kernels as rounds
from tests.pure.synchronizers import test_lean_state as lean

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")  # numpy's, in the interpreter
NAMES = "bf16", "fp16", "int8", "int4", "int1", "qsgd", "terngrad", "sign", "ef_sign"
CODECS = [*(TABLE[name]() for name in NAMES), Int4("stochastic", seed=-3), QSGD(1, seed=1 << 40)]
# The dtypes differ only in the load and the store, so the codecs take turns in using them.
PAIRS = [*zip(CODECS, cycle(fused.DTYPES)), (Int8(), torch.bfloat16)]
each_dtype = pytest.mark.parametrize("dtype", fused.DTYPES, ids=str)


@pytest.fixture(autouse=True)
def interpreter(monkeypatch):
    monkeypatch.setenv("TRITON_INTERPRET", "1")
    monkeypatch.setenv("MPITRAIN_TRITON", "1")
    assert native.library()
    from triton.runtime import interpreter

    def create_fma(_, x, y, z):  # its own rounds the product
        return interpreter.TensorHandle(exact_fma(x.data, y.data, z.data), z.dtype.scalar)

    monkeypatch.setattr(interpreter.InterpreterBuilder, "create_fma", create_fma)


def exact_fma(*arrays):
    fmaf = ctypes.CFUNCTYPE(*[ctypes.c_float] * 4)(("fmaf", ctypes.CDLL("libm.so.6")))
    return numpy.vectorize(fmaf, otypes=[numpy.float32])(*(x.astype(object) for x in arrays))


@pytest.fixture
def first_use(monkeypatch):
    monkeypatch.setattr(fused, "checked_kernels", {})
    monkeypatch.setattr(fused, "DEVICE_TYPE", "cpu")


@contextmanager
def only_triton(*codecs):
    """Give CPU tensors to the kernels, and fail if any go to the other code after the check."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fused, "DEVICE_TYPE", "cpu")
        patch.setattr(native, "library", lambda: None)  # as on a GPU, check against torch
        for dtype in fused.DTYPES:
            assert all(rows.kernels_for(codec, torch.ones(1, dtype=dtype)) for codec in codecs)
        patch.delattr(native, "try_rows")
        yield


def assert_same_bits(actual, expected):
    pair = actual.float(), expected.to(actual.dtype).float()
    assert torch.equal(*(x.where(x == x, torch.nan).view(torch.int32) for x in pair))


def extreme_values(count):
    """Return values from denormal to overflowing, with NaN and both infinities."""
    values = normal(count) * torch.logspace(-46, 38, count)
    values[300:305] = -0.0
    values[650], values[950], values[1420] = torch.nan, torch.inf, -torch.inf
    return values


@pytest.mark.parametrize("codec, dtype", PAIRS, ids=repr)
def test_uneven_chunks_have_the_bits_of_the_c_kernels(codec, dtype):
    def convert(values):
        bounds, ctx = (0, 300, 600, 900, 900, 1412, 1924, 2001), RankContext(3, 7, 9, 1 << 33)
        messages = torch.zeros(7, codec.length(512), dtype=torch.uint8)
        residual, decoded, total = torch.ones(2001), torch.ones_like(values), torch.ones(300)
        rows.encode_chunks(codec, values, messages, residual, ctx, bounds)
        rows.decode_chunks(codec, messages, decoded, bounds, ((0, 1), (700, 1000), (1002, 1003)))
        codec.sum(messages[:3], total)
        return messages[[0, 1, 3, 6]], residual, decoded, total  # the rows without NaN payloads

    values = extreme_values(2001).to(dtype)
    expected = convert(values.float())
    with only_triton(codec):
        for actual, its in zip(convert(values), expected, strict=True):
            assert_same_bits(actual, its)


@each_dtype
@pytest.mark.parametrize("codec", [Int8(), Int4(), Int8("stochastic")], ids=repr)
def test_logarithmic_levels_have_the_bits_of_the_c_kernels(codec, dtype):
    values = uneven_blocks().to(dtype).flatten()[:-7]
    expected = round_trip(codec, values.float())

    with only_triton(codec):
        message, residual = torch.zeros_like(expected[2]), torch.empty(len(values))
        codec.encode(values, message, residual)
        codec.sum(message[None], values)

    assert torch.equal(message, expected[2])
    assert_same_bits(values, expected[0])
    assert_same_bits(residual, expected[1])


@pytest.mark.parametrize(
    "name, dtype, size, count",
    [
        *((name, torch.float32, 3, 1100) for name in NAMES),
        *((name, torch.bfloat16, 3, 1100) for name in ("int8", "fp16", "terngrad")),
        ("int8", torch.bfloat16, 5, 500),  # ranks without a chunk
        ("int8", torch.bfloat16, 5, 250),  # a dense all-reduce
        ("int4", torch.float32, 9, 250),
    ],
    ids=str,
)
def test_an_exchange_has_the_bits_of_the_c_kernels(name, dtype, size, count):
    codec, segments = TABLE[name](), [(0, 100), (128, 200), (210, count - 7)]
    values = normal(size, count).to(dtype)
    values[1, 1090:1091] = torch.inf  # must not reach the padding of its block
    expected = values.float().clone()
    residual, its_residual = torch.ones(2, size, count) if codec.feedback else (None, None)
    nbytes = meaned(codec, expected, its_residual, segments, turn=4)

    exchange = partial(codec.talk if name == "int1" else partial(two_step_as, torch.float32), codec)
    in_float32 = SimpleNamespace(talk=lambda _, *arguments: exchange(*arguments))
    with only_triton(codec, getattr(codec, "mean_compressor", codec)):
        assert meaned(in_float32, values, residual, segments, turn=4) == nbytes

    assert_same_bits(values, expected)
    if codec.feedback:
        assert_same_bits(residual, its_residual)


@pytest.fixture
def launches(first_use, monkeypatch, caplog):
    """List the kernels that run. No check may fail."""
    names, launch = [], fused.launch
    monkeypatch.setattr(native, "library", lambda: None)
    monkeypatch.setattr(fused, "launch", lambda name, *x: names.append(name) or launch(name, *x))
    yield names
    assert all(fused.checked_kernels.values()), caplog.get_records("call")


@each_dtype
def test_the_sweeps_of_a_round_have_the_bits_of_torch(dtype, launches):
    param, anchor = rounds.hard_values(2)
    rounds.check_swap(param.to(dtype), anchor)
    for options in rounds.STEPS:
        param, delta, velocity = rounds.hard_values(3)
        rounds.check_step(param.to(dtype), delta, velocity, *options)
    rounds.check_step(None, *rounds.hard_values(2), *rounds.STEPS[3])
    rounds.check_swap(*torch.ones(2, 0))
    assert launches.count("swap_delta") == 1 + 1  # a check and a call
    assert launches.count("outer_step") == 4 + 6


def test_the_sweeps_of_state_in_8_bits_have_the_bits_of_numpy(launches):
    lean.check_narrow_step(torch.bfloat16)
    lean.check_narrow_step(None)
    lean.check_narrow_feedback()
    assert set(launches) == {"narrow_outer_step", "add_blocks", "store_blocks"}


def test_a_one_bit_exchange_with_feedback_takes_four_kernels(launches):
    rounds.check_exchange(TABLE["int1"](), 3, 1100, 0.85, 1 / 3, unused=100)
    launches.clear()
    rounds.check_exchange(TABLE["int1"](), 3, 1300, 0.85, 1 / 3)
    assert sorted(launches) == sorted(["add_decayed", "encode", "encode_mean", "decode"] * 3)


@pytest.mark.parametrize("what", ["outer_step", "the mean"])
def test_a_kernel_that_rounds_twice_is_not_used(what, first_use, monkeypatch, caplog):
    monkeypatch.setitem(globals(), "exact_fma", lambda x, y, z: x * y + z)
    if what == "outer_step":
        rounds.check_step(*rounds.hard_values(3), *rounds.STEPS[3])
    else:
        rounds.check_exchange(TABLE["int1"](), 3, 1100, 1.0, 1.0)
    (note,) = caplog.messages
    assert what in note and "differs from torch's" in note


def test_many_rows_are_averaged_in_rank_order():
    messages, (mean, expected) = normal(100, 40).half().view(torch.uint8), torch.ones(2, 40)
    messages[::7] = (1000 * normal(15, 40)).half().view(torch.uint8)
    rows.average_rows(codec := TABLE["fp16"](), messages, expected)
    with only_triton(codec):
        rows.average_rows(codec, messages, mean)
    assert_same_bits(mean, expected)


def make_parts(codec, shapes, dtype, device):
    params = [torch.empty(shape, dtype=dtype, device=device) for shape in shapes]
    codes = assign_compressors(codec, params, list(map(str, range(len(params)))))
    order = range(len(params))[::-1]
    arena = Arena(params, order, codes=codes, mapped=False, layout_only=device == "meta")
    return [part for bucket in arena.buckets if bucket.kind[2] for part in bucket.parts]


def reduce(codec, part, rank, size):
    """Run the exchange of a bucket, in which each collective returns what this rank gave it."""
    dense = SimpleNamespace(algorithm=None)
    transport = CompressedTransport(dense, None, RankContext(rank, size), None, None)
    steps, reply = transport._reduce(codec, part.span, transport._state(codec, part), None), None
    with pytest.raises(StopIteration):
        while True:
            collective, reply, _ = steps.send(reply)
            if collective == "all_gather" and not reply.is_meta:
                reply = reply[rank].repeat(size)


class Operations(TorchDispatchMode):
    """Lists the operations that would be kernels on a GPU."""

    def __init__(self):
        super().__init__()
        self.names = []

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        if not (function.is_view or "empty" in function.name()):
            self.names.append(function.name())
        return function(*args, **(kwargs or {}))


def gpt2_matrices(width=768):
    layer = [(3 * width, width), (width, width), (4 * width, width), (width, 4 * width)]
    return [(50257, width), (1024, width), *layer * 12]


@pytest.fixture
def operations(monkeypatch):
    """Count the Triton launches for meta tensors too."""
    operations = Operations()
    monkeypatch.setattr(fused, "DEVICE_TYPE", "meta")
    monkeypatch.setattr(fused, "is_usable", lambda *_: True)
    monkeypatch.setattr(
        fused.Kernels, "_launch", lambda _, name, *__: operations.names.append(name)
    )
    return operations


@each_dtype
@pytest.mark.parametrize("size", [2, 3, 8, 64, 100, 1000, 40_000])
@pytest.mark.parametrize("width", [768, 777], ids=["gpt2", "padded"])
def test_an_int8_bucket_takes_four_kernels(width, size, dtype, operations):
    for codec, rank in (Int8(), 0), (Int8("stochastic"), size - 1):
        parts = make_parts(codec, gpt2_matrices(width), dtype, "meta")
        operations.names.clear()
        with operations:
            for part in parts:
                reduce(codec, part, rank, size)
        assert parts and operations.names == ["encode", "decode"] * 2 * len(parts)


@pytest.mark.parametrize(("dtype", "kernels"), [(torch.float32, 5), (torch.bfloat16, 7)], ids=str)
def test_the_kernels_and_bytes_of_int8_on_eight_nodes_of_eight(dtype, kernels, operations):
    parts, meter = make_parts(codec := Int8(), gpt2_matrices(), dtype, "meta"), Meter(64)
    for rank in range(8):  # of the first node
        node, cross = (group_channel.Channel(r, 8, id, "meta", nccl=True) for r in (rank, 0))
        hierarchy = Hierarchy(0, 8, rank, 8, 8, node, node, [cross, cross])
        dense = SimpleNamespace(algorithm=None)
        transport = CompressedTransport(dense, None, RankContext(rank, 64), None, meter)
        with operations, mock.patch.object(group_channel, "dist"):
            for part in parts:
                steps = transport._reduce(
                    codec, part.span, transport._state(codec, part), hierarchy
                )
                run_whole(steps, None, meter, "", inference=False)
    assert len(operations.names) == 8 * kernels * len(parts)
    message = sum(part.span.numel() for part in parts) * (256 + 4) / 256
    assert meter.off_node == pytest.approx(2 * 7 / 8 * message, rel=0.005)


def test_a_bfloat16_bucket_gets_the_result_of_its_float32_copy():
    (part,), (expected,) = (make_parts(Int8(), [(67, 68)], torch.bfloat16, "cpu") for _ in "ab")
    part.span.copy_(expected.span.copy_(normal(len(part.span))))
    reduce(Int8(), expected, 0, 3)
    with only_triton(Int8()):
        reduce(Int8(), part, 0, 3)
    assert_same_bits(part.span, expected.span)


@pytest.mark.parametrize("fault", ["encode", "residual", "decode", "sum", "compiler"])
def test_a_faulty_kernel_falls_back_with_one_note(fault, first_use, monkeypatch, caplog):
    name = fault if fault in ("decode", "sum") else "encode"
    method = getattr(fused.Kernels, name)

    def faulty(kernels, *arguments):
        if fault == "compiler":
            raise RuntimeError("no compiler")
        method(kernels, *arguments)
        arguments[3 if fault == "residual" else 1].view(-1).view(torch.uint8)[0] ^= 1

    monkeypatch.setattr(fused.Kernels, name, faulty)
    values, expected, state = normal(3, 1100), normal(3, 1100), torch.get_rng_state()
    meaned(TABLE["terngrad"](), values)
    monkeypatch.undo()
    meaned(TABLE["terngrad"](), expected)

    (note,) = caplog.messages
    assert fault in note and "MPITRAIN_TRITON=0" in note
    assert torch.equal(values, expected) and torch.equal(state, torch.get_rng_state())


@pytest.mark.parametrize("reason", ["disabled", "not installed"])
def test_triton_is_optional(reason, first_use, monkeypatch, caplog):
    if reason == "disabled":
        monkeypatch.setenv("MPITRAIN_TRITON", "0")
    else:
        monkeypatch.setitem(sys.modules, "triton", None)
    assert not rows.kernels_for(Int8(), torch.ones(4)) and not caplog.messages


def test_other_codecs_and_tensors_take_the_torch_code(first_use):
    @dataclass(frozen=True)
    class Clipped(Int8):
        def encode_rows(self, values, *others):
            super().encode_rows(values.clamp(-1, 1), *others)

    values = torch.ones(4)
    assert rows.kernels_for(Int8(), values)
    assert not any(rows.kernels_for(codec, values) for codec in (Clipped(), TABLE["natural"]()))
    assert not any(rows.kernels_for(Int8(), x) for x in (values.double(), values[::2]))
    assert not rows.kernels_for(Int8(), values, residual=values.bfloat16())


def test_one_exact_binary_serves_all_sizes_on_nvidia_and_amd(tmp_path):
    cases = [f"{name}:float32" for name in NAMES] + ["int8:bfloat16", "fp16:bfloat16"]
    command = [sys.executable, Path(__file__).with_name("compile_kernels.py"), *cases]
    variables = os.environ | {"TRITON_INTERPRET": "0", "TRITON_CACHE_DIR": str(tmp_path)}
    output = subprocess.check_output(command, env=variables, text=True, timeout=300)
    assert output.split() == ["90", "gfx942"]
