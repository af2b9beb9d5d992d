"""Every step within a node, rounds between nodes: threads that pretend to be on two."""

import pytest
import torch
from methods import batch, loss_of, network, sgd, values

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError

pytestmark = pytest.mark.long
network(0)  # drawn before there are threads
NODES = (0, 0, 1, 1, 1)


def trained(synchronizer, steps, nodes=NODES, **options):
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=synchronizer, **options
        )
        seen = []
        for step in range(steps):
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            opt.step()
            seen.append(values(net))
        opt.synchronize()
        return torch.stack([*seen, values(net)]), opt.traffic

    return run(len(nodes), program, nodes=nodes)


@pytest.mark.parametrize("outer", [False, True])
def test_ranks_of_a_node_stay_equal_and_nodes_meet(outer):
    found = trained(
        mt.DiLoCo(every=4, between="nodes") if outer else mt.LocalSGD(every=4, between="nodes"), 6
    )
    ranks = [seen for seen, _ in found]
    assert torch.equal(ranks[0], ranks[1]) and torch.equal(ranks[2], ranks[4])
    assert not torch.equal(ranks[0][2], ranks[2][2])
    assert torch.equal(ranks[0][3], ranks[2][3]) and torch.equal(ranks[0][-1], ranks[2][-1])


def test_a_node_may_have_one_rank():
    found = trained(mt.DiLoCo(every=4, between="nodes"), 6, (0, 0, 1))
    assert all(torch.equal(seen[-1], found[0][0][-1]) for seen, _ in found)


def test_each_node_is_one_process_with_the_batches_of_its_ranks():
    nets = [network() for _ in range(2)]
    optimizers = [sgd(net.parameters()) for net in nets]
    for step in range(4):
        for node, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            optimizer.zero_grad()
            mine = [rank for rank, other in enumerate(NODES) if other == node]
            for rank in mine:
                (loss_of(net, batch(rank, step)) / len(mine)).backward()
            optimizer.step()
    mean = (2 * values(nets[0]) + 3 * values(nets[1])) / 5  # of all ranks
    found = trained(mt.LocalSGD(every=4, between="nodes"), 4)
    for seen, _ in found:
        torch.testing.assert_close(seen[3], mean, rtol=0, atol=1e-12)


def test_on_one_node_it_is_bulk_synchronous():
    plain, local, outer = (
        trained(one, 5, (0, 0, 0))[0][0][-1]
        for one in (
            "bsp",
            mt.LocalSGD(every=4, between="nodes"),
            mt.DiLoCo(every=5, lr=1, momentum=0, between="nodes"),
        )
    )
    assert torch.equal(plain, local)
    torch.testing.assert_close(plain, outer, rtol=0, atol=1e-12)


def test_what_travels_between_nodes_may_be_compressed():
    wide, narrow = (
        trained(mt.LocalSGD(every=4, between="nodes"), 8, **options)[0]
        for options in ({}, {"compressor": "int8"})
    )
    assert 0 < (wide[0][-1] - narrow[0][-1]).abs().max() < 0.01
    wide_bytes, narrow_bytes = (x.sent - x.within_node for _, x in (wide, narrow))
    assert narrow_bytes < 0.2 * wide_bytes < 0.2 * wide[1].dense / 3  # float64 to 8 bits


def test_what_it_cannot_do_is_refused():
    with pytest.raises(UsageError, match="leave out one"):
        mt.LocalSGD(start=10, between="nodes")
    with pytest.raises(UsageError, match="did you mean 'nodes'"):
        mt.DiLoCo(between="node")

    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.LocalSGD(between="nodes")
        )
        with pytest.raises(UsageError, match="the same number of batches"), opt.join():
            pass

    run(4, program, nodes=(0, 0, 1, 1))
