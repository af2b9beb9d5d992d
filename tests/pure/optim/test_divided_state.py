"""An optimizer whose ranks each update some parameters, as the reference Muon does."""

from contextlib import nullcontext

import pytest
import torch
from methods import batch, loss_of, network, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import Disagreement, UsageError

REMEDY = "state={'optimizer': optimizer}"


class Momentum(torch.optim.Optimizer):
    def __init__(self, params, comm):
        super().__init__(params, {"lr": 0.1})
        self.comm = comm  # None if it is not divided

    @torch.no_grad()
    def step(self, closure=None):
        for index, param in enumerate(self.param_groups[0]["params"]):
            is_own = self.comm is None or index % self.comm.size == self.comm.rank
            if is_own and param.grad is not None:
                momentum = self.state[param].setdefault("momentum", torch.zeros_like(param))
                param.sub_(momentum.lerp_(param.grad, 0.1), alpha=0.1)
            if self.comm is not None:
                param.copy_(self.comm.broadcast_object(param.data.clone(), index % self.comm.size))


def start(comm, divided=True, **options):
    net = network()
    inner = Momentum(net.parameters(), comm if divided else None)
    return net, mt.DistributedOptimizer(inner, net, comm, **options)


def train(net, optimizer):
    for step in range(2):
        optimizer.zero_grad()
        loss_of(net, batch(optimizer.comm.rank, step)).backward()
        optimizer.step()
    return values(net)


@pytest.fixture
def warned(monkeypatch):
    texts = []
    monkeypatch.setattr("mpitrain.optim.method.save_checks.warn", lambda x, _: texts.append(x))
    return texts


def test_it_is_refused_with_a_remedy_that_resumes_exactly(tmp_path, warned, caplog):
    def program(comm):
        train(*(first := start(comm)))
        with mt.Checkpoints(tmp_path, comm=comm) as store:
            store.save(1, model=first[0], state={"optimizer": first[1]})
            assert not warned and not caplog.messages
            with pytest.raises(UsageError, match=REMEDY):
                first[1].stateful().state_dict()
            with pytest.raises(Disagreement, match=REMEDY):
                store.save(2, *first)
            net, optimizer = start(comm)
            store.load(model=net, state={"optimizer": optimizer})
        assert train(net, optimizer).equal(train(*first))

    run(3, program)


@pytest.mark.parametrize("divided", [False, True])
def test_a_whole_state_that_each_rank_has_updated_in_part_warns(warned, divided):
    def program(comm):
        train(*(whole := start(comm, divided=False)))
        net, optimizer = start(comm, divided)
        optimizer.load_state_dict(whole[1].full_state_dict())
        train(net, optimizer)
        optimizer.stateful().state_dict()

    run(2, program)
    assert [REMEDY in text for text in warned] == [True] * divided


def test_in_dense_training_one_rank_alone_can_take_the_full_state_dict():
    def program(comm):
        net, optimizer = start(comm, divided=False)
        train(net, optimizer)
        if comm.rank == 0:
            assert optimizer.full_state_dict()["state"]
        return train(net, optimizer)

    first, second = run(2, program, seconds=5)
    assert first.equal(second)


@pytest.mark.parametrize("divided", [False, True])
def test_local_steps_refuse_it_but_not_unused_parameters(divided):
    def program(comm):
        net, optimizer = start(comm, divided, synchronizer=mt.LocalSGD(every=2))
        with pytest.raises(UsageError, match="data of one rank") if divided else nullcontext():
            for step in range(4):
                used = net if divided or comm.rank else net[0]
                used(batch(comm.rank, step)).mean().backward()
                optimizer.step()

    run(3, program)


def test_an_optimizer_in_state_resumes_with_the_random_generators(tmp_path):
    parts = {"model": (net := network()), "state": {"optimizer": Momentum(net.parameters(), None)}}
    with mt.Checkpoints(tmp_path) as store:
        store.save(1, **parts)
        expected = torch.rand(1)
        store.load(**parts)
    assert torch.rand(1) == expected
