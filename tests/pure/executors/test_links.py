"""How fast links are, without ranks: who sends to whom, and what follows from the times."""

from types import SimpleNamespace

import pytest

from mpitrain.collectives.machine import DEFAULT, Link, Machine
from mpitrain.comm import world
from mpitrain.executors.engine import links
from mpitrain.executors.engine.links import SECONDS, decide, there_and_back
from mpitrain.executors.runners.plan import PIECE

MIB = 1 << 20


@pytest.mark.parametrize(
    "nodes, leaders",
    [
        ((0, 1), [0, 1]),
        ((0, 0, 1, 1), [0, 2]),
        ((0, 0, 1, 2), [0, 2]),
        ((0, 1, 0, 2, 3), [0, 1, 3, 4]),
    ],
)
def test_one_rank_a_node_sends_there_and_back_what_another_expects(nodes, leaders):
    plans = [there_and_back(rank, nodes) for rank in range(len(nodes))]
    assert [rank for rank, plan in enumerate(plans) if plan.rounds] == leaders
    for steps in zip(*(plans[rank].rounds for rank in leaders), strict=True):
        sent = {
            (rank, message.peer, message.nbytes)
            for rank, part in zip(leaders, steps, strict=True)
            for message in part.sends
        }
        received = {
            (message.peer, rank, message.nbytes)
            for rank, part in zip(leaders, steps, strict=True)
            for message in part.receives
        }
        assert sent == received and len(sent) == len(leaders) // 2
        assert all(nodes[source] != nodes[target] for source, target, _ in sent)


@pytest.mark.parametrize(
    "gbit, waited, spent, mib",
    [
        (10, 0.0, 0.0, 4),  # fast: one try is enough
        (1, 0.0, 0.0, None),  # slow, or disturbed: another try
        (1, 0.0, SECONDS, 1),
        (2.6, 0.0, SECONDS, 1),
        (5, 0.0, SECONDS, 2),
        (1, 0.2, SECONDS, 1),
        (1, 0.5, SECONDS, 4),
    ],
)  # it may be cores that were short
def test_pieces_are_cut_for_the_quickest_try_unless_cores_were_short(gbit, waited, spent, mib):
    seconds = 2 * PIECE * 8e-9 / gbit
    piece = decide(seconds, waited * seconds, spent)
    assert piece == (mib and mib * MIB)


@pytest.mark.parametrize(
    "count, inter, piece",
    [
        (1, None, 4 * MIB),
        (2, None, "asked"),
        (2, DEFAULT.inter, "asked"),  # the table of one node
        (2, Link(1e-5, 8e-9), MIB),
        (2, Link(1e-5, 8e-10), 4 * MIB),
    ],
)
def test_links_are_asked_only_between_nodes_of_which_no_table_tells(
    monkeypatch, count, inter, piece
):
    monkeypatch.setattr(links, "find_piece", lambda *_: "asked")
    measured = inter and SimpleNamespace(machine=Machine(DEFAULT.intra, inter, 0.0))
    comm = SimpleNamespace(
        node_count=count,
        measured=measured,
        engine=SimpleNamespace(),
        setup_lane=None,
        rank=0,
        nodes=(0, 1),
    )
    world._cut(comm)
    assert comm.engine.piece == piece
