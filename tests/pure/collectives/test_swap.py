"""A swap with one peer: its price, and the one between ranks of one process."""

import pytest
import torch

from mpitrain.collectives import swap
from mpitrain.collectives.machine import Link, Machine
from mpitrain.comm import threaded


def test_a_swap_takes_one_message():
    machine = Machine(Link(1.0, 0.5), Link(10.0, 2.0), 0.0)
    assert swap.algorithm(1, 1).cost(2, 8, machine) == 1 + 0.5 * 4
    assert swap.algorithm(1, 1).cost(2, 8, machine, (0, 1)) == 10 + 2 * 4


@pytest.mark.parametrize("size", [2, 3, 5])
def test_ranks_of_one_process_swap(size):
    def program(comm):
        lane = comm.lane("swaps")
        got = []
        for shift in range(size):
            flat = torch.tensor([comm.rank, -1])
            work = lane.swap(flat, (comm.rank + shift) % size, (comm.rank - shift) % size)
            got.append(work.result().item())
        return got

    assert threaded.run(size, program) == [
        [(rank - shift) % size for shift in range(size)] for rank in range(size)
    ]


def test_ranks_that_do_not_name_each_other_are_an_error():
    with pytest.raises(AssertionError, match="sends to"):
        threaded.run(
            3, lambda comm: comm.lane("swaps").swap(torch.zeros(2), (comm.rank + 1) % 3).wait()
        )
