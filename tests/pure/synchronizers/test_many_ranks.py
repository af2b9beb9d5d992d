"""What a rank exchanges and computes to coordinate a round does not grow with the job."""

import pytest
import torch
from methods import trained

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import UsageError
from mpitrain.synchronizers.decentralized import topology
from mpitrain.synchronizers.local_steps.events import FINISH, IDLE, SEND, Event
from mpitrain.synchronizers.local_steps.rank_status import RankStatus, StatusExchange, Summary


def summaries(statuses):
    def program(comm):
        exchange = StatusExchange(comm.lane("status"), comm.rank, comm.size)
        return exchange.summarize(statuses[comm.rank])

    return run(len(statuses), program)


def test_the_summary_of_a_round_in_numbers():
    event = Event("apply", fragment=3)
    statuses = [
        RankStatus(IDLE, False, 4, 3.0, 0.5, 7.0),
        RankStatus(event, True, 9, 1.0, 2.0, 3.0, 64.0, 5, 1),
        RankStatus(event, True, 9, 2.0, 1.0, 4.0, 32.0, 6, 0),
    ]
    shared = event, False, 2, 2.0, 4, 9, 1, 2.0, 3.0, 32.0, 5, True
    assert summaries(statuses) == [Summary(own, *shared) for own in statuses]


def test_ranks_at_different_events_are_named():
    with pytest.raises(UsageError, match=r"ranks \[1, 4\] are at different points.*save_state"):
        summaries([RankStatus(event) for event in (IDLE, SEND, SEND, FINISH, FINISH)])


@pytest.mark.parametrize("synchronizer", [mt.ASP(servers=1), mt.Backup()], ids=repr)
def test_polls_and_statuses_have_the_same_length_on_any_number_of_ranks(synchronizer):
    def lengths(size):
        def finish(step, net, opt):
            opt.synchronize()

        sent = trained(size, 1, between=finish, synchronizer=synchronizer)[0][1].comm.sent
        return {(what, nbytes) for what, nbytes in sent if "status" in what}

    assert lengths(2) == lengths(5) != set()


@pytest.mark.parametrize("size", [2, 5, 8])
@pytest.mark.parametrize("graph", topology.TABLE)
def test_gossip_finds_its_peers_without_the_edges_of_all_ranks(graph, size, monkeypatch):
    gossip = mt.Gossip(graph, seed=-3)
    matrices = [topology.mixing_matrix(gossip.edges(size, turn), size) for turn in range(5)]
    links = [gossip.links(size, rank) for rank in range(size)]
    monkeypatch.delattr(topology, "Edge")
    monkeypatch.delattr(topology, "matchings")
    for turn, expected in enumerate(matrices):
        matrix = torch.eye(size, dtype=torch.float64)
        for rank in range(size):
            for _, source, in_weight, out_weight in links[rank](turn):
                matrix[rank, source] += in_weight
                matrix[rank, rank] -= out_weight
        torch.testing.assert_close(matrix, expected, rtol=0, atol=1e-15)
