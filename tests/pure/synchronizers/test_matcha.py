"""MATCHA: its matchings, probabilities and weight against brute force, and gossip with it."""

from functools import partial
from itertools import product

import numpy as np
import pytest
import torch
from methods import batch, loss_of, network, saved, sgd, trained, values

import mpitrain as mt
from mpitrain.errors import UsageError
from mpitrain.synchronizers.decentralized import matcha, topology

pytestmark = pytest.mark.long

# Two triangles, and the link 2-3 that joins them.
BRIDGE = [(0, 1), (0, 2), (1, 2), (2, 3), (3, 4), (3, 5), (4, 5)]


def schedule_of(links, size, budget):
    return matcha.make_schedule(tuple(topology.from_links(links)), size, budget, 0)


def laplacians(schedule):
    identity = np.eye(schedule.peers.shape[1])
    return np.stack([identity - identity[peers] for peers in schedule.peers])


def test_a_ring_of_four_in_numbers():
    """Each of two matchings has p = 1/2: the factor 1 - 2w + 2w^2 is lowest at w = 1/2."""
    schedule = schedule_of([(0, 1), (1, 2), (2, 3), (3, 0)], 4, 0.5)
    assert schedule.peers.tolist() == [[1, 0, 3, 2], [3, 2, 1, 0]]
    assert schedule.probabilities.tolist() == [0.5, 0.5] and schedule.weight == 0.5


@pytest.mark.parametrize("graph, size", [("ring", 5), ("grid", 11), ("exponential", 300)])
def test_the_matchings_hold_each_link_of_the_graph_once(graph, size):
    base = mt.Gossip(graph).edges(size, 0)
    rows = matcha.make_schedule(tuple(base), size, 0.5, 0).peers.tolist()
    found = [(a, b) for row in rows for a, b in enumerate(row) if a < b]
    assert sorted(found) == sorted({(min(a, b), max(a, b)) for a, b, _ in base})
    assert all(row[row[rank]] == rank for row in rows for rank in range(size))


@pytest.mark.parametrize("budget", [0.1, 0.5, 0.8])
def test_the_probabilities_are_as_good_as_those_of_a_grid_search(budget):
    schedule = schedule_of(BRIDGE, 6, budget)
    matrices, count = laplacians(schedule), len(schedule.peers)
    steps = np.linspace(0, min(1, budget * count), 25)
    grid = np.array([(*p, budget * count - sum(p)) for p in product(steps, repeat=count - 1)])
    grid = grid[(grid[:, -1] >= 0) & (grid[:, -1] <= 1)]

    def connectivity(p):
        return np.linalg.eigvalsh(np.tensordot(p, matrices, 1))[..., 1]

    assert schedule.probabilities.mean() == pytest.approx(budget)
    assert connectivity(schedule.probabilities) > 0.99 * connectivity(grid).max()
    assert connectivity(schedule.probabilities) > 1.05 * connectivity(np.full(count, budget))


def test_no_weight_shrinks_the_drift_faster_over_all_subsets_of_matchings():
    schedule = schedule_of(BRIDGE, 6, 0.4)
    p, matrices = schedule.probabilities, laplacians(schedule)

    def factor(weight):
        expected = np.zeros((6, 6))
        for active in product([0, 1], repeat=len(p)):
            mixing = np.eye(6) - weight * np.tensordot(active, matrices, 1)
            expected += np.where(active, p, 1 - p).prod() * mixing @ mixing
        return np.linalg.eigvalsh(expected - 1 / 6)[-1]

    assert factor(schedule.weight) <= min(map(factor, np.linspace(0, 1, 101))) + 1e-6 < 1


def test_training_mixes_over_the_active_links_and_counts_only_their_bytes():
    gossip, size, steps = mt.Gossip("ring", budget=0.4, overlap=False), 5, 20
    nets, messages = [network() for _ in range(size)], [0] * size
    optimizers = [sgd(net.parameters()) for net in nets]
    for step in range(steps):
        for rank, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            optimizer.zero_grad()
            loss_of(net, batch(rank, step)).backward()
            optimizer.step()
        before = torch.stack([values(net) for net in nets])
        after = before.clone()
        for sender, receiver, weight in gossip.edges(size, step):
            after[receiver] += weight * (before[sender] - before[receiver])
            messages[sender] += 1
        for net, row in zip(nets, after, strict=True):
            torch.nn.utils.vector_to_parameters(row, net.parameters())
    for rank, (found, opt, _) in enumerate(trained(size, steps, synchronizer=gossip)):
        torch.testing.assert_close(found, values(nets[rank]), rtol=0, atol=1e-12)
        assert opt.traffic.sent == messages[rank] * found.nbytes
    assert 0.25 < sum(messages) / (2 * size * steps) < 0.55  # the ring has two messages per rank


@pytest.mark.parametrize("budget", [None, 0.5])
def test_links_may_be_a_numpy_array(budget):
    assert mt.Gossip(np.array(BRIDGE), budget=budget) == mt.Gossip(BRIDGE, budget=budget)


def test_a_star_needs_each_link_once_and_its_idle_ranks_keep_their_drift():
    gossip, drifts = mt.Gossip([(0, 1), (0, 2)], overlap=False, budget=0.5, seed=39), {}
    assert [len(gossip.edges(3, turn)) for turn in (0, 16)] == [4, 2]  # these measure the drift

    def record(step, net, opt):
        drifts.setdefault(id(net), []).append(opt.traffic.drift)

    trained(3, 17, between=record, synchronizer=gossip)
    assert [min(found) > 0 for found in drifts.values()] == [True] * 3


def test_a_resumed_run_draws_the_same_matchings():
    gossip, states = mt.Gossip("matcha"), []
    plain = partial(torch.optim.SGD, lr=0.3)  # no momentum, which would differ between the ranks

    def save(step, net, opt):
        if step == 5:
            states.append(saved(net, opt))

    whole = trained(3, 12, plain, between=save, synchronizer=gossip)
    resumed = trained(3, 6, plain, first=6, state=states[0], synchronizer=gossip)
    assert all(torch.equal(a[0], b[0]) for a, b in zip(whole, resumed, strict=True))


@pytest.mark.parametrize(
    "graph, budget, message",
    [("ring", 0, "budget=0"), ("ring", 50, "budget=50"), ("one_peer", 0.5, "a fixed graph")],
)
def test_a_wrong_budget_or_graph_is_refused(graph, budget, message):
    with pytest.raises(UsageError, match=message):
        mt.Gossip(graph, budget=budget)
