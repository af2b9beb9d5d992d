"""Training with parameters and gradients on a device that is none: no GPU was used."""

import fake_device
import pytest
from fake_device import FakeDevice, Hazard

import mpitrain
from mpitrain.executors.devices import staging

pytest.register_assert_rewrite("device_training")
from device_training import *  # noqa: E402, F403
from device_training import KINDS, model, train  # noqa: E402

pytestmark = pytest.mark.mpi(min_size=2)


@pytest.fixture
def device(monkeypatch, comm):
    monkeypatch.setattr(staging, "SEGMENT", 512)
    made = fake_device.install(monkeypatch, FakeDevice(comm.rank))
    yield made
    made.close()


def test_an_update_that_does_not_wait_for_the_means_is_found(comm, device, monkeypatch):
    net = model(device)
    optimizer = mpitrain.DistributedOptimizer(
        KINDS["sgd"](net.parameters()), net, schedule="at_end", bucket_bytes=800
    )
    train(comm, device, net, optimizer, 1)
    monkeypatch.setattr(device, "order", lambda event: None)
    with pytest.raises(Hazard, match="outward"):
        train(comm, device, net, optimizer, 1)
