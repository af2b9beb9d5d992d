"""Other code finds one `Method` behind every entry point, and can do all through it."""

import copy
import weakref

import pytest
import torch
from torch import nn

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError
from mpitrain.optim.lookup import method_of

NETWORK = nn.Linear(4, 4)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def test_a_registered_method_is_found_by_its_state_its_model_and_its_optimizer():
    first, second, plain = (copy.deepcopy(NETWORK) for _ in range(3))
    optimizer = sgd(first)
    state = mt.register_synchronizer(first, optimizer, "diloco")
    other = mt.register_compression(second, "int8")
    assert method_of(state) is method_of(first) is method_of(optimizer)
    assert method_of(other) is method_of(second) is not method_of(first)
    assert method_of(plain) is None
    with pytest.raises(UsageError, match="has 2 methods"):
        method_of(nn.Sequential(first, second))
    state.close()
    assert method_of(first) is None


def test_an_optimizers_method_evaluates_the_mean_and_closes_the_optimizer():
    def program(comm):
        model = copy.deepcopy(NETWORK)
        synchronizer = mt.LocalSGD(every=8)
        optimizer = mt.DistributedOptimizer(sgd(model), model, comm, synchronizer=synchronizer)
        (comm.rank * model.bias.sum()).backward()
        optimizer.step()
        method = method_of(optimizer)
        with method.averaged_model():
            evaluated = model.bias.clone()
        assert not method.in_sync
        method.close()
        with pytest.raises(UsageError, match="closed"):
            optimizer.step()
        return evaluated, model.bias

    for evaluated, final in run(3, program):
        torch.testing.assert_close(evaluated, NETWORK.bias - 0.1)  # the mean gradient is 1
        torch.testing.assert_close(final, evaluated)


def test_holding_the_method_does_not_keep_a_dropped_optimizer_open():
    def program(comm):
        model = copy.deepcopy(NETWORK)
        optimizer = mt.DistributedOptimizer(sgd(model), model, comm, compressor="int8")
        method, coordinator = method_of(optimizer), weakref.ref(optimizer.coordinator)
        del optimizer
        assert coordinator() is None
        with pytest.raises(UsageError, match="closed"):
            method.synchronize()

    run(2, program)
