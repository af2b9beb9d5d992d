"""A step within the capture of a CUDA graph. The capture is a mock: only its flag is set."""

from contextlib import nullcontext

import pytest
import torch
from methods import batch, loss_of, network

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError


@pytest.mark.parametrize(
    "size, options, is_refused",
    [
        (3, {"synchronizer": "lean_diloco"}, True),
        (2, {"synchronizer": mt.LocalSGD(start=100)}, True),
        (2, {"compressor": "top_k"}, True),
        (1, {"synchronizer": "diloco"}, True),  # for its outer step
        (1, {"synchronizer": "local_sgd"}, False),
        (2, {}, False),  # backward has averaged the gradients, outside the graph
    ],
)
def test_it_is_refused_if_a_replay_would_change_the_result(monkeypatch, size, options, is_refused):
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)

    def program(comm):
        net = network()
        sgd = torch.optim.SGD(net.parameters(), 0.1)
        optimizer = mt.DistributedOptimizer(sgd, net, comm, **options)
        loss_of(net, batch(comm.rank, 0)).backward()
        with pytest.raises(UsageError, match="CUDA graph") if is_refused else nullcontext():
            optimizer.step()
        return optimizer.steps

    assert run(size, program) == [0 if is_refused else 1] * size


def test_a_registered_method_refuses_it_too(monkeypatch):
    net = network()
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    state = mt.register_synchronizer(net, optimizer, "diloco")
    loss_of(net, batch(0, 0)).backward()
    monkeypatch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
    with pytest.raises(UsageError, match="CUDA graph"):
        optimizer.step()
    assert state.in_sync
