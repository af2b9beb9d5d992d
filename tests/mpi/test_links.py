"""Ranks that ask how fast links between nodes are, and take each other for other nodes."""

import time
from types import SimpleNamespace

import pytest

from mpitrain.executors.engine import links
from mpitrain.executors.runners.plan import LEAST, PIECE


def find(comm, nodes):
    """Return what find_piece says on each rank."""
    piece = links.find_piece(
        comm.engine,
        comm.setup_lane,
        comm.rank,
        nodes,
        lambda values: comm.all_reduce(values, "max"),
    )
    return comm.all_gather_object(piece)


def pretended(comm):
    """Return nodes of one rank, but for the last, which has two if there are three ranks."""
    return tuple(min(rank, 1) if comm.size == 3 else rank for rank in range(comm.size))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("slow", [0, 1])
def test_the_slowest_link_decides_for_all(comm, monkeypatch, slow):
    monkeypatch.setattr(links, "_waited", lambda: 0.0)
    if comm.rank == slow:
        monkeypatch.setattr(
            links, "time", SimpleNamespace(perf_counter=lambda: 1e3 * time.perf_counter())
        )
    assert find(comm, pretended(comm)) == [LEAST] * comm.size


@pytest.mark.mpi(min_size=2)
def test_a_node_whose_cores_are_taken_leaves_pieces_long(comm, monkeypatch):
    """It is so slow that nothing counts beside it, and waits for a core all the time."""
    monkeypatch.setattr(links, "_waited", lambda: 0.0)
    if comm.rank == 1:
        monkeypatch.setattr(
            links, "time", SimpleNamespace(perf_counter=lambda: 1e6 * time.perf_counter())
        )
        monkeypatch.setattr(links, "_waited", links.time.perf_counter)
    assert find(comm, pretended(comm)) == [PIECE] * comm.size
