"""Gossip: graphs in numbers, and mixing on ranks that are threads, against matrices."""

import time

import numpy as np
import pytest
import torch
from methods import batch, loss_of, network, sgd, trained, values
from patience import until

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError
from mpitrain.synchronizers.decentralized import topology

pytestmark = pytest.mark.long
network(0)  # drawn before there are threads
ONE_WAY = [(0, 1), (1, 2), (2, 0), (0, 2)]


# -- graphs --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "name, size, shrinks",
    [
        ("ring", 4, 0.333333),
        ("ring", 8, 0.804738),
        ("ring", 16, 0.949253),
        ("ring", 32, 0.987190),
        ("exponential", 8, 0.5),
        ("one_peer", 4, 0.0),
        ("one_peer", 8, 0.0),
        ("ring", 2, 0.0),
    ],
)
def test_the_spectral_gap_is_that_of_the_literature(name, size, shrinks):
    assert 1 - mt.Gossip(name).gap(size) == pytest.approx(shrinks, abs=1e-6)


def test_pairs_that_are_drawn_lose_what_chance_gives_them():
    """The second eigenvalue of the mean matrix is (1 - 1 / (n - 1)) / 2."""
    assert (1 - mt.Gossip("pairs").gap(8)) ** 2 == pytest.approx((1 - 1 / 7) / 2, abs=0.03)


@pytest.mark.parametrize("size", [2, 3, 4, 5, 6, 12])
@pytest.mark.parametrize("name", topology.TABLE)
def test_every_rank_gets_as_much_as_it_gives(name, size):
    for turn in range(4):
        matrix = topology.mixing_matrix(mt.Gossip(name).edges(size, turn), size).numpy()
        np.testing.assert_allclose(matrix.sum(0), 1, atol=1e-12)
        np.testing.assert_allclose(matrix.sum(1), 1, atol=1e-12)
        assert (matrix >= -1e-12).all()
    assert mt.Gossip(name).gap(size) > 0.001


@pytest.mark.parametrize("size", [2, 3, 5, 9])
@pytest.mark.parametrize("name", [*topology.TABLE, "one way"])
def test_turns_hold_each_edge_once_and_a_message_a_rank(name, size):
    edges = (
        topology.from_links(
            [(a, b) for a in range(size) for b in range(size) if a < b or b == 0 < a]
        )
        if name == "one way"
        else topology.TABLE[name](size, 1, 0)
    )
    seen = []
    for to, source, weight in topology.matchings(edges, size):
        for rank in range(size):
            assert to[rank] == rank or source[to[rank]] == rank
            if source[rank] != rank:
                seen.append((source[rank], rank, weight[rank]))
    assert sorted(seen) == sorted(tuple(edge) for edge in edges)


# -- in numbers ----------------------------------------------------------------------------------


def mixed(first, steps, synchronizer, moves=None, **options):
    """Let rank r begin at first[r] and go by moves[r] in each step; return where all are."""

    def program(comm):
        net = torch.nn.Linear(1, 1, bias=False).double()
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1.0),
            net,
            comm,
            synchronizer=synchronizer,
            **options,
        )
        net.weight.data.fill_(first[comm.rank])
        seen = []
        for _ in range(steps):
            net.weight.grad = torch.full(
                (1, 1), -float(moves[comm.rank] if moves else 0), dtype=torch.float64
            )
            opt.step()
            seen.append(net.weight.item())
        opt.synchronize()
        return seen, net.weight.item()

    found = run(len(first), program)
    return np.array([seen for seen, _ in found]).T, [last for _, last in found]


def test_with_one_peer_four_ranks_agree_after_two_exchanges():
    seen, _ = mixed([0, 1, 2, 3], 2, mt.Gossip(overlap=False))
    assert seen.tolist() == [[1.5, 0.5, 1.5, 2.5], [1.5, 1.5, 1.5, 1.5]]
    seen, _ = mixed(range(8), 3, mt.Gossip(overlap=False))
    assert seen[2].tolist() == [3.5] * 8
    seen, _ = mixed([0, 1, 2, 3], 3, mt.Gossip())  # each arrives a step later
    assert seen[2].tolist() == [1.5] * 4


@pytest.mark.few(5)
@pytest.mark.parametrize("size", [2, 3, 4, 5])
@pytest.mark.parametrize("graph", [*topology.TABLE, "one way"])
def test_the_mean_stays_and_is_what_all_end_with(graph, size):
    links = [(a, b) for a in range(size) for b in range(size) if a < b or b == 0 < a]
    first = [float(3**rank) for rank in range(size)]
    seen, last = mixed(first, 40, mt.Gossip(links if graph == "one way" else graph))
    mean = sum(first) / size
    assert last == pytest.approx([mean] * size, abs=1e-12 * 3**size)
    if graph != "one way":
        np.testing.assert_allclose(seen.mean(1), mean, rtol=1e-13)
    assert np.abs(seen[-1] - mean).max() < 0.2 * np.abs(np.array(first) - mean).max()


