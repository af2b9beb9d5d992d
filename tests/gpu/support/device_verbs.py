"""Verbs on device memory: what tests/gpu/mpi asks of a fake device, and tests/gpu/cuda of a GPU.

`device` is where they run: on(tensor) -> a copy there, read(tensor) -> a copy in host memory,
later(x, value): x gets the value on the current stream, and not at once; now(x) -> a copy of what
lies there, by no stream's leave.
"""

import time

import numpy as np
import pytest
import torch

from mpitrain.collectives.step import chunk_bounds

DTYPES = (
    torch.float64,
    torch.float32,
    torch.float16,
    torch.bfloat16,
    torch.complex64,
    torch.complex128,
    torch.int64,
    torch.int32,
    torch.int16,
    torch.int8,
    torch.uint8,
    torch.bool,
)
OPS = {"sum": np.sum, "mean": np.mean, "max": np.max, "min": np.min, "prod": np.prod}


def numbers(comm, count, dtype):
    """What every rank contributes: small integers, so that every result is exact."""
    whole = [
        torch.arange(count) % 3 + 1 + (rank if dtype.itemsize > 1 else rank % 2)
        for rank in range(comm.size)
    ]
    return [(values % 2 == 0) if dtype is torch.bool else values.to(dtype) for values in whole]


def fold(op, values):
    """Return numpy's answer, in a dtype wide enough."""
    dtype = values[0].dtype
    if dtype is torch.bool:
        every = np.stack([v.numpy() for v in values])
        return torch.from_numpy(every.any(0) if op in ("sum", "max") else every.all(0))
    wide = torch.complex128 if dtype.is_complex else torch.float64
    return torch.from_numpy(OPS[op](np.stack([v.to(wide).numpy() for v in values]), axis=0)).to(
        dtype
    )


@pytest.mark.few(7)
@pytest.mark.parametrize(
    "dtype, op",
    [
        (dtype, op)
        for dtype in DTYPES
        for op in OPS
        if not (op == "mean" and not (dtype.is_floating_point or dtype.is_complex))
        and not (op in ("max", "min") and dtype.is_complex)
    ],
    ids=str,
)
def test_all_reduce_on_a_device_equals_numpy(comm, device, dtype, op):
    values = numbers(comm, 150, dtype)
    x = device.on(values[comm.rank])
    assert comm.all_reduce(x, op=op) is x
    expected = fold(op, values)
    got = device.read(x)
    if op == "mean":  # a sum of rounded parts, where 1/size is not exact
        torch.testing.assert_close(got, expected, rtol=comm.size * torch.finfo(dtype).eps, atol=0)
    else:
        assert torch.equal(got, expected)


@pytest.mark.parametrize("count", [0, 1, 3, 1000])
@pytest.mark.parametrize("algorithm", ["auto", "ring", "library"])
def test_all_reduce_on_a_device_takes_any_length_and_algorithm(comm, device, count, algorithm):
    values = numbers(comm, count, torch.float32)
    x = device.on(values[comm.rank])
    comm.all_reduce(x, algorithm=algorithm)
    assert torch.equal(device.read(x), fold("sum", values))


@pytest.mark.smoke
@pytest.mark.each_transport
@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.bfloat16, torch.int64, torch.uint8], ids=str
)
@pytest.mark.parametrize("algorithm", ["auto", "library"])
def test_every_verb_on_a_device(comm, device, dtype, algorithm):
    count, last = 501, comm.size - 1
    values = numbers(comm, count, dtype)
    mine, total, bounds = values[comm.rank], fold("sum", values), chunk_bounds(count, comm.size)
    chunk = comm.reduce_scatter(device.on(mine), algorithm=algorithm)
    assert torch.equal(device.read(chunk), total[bounds[comm.rank] : bounds[comm.rank + 1]])
    every = comm.all_gather(device.on(mine), algorithm=algorithm)
    assert torch.equal(device.read(every), torch.stack(values))
    x = device.on(mine)
    assert comm.broadcast(x, root=last, algorithm=algorithm) is x
    assert torch.equal(device.read(x), values[last])
    x = device.on(mine)
    comm.reduce(x, root=last, algorithm=algorithm)
    assert torch.equal(device.read(x), total if comm.rank == last else mine)


