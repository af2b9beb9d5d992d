"""Ranks that are threads of one process wait for each other, but for none that has failed."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from typing import Any

import pytest
import torch
from patience import PATIENCE

import mpitrain as mt
from mpitrain.comm.threaded import run
from mpitrain.errors import Timeout

STOPPED = """
import time, torch
from mpitrain.comm.threaded import run

def program(comm):
    print("begun", flush=True)
    time.sleep(0.5 * comm.rank)  # so that rank 0 waits when the process is stopped
    return comm.all_reduce(torch.ones(1)).item()

print(run(2, program, seconds=10))
"""


@pytest.mark.parametrize("turns", [False, True])
@pytest.mark.parametrize("apart", [False, True])
def test_a_rank_that_fails_ends_the_others_at_once(apart: bool, turns: bool) -> None:
    def program(comm: Any) -> None:
        some = comm.split(0) if apart else comm
        if comm.rank == 1:
            raise KeyError("what it has met")
        for _ in range(2):
            some.all_reduce(torch.ones(1))

    begun = time.monotonic()
    with pytest.raises(KeyError, match="what it has met"):
        run(3, program, seconds=PATIENCE, turns=turns)
    assert time.monotonic() - begun < PATIENCE


def test_ranks_that_take_turns_and_wait_for_each_other_are_told_so_at_once() -> None:
    def program(comm: Any) -> None:
        lanes = comm.lane("a"), comm.lane("b")
        comm.all_reduce(torch.ones(1))
        lanes[comm.rank].all_reduce(torch.ones(1)).wait()

    with pytest.raises(Timeout, match="only ranks"):
        run(2, program, seconds=10**9, turns=True)


def early(synchronizer: Any, steps: int) -> list[int]:
    """Let rank 0 return after 3 steps, the others after `steps`."""

    def program(comm: Any) -> int:
        net = torch.nn.Linear(4, 4)
        opt = mt.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), lr=0.1), net, comm, synchronizer=synchronizer
        )
        made = steps if comm.rank else 3
        for _ in range(made):
            opt.zero_grad()
            net(torch.ones(2, 4)).sum().backward()
            opt.step()
        return made

    return run(3, program, seconds=600)


@pytest.mark.long
@pytest.mark.parametrize("synchronizer", ["backup", "asp"])
def test_a_rank_that_returns_early_is_no_burden_to_who_can_do_without(synchronizer: str) -> None:
    assert early(synchronizer, 40) == [3, 40, 40]


@pytest.mark.long
@pytest.mark.parametrize("synchronizer", ["backup", "bsp", "local_sgd", "ssp"])
def test_who_must_wait_for_a_rank_that_has_returned_is_told_so(synchronizer: str) -> None:
    begun = time.monotonic()
    with pytest.raises(Timeout, match=r"the programs of ranks \[0\] have ended"):
        early(synchronizer, 200)
    assert time.monotonic() - begun < 300


@pytest.mark.long
@pytest.mark.waits
def test_time_in_which_the_process_is_stopped_does_not_count() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", STOPPED], text=True, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout
        process.stdout.readline()
        process.send_signal(signal.SIGSTOP)
        time.sleep(12)
        process.send_signal(signal.SIGCONT)
        assert process.communicate(timeout=PATIENCE)[0].splitlines()[-1] == "[2.0, 2.0]"


def test_split_orders_by_key_and_leaves_out_ranks_without_a_color() -> None:
    def program(comm: Any) -> Any:
        comm.barrier()
        group = comm.split(None if comm.rank == 1 else 0, key=-comm.rank)
        return group and (group.local_rank, group.all_gather(torch.tensor(comm.rank)).tolist())

    assert run(3, program) == [(1, [2, 0]), None, (0, [2, 0])]
