"""Compressors, synchronizers and torch.distributed on the fake device. No GPU is used."""

import fake_device
import pytest
from fake_device import FakeDevice

pytest.register_assert_rewrite("device_backend", "device_methods")
from device_backend import *  # noqa: E402, F403
from device_methods import (  # noqa: E402
    DDP_METHODS,
    METHODS,
    assert_trains_as_on_the_cpu,
    with_ddp,
    with_optimizer,
)

pytestmark = pytest.mark.mpi(min_size=2)
RECOMMENDED = ["int8", "lean_diloco", "lean_diloco, overlap"]


@pytest.fixture
def device(monkeypatch, comm):
    # A bucket on the CPU also holds the control values, so its chunks have other bounds. From three
    # ranks on, the order of a sum depends on its chunk, unless the order is fixed.
    monkeypatch.setattr(comm.caller, "reproducible", comm.size > 2)
    comm.caller._calls.clear()
    made = fake_device.install(monkeypatch, FakeDevice(comm.rank))
    yield made
    comm.caller._calls.clear()
    made.close()


def cases(names, long):
    """A case takes a second, so most are rare. tests/pure has every compressor on the fake."""
    marks = dict.fromkeys([*long, *RECOMMENDED], pytest.mark.long)
    return [pytest.param(name, marks=marks.get(name, pytest.mark.rare)) for name in names]


@pytest.mark.parametrize("name", cases(METHODS, long=["power_sgd", "gossip+int8", "asp"]))
def test_a_method_trains_as_on_the_cpu(comm, device, name):
    assert_trains_as_on_the_cpu(comm, device, with_optimizer, name)


@pytest.mark.parametrize("name", cases(DDP_METHODS, long=["diloco+top_k"]))
def test_the_ddp_hook_trains_as_on_the_cpu(comm, device, group, name):
    assert_trains_as_on_the_cpu(comm, device, with_ddp, name)
