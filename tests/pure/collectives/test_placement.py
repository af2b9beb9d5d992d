"""Rings enter each node and each switch once, wherever the ranks are placed."""

import random
from math import isclose

import pytest

from mpitrain.collectives import TABLE, hierarchical
from mpitrain.collectives.machine import DEFAULT
from mpitrain.collectives.placement import number_by_switch, number_in_order
from mpitrain.collectives.prove import prove
from mpitrain.collectives.simulate import simulate
from mpitrain.collectives.step import Send
from mpitrain.runtime import launch

ROWS = [row for rows in TABLE.values() for row in rows.values() if row.by_node or row.needs_nodes]


def cluster(seed, node_count, per_node):
    """Return (node, switches) of each rank, shuffled, in a tree of two levels below the top."""
    generator = random.Random(seed)
    leaves = [generator.randrange(4) for _ in range(node_count)]
    nodes = [node for node in range(node_count) for _ in range(per_node)]
    generator.shuffle(nodes)
    nodes = number_in_order(nodes)
    return nodes, [("top", f"spine{leaves[n] % 2}", f"leaf{leaves[n]}") for n in nodes]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("name, rings", [("ring", 1), ("hierarchical", 3)])
def test_a_ring_enters_each_switch_once(seed, name, rings):
    nodes, switches = cluster(seed, 7, 3)
    placement, row = number_by_switch(nodes, switches), TABLE["all_reduce"][name]
    edges = {
        (rank, step.peer)
        for rank in range(21)
        for steps in row.rounds(rank, 21, placement)
        for step in steps
        if isinstance(step, Send)
    }
    for places in (nodes, [path[1] for path in switches], [path[2] for path in switches]):
        assert sum(places[a] != places[b] for a, b in edges) == rings * len(set(places))


@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row.collective}-{row.name}")
def test_algorithms_are_correct_in_switch_order(row):
    for seed, (node_count, per_node) in enumerate([(5, 1), (3, 3), (4, 2)]):
        placement = number_by_switch(*cluster(seed, node_count, per_node))
        prove(row, len(placement), placement, root=2)


def test_a_ring_costs_the_same_with_cyclic_placement():
    row, cyclic, blocks = TABLE["all_reduce"]["ring"], (0, 1, 2) * 3, (0, 0, 0, 1, 1, 1, 2, 2, 2)
    seconds = [simulate(row, 9, 9e6, DEFAULT, nodes).seconds for nodes in (cyclic, blocks)]
    assert isclose(*seconds)
    assert row.cost(9, 9e6, DEFAULT, cyclic) == row.cost(9, 9e6, DEFAULT, blocks)


@pytest.mark.parametrize(
    "addresses, expected",
    [
        (["", "", ""], (0, 1, 2)),
        (["n1", "n2", "n3"], (0, 1, 2)),  # Slurm without a topology plugin
        (["top.z.n1", "top.z.n2", "top.a.n3"], (0, 1, 2)),
        (["top.z.n1", "top.a.n2", "top.z.n3"], (0, 2, 1)),
        (["z.n1", "", "z.n3"], (0, 2, 1)),
    ],
)
def test_nodes_move_only_to_join_their_switch(addresses, expected):
    switches = [launch.switches({"SLURM_TOPOLOGY_ADDR": address}) for address in addresses]
    placement = number_by_switch((0, 1, 2), switches)
    assert hierarchical.members(placement) == tuple((rank,) for rank in expected)
