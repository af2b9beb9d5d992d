"""A program reads the model within a round, and then saves the method's state."""

import copy

import pytest
from methods import batch, loss_of, network, sgd

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError

network(0)  # drawn before there are threads


def transpose(module, entries, prefix, _):
    entries[prefix + "weight"] = entries[prefix + "weight"].T.contiguous()


def save_within_a_round(save):
    """Return the weights that `save` has taken, those after the save, and the next step's error."""

    def program(comm):
        net = network()
        net[0].register_state_dict_post_hook(transpose)
        optimizer = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.DiLoCo(2)
        )
        loss_of(net, batch(comm.rank, 0)).backward()
        optimizer.step()
        saved = copy.deepcopy(save(net, optimizer))
        weights = [param.detach().clone() for param in net.parameters()]
        try:
            optimizer.coordinator.method.model_average.before_step()
        except UsageError as error:
            return saved, weights, str(error)
        return saved, weights, None

    saved, (first, *others), error = run(2, program, turns=True)[0]
    return all(map(lambda x, y: x.equal(y), saved.values(), [first.T, *others])), error


def model_first(net, optimizer):
    entries = {**net.state_dict()}
    optimizer.stateful().state_dict()
    return entries


def logging_first(net, optimizer):
    assert sum(x.norm() for x in net.state_dict().values())
    optimizer.stateful().state_dict()
    return net.state_dict()


def copies_after_synchronize(net, optimizer):
    net.state_dict()
    optimizer.synchronize()
    copies = copy.deepcopy(net.state_dict())
    optimizer.full_state_dict()
    return copies


@pytest.mark.parametrize("save", [model_first, logging_first, copies_after_synchronize])
def test_the_saved_model_is_the_one_that_training_continues_from(save):
    assert save_within_a_round(save) == (True, None)


@pytest.mark.parametrize("copies_module", [False, True])
def test_a_save_of_earlier_copies_is_refused(copies_module):
    def save(net, optimizer):
        copies = copy.deepcopy(net if copies_module else net.state_dict())
        optimizer.stateful().state_dict()
        return copies.state_dict() if copies_module else copies

    is_right, error = save_within_a_round(save)
    assert not is_right and "call synchronize() on all ranks before you read" in error