@pytest.mark.parametrize("graph, size", [("ring", 3), ("ring", 5), ("grid", 4), ("one_peer", 5)])
def test_training_is_the_rule_of_d_psgd(graph, size):
    """x_i <- sum_j W_ij x_j + what the optimizer does to x_i."""
    gossip = mt.Gossip(graph)
    nets = [network() for _ in range(size)]
    optimizers = [sgd(net.parameters()) for net in nets]
    for step in range(7):
        before = torch.stack([values(net) for net in nets])
        for rank, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            optimizer.zero_grad()
            loss_of(net, batch(rank, step)).backward()
            optimizer.step()
        change = torch.stack([values(net) for net in nets]) - before
        weights = (
            topology.mixing_matrix(gossip.edges(size, step - 1), size)
            if step
            else torch.eye(size, dtype=torch.float64)
        )
        for net, row in zip(nets, weights @ before + change, strict=True):
            torch.nn.utils.vector_to_parameters(row, net.parameters())
    found = trained(size, 7, synchronizer=gossip)
    for net, (mine, _, _) in zip(nets, found, strict=True):
        torch.testing.assert_close(mine, values(net), rtol=0, atol=1e-12)


def test_links_that_go_one_way_weigh_every_rank_alike():
    """Push-sum: the sum moves by what the optimizers do, each once, though ranks hear unequally."""
    _, last = mixed([0, 0, 0], 30, mt.Gossip(ONE_WAY), moves=[1, 2, 6])
    assert last == pytest.approx([30 * 3] * 3)
    seen, _ = mixed([5, 1, 3], 60, mt.Gossip(ONE_WAY, overlap=False))
    assert seen[-1] == pytest.approx([3] * 3, abs=1e-6)


# -- compressed ----------------------------------------------------------------------------------


def spread(size, steps, compressor, synchronizer):
    """Return how far ranks with other models are from their mean, which stays, by step."""

    def program(comm):
        net = torch.nn.Linear(64, 64, bias=False).double()
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1.0),
            net,
            comm,
            synchronizer=synchronizer,
            compressor=compressor,
        )
        draw = torch.Generator().manual_seed(comm.rank)
        net.weight.grad = torch.randn(64, 64, generator=draw, dtype=torch.float64)
        seen = []
        for _ in range(steps):
            opt.step()
            seen.append(values(net))
            net.weight.grad = torch.zeros(64, 64, dtype=torch.float64)
        return seen

    ranks = torch.stack([torch.stack(seen) for seen in run(size, program)])
    means = ranks.mean(0)
    torch.testing.assert_close(means, means[:1].expand_as(means), rtol=0, atol=1e-10)
    return (ranks - means).norm(dim=(0, 2)) / (ranks - means)[:, 0].norm()


def test_compressed_matcha_brings_the_replicas_together():
    assert spread(5, 80, "int8", mt.Gossip("ring", budget=0.5))[-1] < 1e-3


@pytest.mark.few(4)
@pytest.mark.parametrize("graph", ["ring", "one_peer", "exponential"])
@pytest.mark.parametrize(
    "compressor, steps, left",
    [
        ("bf16", 40, 1e-3),
        ("int8", 40, 1e-3),
        ("natural", 40, 1e-3),
        ("int4", 40, 1e-3),
        (mt.TopK(0.05), 150, 0.5),
    ],
)
def test_compressed_differences_bring_ranks_together(graph, compressor, steps, left):
    apart = spread(4, steps, compressor, mt.Gossip(graph))
    assert apart[-1] < left


@pytest.mark.parametrize("graph", ["grid", [(0, 1), (1, 0), (0, 2), (2, 0), (0, 3), (3, 0)]])
def test_the_mean_stays_where_links_weigh_differently(graph):
    spread(5 if graph == "grid" else 4, 6, "int4", mt.Gossip(graph))


@pytest.mark.parametrize("size", [2, 3, 5])
def test_int8_gossip_trains_like_that_of_wide_numbers(size):
    wide, narrow = (
        trained(size, 8, synchronizer=mt.Gossip("ring"), **options)
        for options in ({}, {"compressor": "int8"})
    )
    moved = (wide[0][0] - values(network())).abs().max()
    assert 0 < (wide[0][0] - narrow[0][0]).abs().max() < 0.02 * moved


# -- bytes, and what cannot be -------------------------------------------------------------------


