"""Verbs and training on device memory that MPI itself reads: on a device that is none, no GPU.

The fake device's memory is host memory, so any MPI takes pointers to it.
"""

import pytest
import torch
from fake_device import FakeDevice, a_device, on_device
from fake_mistakes import Held, Undetected, UndetectedNoProducer

from mpitrain.executors.devices.aware import Aware

pytest.register_assert_rewrite("device_verbs", "device_training")
from device_training import *  # noqa: E402, F403
from device_verbs import *  # noqa: E402, F403

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.long]


@pytest.fixture
def device(monkeypatch, comm):
    monkeypatch.setattr(comm.caller, "aware", True)
    with a_device(monkeypatch, comm, FakeDevice(comm.rank)) as made:
        yield made


@pytest.mark.parametrize("algorithm", ["ring", "recursive_doubling", "rabenseifner"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_it_leaves_the_bits_of_host_memory_and_copies_nothing(comm, device, algorithm, dtype):
    values = torch.randn(5000, generator=torch.Generator().manual_seed(comm.rank)).to(dtype)
    x = on_device(values)
    work = comm.all_reduce(x, "mean", algorithm, async_op=True)
    assert isinstance(work.crossing, Aware)
    work.wait()
    expected = comm.all_reduce(values.clone(), "mean", algorithm)
    assert torch.equal(device.read(x), expected)
    assert device.copied_in == device.copied_out == 0


def test_several_are_under_way_at_once(comm, device):
    xs = [on_device(torch.full((3000,), float(place + comm.rank))) for place in range(6)]
    works = [comm.all_reduce(x, async_op=True) for x in xs]
    for place in (3, 0, 5, 1, 4, 2):
        works[place].wait()
        assert (device.read(xs[place]) == sum(place + rank for rank in range(comm.size))).all()


class NoFold(Held):
    """The next round does not wait for the folds of the one before it."""

    def compute(self, function, tensors, after):
        super().compute(function, tensors, after)
        return after


@pytest.mark.parametrize(
    "faulty, right", [(Undetected, True), (UndetectedNoProducer, False), (NoFold, False)]
)
def test_an_omitted_event_is_found(comm, monkeypatch, faulty, right):
    monkeypatch.setattr(comm.caller, "aware", True)
    with a_device(monkeypatch, comm, faulty(comm.rank)) as device:
        x = on_device(torch.zeros(500))
        device.later(x, comm.rank + 1.0)
        comm.all_reduce(x, algorithm="ring", async_op=True).wait()
        found = comm.all_gather_object(
            bool((device.read(x) == comm.size * (comm.size + 1) / 2).all())
        )
        assert all(found) == right
