"""A write to the weights applies once, with threads as ranks."""

import copy

import pytest
import torch
from methods import batch, loss_of, network, sgd, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.synchronizers.local_steps import sample_groups, weight_samples
from tests.system.programs import adapters

network(0), network(1)  # drawn before there are threads
NODES = 0, 0, 1
METHODS = {
    "lean_diloco": {"synchronizer": mt.LeanDiLoCo(2, between="ranks")},
    "lean_diloco nodes": {"synchronizer": mt.LeanDiLoCo(2)},
    "lean_diloco overlap": {"synchronizer": mt.LeanDiLoCo(2, overlap=True)},
    "one_bit_diloco": {"synchronizer": mt.OneBitDiLoCo(2)},
    "sharded diloco": {"synchronizer": mt.DiLoCo(2, shard_state=True)},
    "diloco fragments": {"synchronizer": mt.DiLoCo(2, fragments=2)},
    "streaming diloco": {"synchronizer": mt.DiLoCo(2, fragments=2, delay=1)},
    "sparse_loco": {"synchronizer": mt.SparseLoCo(2)},
    "local_sgd top_k": {"synchronizer": mt.LocalSGD(2), "compressor": "top_k"},
}


def start(comm, name, lr=0.1):
    net = network()
    inner = torch.optim.SGD(net.parameters(), lr=lr)
    return net, mt.DistributedOptimizer(inner, net, comm, **METHODS[name])


def train(net, optimizer, steps, write=lambda net, step: None):
    for step in steps:
        optimizer.zero_grad()
        loss_of(net, batch(optimizer.comm.rank, step)).backward()
        optimizer.step()
        write(net, step)


@pytest.fixture
def as_on_a_gpu(monkeypatch):
    monkeypatch.setattr(sample_groups, "is_on_gpu", lambda tensor: True)


def write_in_many_ways(net, step):
    """At the end of a round and within one, in single rounds and in consecutive ones."""
    first, last = net[0].weight, net[2].weight
    if step in (1, 4, 6):
        net.load_state_dict(network(step % 4 > 0).state_dict())
    elif step == 9:
        first.data[first.abs() < 0.1] = 0
    elif step == 12:
        last.data = last.data.clamp(-0.1, 0.1)
    elif step == 15:
        first.data[3] += 1


@pytest.mark.parametrize("name", METHODS)
def test_writes_apply_once(name):
    def program(comm):
        net, optimizer = start(comm, name, lr=1e-9)
        train(net, optimizer, range(1, 25), write_in_many_ways)
        return values(net)

    plain = network()
    for step in range(1, 25):
        write_in_many_ways(plain, step)
    for found in run(3, program, nodes=NODES, turns=True):
        torch.testing.assert_close(found, values(plain), rtol=0, atol=1e-6)


@pytest.mark.parametrize("name", ["lean_diloco nodes", "lean_diloco overlap", "diloco fragments"])
@pytest.mark.parametrize("written_after", [5, 6])
def test_a_write_that_the_host_reads_late_applies_once(name, written_after, as_on_a_gpu):
    def write(net, step):
        for param in net.parameters() if step == written_after else ():
            param.data += 1

    def program(comm):
        net, optimizer = start(comm, name, lr=1e-9)
        train(net, optimizer, range(1, 13), write)
        return values(net)

    for found in run(3, program, nodes=NODES, turns=True):
        torch.testing.assert_close(found, values(network()) + 1, rtol=0, atol=1e-6)


@pytest.mark.parametrize("how", ["row", "column", "element"])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.complex128])
@pytest.mark.parametrize("on_gpu", [False, True])
def test_a_write_to_a_small_part_of_a_large_matrix_is_found(how, dtype, on_gpu, monkeypatch):
    monkeypatch.setattr(sample_groups, "is_on_gpu", lambda tensor: on_gpu)
    weight = torch.nn.Parameter(torch.zeros(3000, 96, dtype=dtype))
    samples = weight_samples.WeightSamples([weight.detach().clone(), weight], [0, 1])
    for position in range(1, 96, 5):
        if how == "element":
            weight.detach()[position, position] += 1
        else:
            weight.data.select(int(how == "column"), position).add_(1)
        samples.find_writes()
        samples.read()
        assert samples.written == {1}
        samples.forget([1])


