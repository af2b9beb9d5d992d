"""How much memory host staging pins, by torch's own statistics, and when it reuses that memory."""

import pytest
import torch
from patience import until

from mpitrain.executors.devices import device as devices

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.each_transport]
SLOW = 200_000_000  # clock cycles: longer than a small all-reduce


@pytest.fixture
def staging(device, monkeypatch):
    """A new TorchDevice, which has pinned nothing yet."""
    made = devices.TorchDevice(device.where)
    monkeypatch.setitem(devices._made, device.where, made)
    yield made
    torch.cuda.synchronize()


def pinned_bytes():
    return torch.cuda.host_memory_stats().get("allocated_bytes.current", 0)


@pytest.mark.parametrize("device", ["through_host_memory", "by_gates"], indirect=True)
def test_all_bucket_assignments_together_pin_at_most_1_4_times_the_gradients(comm, device, staging):
    """The host runs ahead where it can. Each size of bucket is just above a power of two."""
    gradients = device.on(torch.full((9 << 20,), float(comm.rank == 0)))
    torch._C._host_emptyCache()
    before = pinned_bytes()
    for count in (1, 8, 16):
        works = [comm.all_reduce(bucket, async_op=True) for bucket in gradients.chunk(count)]
        for work in works:
            work.wait()
    assert (device.read(gradients) == comm.size**2).all()
    ratio = (pinned_bytes() - before) / gradients.nbytes
    assert ratio <= 1.4


@pytest.mark.parametrize("device", ["through_host_memory"], indirect=True)
def test_memory_is_not_overwritten_before_a_late_copy_out(comm, device, staging):
    first, second = (device.on(torch.full((100,), value)) for value in (1.0, 5.0))
    with torch.cuda.stream(staging._outward):
        torch.cuda._sleep(SLOW)
    work = comm.all_reduce(first, async_op=True)
    until(lambda: work.done() or work.ended)
    comm.all_reduce(second)
    work.wait()
    assert (device.read(first) == comm.size).all()


@pytest.mark.parametrize("device", ["by_gates"], indirect=True)
def test_a_transfer_does_not_wait_for_memory_behind_another_streams_gate(comm, device, staging):
    """The other ranks begin the first all-reduce only when the second has ended."""
    lanes = [comm.lane(name) for name in ("one", "two")]
    first, second = (device.on(torch.full((100,), value)) for value in (1.0, 5.0))
    torch.cuda.synchronize()
    if comm.rank == 0:
        lanes[0].all_reduce(first, op="sum").wait()
    with torch.cuda.stream(torch.cuda.Stream(device.where)):
        lanes[1].all_reduce(second, op="sum").wait(timeout=20, block=True)
    if comm.rank != 0:
        lanes[0].all_reduce(first, op="sum").wait()
    assert (device.read(first) == comm.size).all()
    assert (device.read(second) == 5 * comm.size).all()
