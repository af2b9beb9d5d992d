"""Rounds that something comes into: a load, ranks that end early, frozen parameters."""

import copy

import pytest
import torch
from methods import batch, loss_of, network, restore, saved, sgd, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.utils.torch_compat import tree_leaves

pytestmark = pytest.mark.long
network(0), network(1)  # drawn before there are threads
STREAMING = mt.DiLoCo(every=4, fragments=2, delay=1)


def train(net, opt, steps):
    for step in steps:
        opt.zero_grad()
        loss_of(net, batch(opt.comm.rank, step)).backward()
        opt.step()


@pytest.mark.parametrize(
    "synchronizer, more",
    [
        (mt.DiLoCo(every=4, lr=1, momentum=0, fragments=2, delay=1), 2),
        (mt.CoCoD(every=2), 3),
        (mt.Gossip(), 1),
        (mt.Gossip(waits=False), 2),
    ],
    ids=repr,
)
def test_what_is_under_way_at_a_load_stays_out_of_the_model(synchronizer, more):
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=synchronizer)
        train(net, opt, range(2))
        kept = copy.deepcopy(saved(net, opt))
        before = values(net)
        train(net, opt, range(2, 2 + more))
        restore(kept, net, opt)
        for group in opt.param_groups:
            group["lr"] = 0.0
        train(net, opt, range(1))
        torch.testing.assert_close(values(net), before, rtol=0, atol=1e-12)

    run(2, program)


def test_a_rank_that_ended_within_a_round_begins_the_next_with_the_others():
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.LocalSGD(every=4)
        )
        with opt.join():
            train(net, opt, range(8 if comm.rank else 5))
        train(net, opt, range(7))
        opt.synchronize()
        return values(net)

    first, second = run(2, program)
    assert torch.equal(first, second)


@pytest.mark.parametrize(
    "synchronizer", [STREAMING, mt.EASGD(every=2), mt.Gossip(), mt.SSP(), mt.ASP()], ids=repr
)
def test_a_model_may_be_frozen_as_a_whole_at_first(synchronizer):
    def program(comm):
        net = network().requires_grad_(False)
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=synchronizer)
        for _ in range(5):
            opt.step()
        opt.synchronize()
        assert torch.equal(values(net), values(network()))
        net.requires_grad_(True)
        train(net, opt, range(5))
        opt.synchronize()
        return values(net)

    first, second = run(2, program)
    assert torch.equal(first, second) and not torch.equal(first, values(network()))


def test_there_may_be_more_fragments_than_parameters():
    def program(comm):
        net = torch.nn.Linear(24, 16, bias=False).double()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=STREAMING)
        train(net, opt, range(9))
        opt.synchronize()
        return values(net)

    first, second = run(2, program)
    assert torch.equal(first, second)


@pytest.mark.parametrize("synchronizer", [mt.LocalSGD(every=4), mt.Stale()], ids=repr)
def test_running_statistics_are_equal_though_a_graph_has_them(synchronizer):
    def program(comm):
        net = torch.nn.Sequential(torch.nn.Linear(24, 16), torch.nn.BatchNorm1d(16)).double()
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=synchronizer)
        for step in range(2):
            graph = net(batch(comm.rank, 10 + step))
            train(net, opt, [step])
        opt.synchronize()
        assert graph.requires_grad
        return net[1].running_mean

    first, second = run(2, program)
    assert torch.equal(first, second)


@pytest.mark.parametrize("compressor", [None, "top_k"])
def test_a_layer_that_is_frozen_is_moved_neither_by_momentum_nor_by_what_is_owed(compressor):
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, compressor=compressor, synchronizer=mt.DiLoCo(every=2)
        )
        train(net, opt, range(4))
        net[0].requires_grad_(False)
        before = net[0].weight.clone()
        train(net, opt, range(4, 8))
        return torch.equal(net[0].weight, before)

    assert run(2, program) == [True, True]


@pytest.mark.parametrize("steps", [2, 3])
def test_a_model_that_is_loaded_after_a_meeting_is_no_move(steps):
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.DiLoCo(every=2, momentum=0.0)
        )
        train(net, opt, range(steps))
        opt.synchronize()
        net.load_state_dict(network(1).state_dict())
        for group in opt.param_groups:
            group["lr"] = 0.0
        train(net, opt, range(4))
        return torch.equal(values(net), values(network(1)))

    assert run(2, program) == [True, True]


@pytest.mark.parametrize("synchronizer", [mt.LocalSGD(every=3), mt.EASGD(every=3)], ids=repr)
def test_ranks_whose_forward_changes_weights_end_equal(synchronizer):
    def program(comm):
        net = torch.nn.Embedding(8, 4, max_norm=1.0)
        torch.nn.init.constant_(net.weight, 3.0)
        opt = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, synchronizer=synchronizer)
        for _ in range(4):
            opt.zero_grad()
            net(torch.tensor([comm.rank])).sum().backward()
            opt.step()
        opt.synchronize()
        return values(net)

    first, second = run(2, program)
    assert torch.equal(first, second)


def test_a_rank_without_a_batch_follows_beyond_a_meeting_that_the_others_ask_for():
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.DiLoCo(every=2)
        )
        with opt.join():
            for step in range(5 if comm.rank else 0):
                train(net, opt, [step])
                if step == 2:
                    opt.synchronize()
        return values(net)

    first, second = run(2, program)
    assert torch.equal(first, second)


class Complex(torch.nn.Module):
    """A layer with a complex matrix."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.full((24, 16), 0.1 + 0.2j, dtype=torch.complex128))

    def forward(self, x):
        return (x.to(self.weight.dtype) @ self.weight).abs()


@pytest.mark.parametrize(
    "make, optimizer, entries",
    [
        (Complex, torch.optim.Adam, 1),
        (network, torch.optim.LBFGS, 1),
        (lambda: torch.nn.ModuleList([network(), network(1)]), torch.optim.Adam, 8),
    ],
    ids=["complex", "lists", "a layer of each rank"],
)
def test_a_save_has_one_state_of_all_ranks(make, optimizer, entries, monkeypatch):
    monkeypatch.setattr("mpitrain.comm.replicas.IN_PLACE_BYTES", 5000)

    def program(comm):
        net = make()
        opt = mt.DistributedOptimizer(
            optimizer(net.parameters(), lr=0.1), net, comm, synchronizer=mt.LocalSGD(every=2)
        )
        used = net[comm.rank] if isinstance(net, torch.nn.ModuleList) else net

        def closure():
            opt.zero_grad()
            loss = loss_of(used, batch(comm.rank, 0))
            loss.backward()
            return loss

        for _ in range(3):
            opt.step(closure)
        return dict(sorted(opt.full_state_dict()["state"].items()))

    first, second = run(2, program)
    assert list(first) == list(range(entries))
    mine, other = tree_leaves(first), tree_leaves(second)
    assert len(mine) == len(other)
    assert all(
        torch.equal(a, b) if torch.is_tensor(a) else a == b
        for a, b in zip(mine, other, strict=True)
    )