def test_a_closure_may_write_too():
    def program(comm):
        net, optimizer = start(comm, "lean_diloco", lr=1e-9)
        for step in range(1, 11):

            def closure(step=step):
                net[0].weight.data += step == 3
                optimizer.zero_grad()
                loss_of(net, batch(comm.rank, step)).backward()

            optimizer.step(closure)
        return net[0].weight.detach()

    found = run(2, program, turns=True)[0]
    torch.testing.assert_close(found, network()[0].weight + 1, rtol=0, atol=1e-6)


@pytest.mark.parametrize("name", ["lean_diloco nodes", "sharded diloco", "streaming diloco"])
def test_a_load_at_the_end_of_training_keeps_its_bits(name):
    def program(comm):
        net, optimizer = start(comm, name)
        train(net, optimizer, range(1, 6))
        net.load_state_dict(network(1).state_dict())
        optimizer.close()
        return values(net)

    assert all(x.equal(values(network(1))) for x in run(3, program, nodes=NODES, turns=True))


def test_a_rank_without_batches_does_not_dilute_a_write():
    def write(net, step):
        net[0].weight.data += step == 5

    def program(comm):
        net, optimizer = start(comm, "lean_diloco", lr=1e-9)
        with optimizer.join():
            train(net, optimizer, range(1, 10 if comm.rank else 3), write)
        return net[0].weight.detach()

    for found in run(3, program, turns=True):
        torch.testing.assert_close(found, network()[0].weight + 1, rtol=0, atol=1e-6)


def decay(net, step):
    for param in net.parameters():
        param.data.mul_(0.99)


def test_the_outer_step_takes_only_the_updates_of_repeated_writes():
    """The first two rounds find the writes, and take the plain mean."""
    anchor, velocity = values(network()), 0
    for number in range(5):
        updates = writes = 0
        for rank in range(3):
            net = network()
            torch.nn.utils.vector_to_parameters(anchor.clone(), net.parameters())
            for step in 2 * number + 1, 2 * number + 2:
                before = values(net)
                decay(net, step) if step > 1 else None
                writes = writes + (values(net) - before) / 3
                before = values(net)
                net.zero_grad()
                loss_of(net, batch(rank, step)).backward()
                torch.optim.SGD(net.parameters(), lr=0.1).step()
                updates = updates + (values(net) - before) / 3
        if number >= 2:
            velocity = 0.9 * velocity + updates
            updates = 0.7 * (updates + 0.9 * velocity)
        anchor = anchor + writes + updates

    def program(comm):
        net, optimizer = start(comm, "sharded diloco")
        train(net, optimizer, range(1, 11), decay)
        return values(net)

    torch.testing.assert_close(run(3, program, turns=True)[0], 0.99 * anchor, rtol=0, atol=1e-12)


@pytest.mark.long
@pytest.mark.parametrize("name", ["lean_diloco nodes", "lean_diloco overlap"])
def test_a_mask_in_every_step_keeps_the_exchange_compressed(name):
    mask = network(1)[0].weight > 0

    def prune(net, step):
        net[0].weight.data.mul_(mask)

    def program(comm, write=prune):
        net, optimizer = start(comm, name)
        train(net, optimizer, range(1, 9), write)
        before = optimizer.traffic.sent
        train(net, optimizer, range(9, 26), write)
        sent = optimizer.traffic.sent - before
        optimizer.close()
        return net, sent

    dense = network()
    for step in range(1, 26):
        dense.zero_grad()
        loss_of(dense, torch.cat([batch(rank, step) for rank in range(3)])).backward()
        torch.optim.SGD(dense.parameters(), lr=0.1).step()
        prune(dense, step)
    net, sent = run(3, program, nodes=NODES, turns=True)[0]
    held_out = torch.cat([batch(9, step) for step in range(32)])
    assert 0 < sent == run(3, lambda comm: program(comm, lambda *_: None), nodes=NODES)[0][1]
    assert not net[0].weight[~mask].any()
    assert loss_of(net, held_out) < 1.1 * loss_of(dense, held_out)


