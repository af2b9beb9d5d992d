"""Verbs and training where ranks read each other's device memory: on a device that is none, no GPU.

The fake device's windows lie in shared memory, which the other ranks map.
"""

import pytest
import torch
from fake_device import FakeDevice, a_device, on_device
from fake_mistakes import Held, Undetected, UndetectedNoProducer
from fake_streams import ended

from mpitrain.executors.devices.windows import Windows, windows_of

pytest.register_assert_rewrite("device_verbs", "device_training")
from device_training import *  # noqa: E402, F403
from device_verbs import *  # noqa: E402, F403

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.long]


@pytest.fixture
def device(monkeypatch, comm):
    monkeypatch.setattr(comm.caller, "mapped", True)
    with a_device(monkeypatch, comm, FakeDevice(comm.rank)) as made:
        yield made


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64], ids=str)
def test_it_leaves_the_bits_of_direct_in_host_memory(comm, device, dtype):
    values = torch.randn(5000, generator=torch.Generator().manual_seed(comm.rank)).to(dtype)
    x = on_device(values)
    work = comm.all_reduce(x, "mean", async_op=True)
    assert isinstance(work.crossing.device, Windows)
    work.wait()
    slots, comm.default_lane.slots = (
        comm.default_lane.slots,
        None,
    )  # by messages, which fold in that order
    try:
        expected = comm.all_reduce(values, "mean", "direct")
    finally:
        comm.default_lane.slots = slots
    assert torch.equal(device.read(x), expected)


def test_windows_serve_again(comm, device):
    windows = windows_of(device)
    for turn in range(6):
        x = on_device(torch.full((3_000,), float(comm.rank + turn)))
        comm.all_reduce(x)
        assert (device.read(x) == sum(rank + turn for rank in range(comm.size))).all()
    assert len(windows._free) <= 2 and not windows._lent


class NoRead(Held):
    """The others are told that this rank is ready before it has read."""

    def compute(self, function, tensors, after):
        super().compute(function, tensors, after)
        return ended()


@pytest.mark.parametrize(
    "faulty, right", [(Undetected, True), (UndetectedNoProducer, False), (NoRead, False)]
)
def test_an_omitted_event_is_found(comm, monkeypatch, faulty, right):
    monkeypatch.setattr(comm.caller, "mapped", True)
    with a_device(monkeypatch, comm, faulty(comm.rank)) as device:
        x = on_device(torch.zeros(100))
        device.later(x, comm.rank + 1.0)
        comm.all_reduce(x, async_op=True).wait()
        found = comm.all_gather_object(
            bool((device.read(x) == comm.size * (comm.size + 1) / 2).all())
        )
        assert all(found) == right
