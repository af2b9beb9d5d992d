"""The outer step follows what the optimizer has done in the round, with threads as ranks."""

import pytest
import torch
from methods import batch, loss_of, network, values

import mpitrain as mt
from mpitrain.comm.threaded import run

network(0)  # drawn before there are threads
METHODS = {
    "lean_diloco": mt.LeanDiLoCo(4),
    "lean_diloco overlap": mt.LeanDiLoCo(4, overlap=True),
    "diloco": mt.DiLoCo(4, shard_state=True),
    "streaming diloco": mt.DiLoCo(4, fragments=2, delay=1, mixing=0.5),
}


def take_step(net, optimizer, step, before_update=lambda: None):
    optimizer.zero_grad()
    loss_of(net, batch(optimizer.comm.rank, step)).backward()
    before_update()
    optimizer.step()


@pytest.mark.parametrize("name", METHODS)
def test_freezing_in_turns_equals_dropping_the_gradients(name):
    def trained(comm, freezes):
        net = network()
        inner = torch.optim.Adam(net.parameters(), lr=0.01)
        optimizer = mt.DistributedOptimizer(inner, net, comm, synchronizer=METHODS[name])
        take_step(net, optimizer, 0)
        for step in range(1, 12):
            resting = net[2 * (step % 2)].requires_grad_(not freezes)
            take_step(net, optimizer, step, resting.zero_grad)
            resting.requires_grad_(True)
        return values(net)

    def program(comm):
        assert trained(comm, True).equal(trained(comm, False))

    run(3, program, nodes=(0, 0, 1), turns=True)


@pytest.mark.parametrize("ranks", [(0, 1), (1,)], ids=["on all ranks", "on one"])
def test_a_layer_that_is_unfrozen_only_within_rounds_is_averaged(ranks):
    def program(comm):
        net = network()
        inner = torch.optim.SGD(net.parameters(), lr=0.1)
        optimizer = mt.DistributedOptimizer(inner, net, comm, synchronizer=mt.LocalSGD(3))
        for step in range(6):
            net[0].requires_grad_(step % 3 == 1 and comm.rank in ranks)
            take_step(net, optimizer, step)
        return net[0].weight.detach()

    first, second = run(2, program, turns=True)
    assert first.equal(second) and not first.equal(network()[0].weight)


def test_the_outer_momentum_waits_while_a_layer_rests():
    """A steady gradient then moves the weights as if the rounds at rest had not happened."""

    def trained(comm, rounds):
        net = torch.nn.ParameterList([torch.zeros(4, dtype=torch.float64)])
        inner = torch.optim.SGD(net.parameters(), lr=1)
        optimizer = mt.DistributedOptimizer(inner, net, comm, synchronizer=mt.DiLoCo(1))
        for moves in rounds:
            net[0].grad = torch.full_like(net[0], moves * (1 + comm.rank))
            optimizer.step()
        return net[0].detach()

    def program(comm):
        assert trained(comm, [1, 0, 0, 1, 0, 1]).equal(trained(comm, [1, 1, 1]))

    run(2, program, turns=True)


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize("how", ["no rate", "no gradient"])
def test_weights_that_the_optimizer_no_longer_moves_stay_still(name, how):
    def program(comm):
        net = network()
        groups = [{"params": net[0].parameters()}, {"params": net[2].parameters()}]
        inner = torch.optim.AdamW(groups, lr=0.01)
        optimizer = mt.DistributedOptimizer(inner, net, comm, synchronizer=METHODS[name])

        def freeze():
            if how == "no rate":
                inner.param_groups[0]["lr"] = 0.0
            else:
                net[0].zero_grad()

        for step in range(7):
            take_step(net, optimizer, step)
        if "streaming" in name:  # or its replicas would go on approaching their mean
            optimizer.synchronize()
        for step in range(7, 13):  # the last updates are averaged
            take_step(net, optimizer, step, freeze)
        frozen, head = values(net[0]), values(net[2])
        for step in range(13, 21):
            take_step(net, optimizer, step, freeze)
        assert values(net[0]).equal(frozen) and not values(net[2]).equal(head)

    run(3, program, nodes=(0, 0, 1), turns=True)