def test_all_gather_v_and_all_to_all_on_a_device(comm, device):
    x = device.on(torch.full((100 * comm.rank, 2), comm.rank))
    expected = torch.cat([torch.full((100 * rank, 2), rank) for rank in range(comm.size)])
    assert torch.equal(device.read(comm.all_gather_v(x)), expected)
    x = torch.arange(comm.size * 130) + 1000 * comm.rank
    out = device.read(comm.all_to_all(device.on(x)))
    expected = [torch.arange(130) + 130 * comm.rank + 1000 * rank for rank in range(comm.size)]
    assert torch.equal(out, torch.cat(expected))


@pytest.mark.each_transport
def test_a_swap_on_a_device(comm, device):
    lane = comm.lane("swaps on a device")
    for shift in range(comm.size):
        to, source = (comm.rank + shift) % comm.size, (comm.rank - shift) % comm.size
        flat = device.on(torch.full((2 * 150,), float(comm.rank)))
        lane.swap(flat, to, source).wait()
        assert torch.equal(
            device.read(flat),
            torch.tensor([float(comm.rank), float(source)]).repeat_interleave(150),
        )


def test_strided_tensors_and_lists_are_copied_on_the_device(comm, device):
    base = device.on(torch.full((300, 4), -1.0))
    base[:, 1].fill_(comm.rank + 1.0)
    parts = [device.on(torch.full((3,), float(comm.rank))), device.on(torch.ones(2, 2))]
    comm.all_reduce(base[:, 1])
    assert comm.all_reduce(parts) is parts
    total = comm.size * (comm.size + 1) / 2
    base = device.read(base)
    assert (base[:, 1] == total).all() and (base[:, [0, 2, 3]] == -1).all()
    assert (device.read(parts[0]) == total - comm.size).all()
    assert (device.read(parts[1]) == comm.size).all()


@pytest.mark.each_transport
def test_what_the_stream_was_given_before_the_call_comes_first_and_what_comes_later_waits(
    comm, device
):
    for turn in range(5):
        x = device.on(torch.zeros(500))
        device.later(x, comm.rank + turn)
        work = comm.all_reduce(x, async_op=True)
        work.wait()
        x.mul_(2)
        total = comm.size * (comm.size - 1) + 2 * turn * comm.size
        assert (device.read(x) == total).all()


def test_several_operations_end_in_any_order_of_waiting(comm, device):
    xs = [device.on(torch.full((100 + 70 * i,), float(comm.rank + i))) for i in range(6)]
    lane = comm.lane("device buckets")
    works = [lane.all_reduce(x, op="sum") for x in xs]
    plain = torch.ones(10)  # host memory, in the same lane, between the others
    works.append(lane.all_reduce(plain, op="sum"))
    late = device.on(torch.ones(40))
    works.append(lane.all_reduce(late, op="sum"))
    for i in (3, 7, 0, 5, 1, 6, 4, 2):
        works[i].wait()
    for i, x in enumerate(xs):
        assert (device.read(x) == comm.size * (comm.size - 1) / 2 + comm.size * i).all()
    assert (plain == comm.size).all() and (device.read(late) == comm.size).all()


def test_wait_with_block_returns_when_the_result_is_there(comm, device):
    x = device.on(torch.full((500,), float(comm.rank)))
    work = comm.all_reduce(x, async_op=True)
    work.wait(block=True)
    assert work.done()
    assert (device.now(x) == comm.size * (comm.size - 1) / 2).all()


def test_done_says_when_the_result_is_there_and_does_not_wait(comm, device):
    x = device.on(torch.full((500,), float(comm.rank)))
    work = comm.all_reduce(x, async_op=True)
    deadline = time.monotonic() + 20
    while not work.done():
        assert time.monotonic() < deadline
    assert (device.now(x) == comm.size * (comm.size - 1) / 2).all()
    work.wait()