@pytest.mark.parametrize("graph, messages", [("one_peer", 1), ("ring", 2), ("exponential", 3)])
def test_a_rank_sends_its_model_once_to_each_peer(graph, messages):
    traffic = trained(5, 6, synchronizer=mt.Gossip(graph, every=2))[0][1].traffic
    assert traffic.sent == 3 * messages * 8 * values(network()).numel()


def test_the_time_spent_compressing_is_reported():
    method = {"synchronizer": "gossip", "compressor": mt.TopK(0.1)}
    assert trained(3, 2, **method)[0][1].traffic.encoding > 0


@pytest.mark.parametrize(
    "size, options, said",
    [
        (3, {"synchronizer": mt.Gossip("pairs"), "compressor": "int8"}, "graph='one_peer'"),
        (3, {"synchronizer": mt.Gossip(ONE_WAY), "compressor": "int8"}, "graph='one_peer'"),
        (2, {"synchronizer": mt.Gossip(), "compressor": "power_sgd"}, "all ranks at once"),
        (2, {"synchronizer": mt.Gossip(), "compressor": "terngrad"}, "larger than its input"),
        (2, {"synchronizer": mt.Gossip(ONE_WAY)}, "the last is 1"),
        (3, {"synchronizer": mt.Gossip([(0, 1), (1, 0)])}, "add links"),
        (3, {"synchronizer": mt.Gossip([(0, 1), (1, 2)])}, "add links"),  # no path back
        (4, {"synchronizer": mt.Gossip([(0, 1), (2, 3)], budget=0.5)}, "add links"),
    ],
)
def test_pairs_that_cannot_work_are_refused_on_all_ranks(size, options, said):
    def program(comm):
        net = network()
        with pytest.raises(UsageError, match=said):
            mt.DistributedOptimizer(sgd(net.parameters()), net, comm, **options)

    run(size, program)


@pytest.mark.parametrize(
    "graph, said",
    [
        ("rings", "did you mean 'ring'"),
        ([(0, 0)], "two different ranks"),
        (3, "sender, receiver"),
        ([(0, 1), (0, 1)], "unique"),
    ],
)
def test_a_graph_that_is_none_is_refused(graph, said):
    with pytest.raises(UsageError, match=said):
        mt.Gossip(graph)


# -- ranks that do not wait ----------------------------------------------------------------------


def test_two_ranks_that_do_not_wait_mix_to_their_mean_once_both_are_there():
    seen, last = mixed([2, 6], 1, mt.Gossip(waits=False))
    assert seen.tolist() == [[2, 6]] and last == [4, 4]


@pytest.mark.parametrize("graph", ["ring", "one_peer", "pairs", ONE_WAY])
def test_every_update_counts_once_though_one_rank_is_held_up(graph):
    """Rank 1 makes no step until the others have made all before the first meeting."""
    made = [0, 0, 0]

    def program(comm):
        net = torch.nn.Linear(1, 1, bias=False).double()
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=1.0),
            net,
            comm,
            synchronizer=mt.Gossip(graph, waits=False),
        )
        net.weight.data.fill_(0.0)
        for step in range(70):
            if comm.rank == 1 and step == 2:
                until(lambda: min(made[0], made[2]) >= 63)
            net.weight.grad = torch.full((1, 1), -1.0 - comm.rank, dtype=torch.float64)
            opt.step()
            made[comm.rank] += 1
        opt.synchronize()
        return net.weight.item()

    assert run(3, program) == pytest.approx([70 * 2] * 3)


def test_ranks_that_do_not_wait_take_in_what_is_unfrozen():
    def program(comm):
        net = network()
        net[0].requires_grad_(False)
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()),
            net,
            comm,
            compressor="int8",
            synchronizer=mt.Gossip(waits=False, every=2),
        )
        for step in range(12):
            if step == 5:
                net[0].requires_grad_(True)
            time.sleep(0.002 * (comm.rank == step % 3))
            opt.zero_grad()
            loss_of(net, batch(comm.rank, step)).backward()
            opt.step()
        opt.synchronize()
        return values(net)

    first, *others = run(3, program)
    assert all(torch.equal(first, other) for other in others)
    assert not torch.equal(first[: 24 * 32], values(network())[: 24 * 32])


def test_ranks_that_do_not_wait_cannot_be_followed():
    def program(comm):
        net = network()
        opt = mt.DistributedOptimizer(
            sgd(net.parameters()), net, comm, synchronizer=mt.Gossip(waits=False)
        )
        with pytest.raises(UsageError, match="leave out waits"), opt.join():
            pass

    run(2, program)
    with pytest.raises(UsageError, match="overlap"):
        mt.Gossip(waits=False, overlap=False)
