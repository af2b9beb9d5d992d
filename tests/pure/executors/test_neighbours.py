"""Which processes of the node are gone, as the kernel tells it."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
from patience import PATIENCE

from mpitrain.executors.watchdog import neighbours


@pytest.fixture
def child():
    """A process that waits for its input."""
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        yield process
        process.kill()


def test_a_process_that_was_waited_for_is_gone_and_one_that_lives_is_not(child):
    others = neighbours.Neighbours({3: child.pid, 5: os.getpid()})
    assert others.gone() == []
    child.kill()
    child.wait(PATIENCE)
    assert others.gone() == [3]


def test_one_that_has_died_is_gone_though_nobody_has_asked_for_its_end(child):
    ones = neighbours.Neighbours({0: child.pid})
    child.kill()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)  # it has died, and is left a zombie
    assert ones.gone() == [0]


@pytest.mark.parametrize(
    ("vendor", "spaces", "ranks"),
    [
        ("MPICH", "AABA", {1, 3}),
        ("Intel MPI", "AA", {1}),
        ("Open MPI", "AABA", None),
        ("MPICH", "AB", None),
        ("MPICH", ("", ""), None),
    ],
)
def test_only_ranks_whose_numbers_mean_the_same_are_neighbours(vendor, spaces, ranks):
    mpi = SimpleNamespace(get_vendor=lambda: (vendor, (1, 0, 0)))
    comm = SimpleNamespace(
        Get_rank=lambda: 0,
        allgather=lambda mine: [(space, 100 + rank) for rank, space in enumerate(spaces)],
    )
    found = neighbours.of(mpi, comm)
    assert (found and {rank for rank, _ in found._pids}) == ranks