@pytest.mark.long
def test_a_small_write_in_every_step_is_not_lengthened():
    def program(comm):
        weights = []
        for factor in 0.999, 1:
            net = torch.nn.ParameterList([torch.ones(32, 32)])
            inner = torch.optim.SGD(net.parameters(), lr=1e-2)
            optimizer = mt.DistributedOptimizer(inner, net, comm, synchronizer=mt.LeanDiLoCo(2))
            generator = torch.Generator().manual_seed(comm.rank)
            for _ in range(80):
                net[0].grad = torch.randn(32, 32, generator=generator)
                optimizer.step()
                net[0].data.mul_(factor)
            weights.append(net[0].mean().item())
        return weights[0] / weights[1]

    assert run(2, program, turns=True)[0] == pytest.approx(0.999**80, abs=0.015)


@pytest.mark.parametrize("saved_after", [1, 6, 7])
def test_with_writes_a_state_dict_resumes_and_an_evaluation_changes_nothing(saved_after):
    def program(comm):
        net, optimizer = start(comm, "lean_diloco")
        train(net, optimizer, range(1, saved_after + 1), decay)
        saved = copy.deepcopy((net.state_dict(), optimizer.state_dict()))
        with optimizer.averaged_model():
            net.load_state_dict(net.state_dict())
        train(net, optimizer, range(saved_after + 1, 12), decay)

        resumed, optimizer = start(comm, "lean_diloco")
        resumed.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
        train(resumed, optimizer, range(saved_after + 1, 12), decay)
        assert values(resumed).equal(values(net))

    run(2, program, turns=True)


@pytest.mark.parametrize("name", ["lean_diloco overlap", "sharded diloco"])
def test_merging_an_adapter_after_synchronize_changes_no_training(name):
    def trained(comm, merges):
        net = network()
        layer = adapters.add_base(net[2])
        optimizer = mt.DistributedOptimizer(sgd(net.parameters()), net, comm, **METHODS[name])

        def merge(net, step):
            if step in (2, 5):  # at the end of a round, and within one
                optimizer.synchronize()
                if merges:
                    adapters.merge(layer)

        train(net, optimizer, range(1, 8), merge)
        return adapters.merged(layer)

    def program(comm):
        expected = trained(comm, False)
        adapters.assert_same_training(trained(comm, True), expected, network()[2].weight)

    run(3, program, nodes=NODES, turns=True)


@pytest.mark.parametrize("name", ["lean_diloco nodes", "lean_diloco overlap"])
@pytest.mark.parametrize("is_in_optimizer", [False, True])
def test_frozen_weights_are_equal_again_after_a_merge_within_a_round(name, is_in_optimizer):
    def program(comm):
        net = network()
        net.base = torch.nn.Parameter(torch.zeros_like(net[2].weight), requires_grad=False)
        params = [x for x in net.parameters() if x.requires_grad or is_in_optimizer]
        optimizer = mt.DistributedOptimizer(sgd(params), net, comm, **METHODS[name])
        train(net, optimizer, range(3))
        net.base.data += net[2].weight.data
        net[2].weight.data.zero_()
        merged = net.base.detach().clone()
        train(net, optimizer, range(3, 6))
        return merged, net.base.detach()

    merged, found = map(torch.stack, zip(*run(3, program, nodes=NODES, turns=True), strict=True))
    assert not merged[0].equal(merged[2])
    torch.testing.assert_close(found, merged.mean(0).expand_as(found))


def test_a_write_after_a_resume_within_a_round_applies_once():
    def program(comm):
        net, optimizer = start(comm, "lean_diloco", lr=1e-9)
        train(net, optimizer, range(3))
        optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
        net[0].weight.data += 1
        train(net, optimizer, range(3, 10))
        return net[0].weight.detach()

    found = run(2, program, turns=True)[0]
    torch.testing.assert_close(found, network()[0].weight + 1, rtol=0, atol=1e-6)
