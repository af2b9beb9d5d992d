"""Training and verbs where streams wait for the host: on a device that is none, no GPU.

Its streams are threads, so that a gate stops nothing but them.
"""

import pytest
import torch
from fake_device import FakeDevice, a_device, on_device

from mpitrain.executors.devices.gates import Gates

pytest.register_assert_rewrite("device_training")
from device_training import *  # noqa: E402, F403

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.long]


@pytest.fixture
def device(monkeypatch, comm):
    library = getattr(comm.caller.engine.runner, "library", None)
    if library is None:
        pytest.skip("the gates are in the native part, which is not used here")
    monkeypatch.setattr(comm.caller, "gates", library)
    with a_device(monkeypatch, comm, FakeDevice(comm.rank)) as made:
        yield made


def test_wait_does_not_wait_for_the_other_ranks(comm, device):
    """The others begin only when rank 0 has come back from it, and says so in another lane."""
    x, word, lane = on_device(torch.full((1000,), comm.rank + 1.0)), torch.ones(1), comm.lane("go")
    if comm.rank:
        lane.all_reduce(word).wait()
    work = comm.all_reduce(x, async_op=True)
    assert isinstance(work.crossing.device, Gates)
    work.wait()
    if comm.rank == 0:
        lane.all_reduce(word).wait()
    assert (device.read(x) == comm.size * (comm.size + 1) / 2).all()
