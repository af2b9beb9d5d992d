"""The simulated NCCL runs right programs, and catches wrong ones. See library_cases.py."""

import re
import select
import signal
import sys
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

PROGRAM, TIMEOUT = Path(__file__).with_name("library_cases.py"), 20
FAULTS = {
    "order": "ranks differ: .*ncclBroadcast",
    "communicator_order": "two communicators in different orders",
    "count": r"ranks differ: .*count=2[^)]*\) on rank 1",
    "receive_count": r"ranks differ: .*ncclRecv\(count=2",
    "dtype": "ranks differ: .*dtype=int32",
    "op": "ranks differ: .*op=max",
    "root": "ranks differ: .*root=1",
    "host_pointer": "the output is in host memory",
    "other_gpu": "the input is on another GPU",
    "short_buffer": "the input exceeds its allocation",
    "overlap": "ncclAllReduce.* not in an in-place layout",
    "gather_overlap": "ncclAllGather.* not in an in-place layout",
    "freed": "the input was freed",
    "reused": "on rank 0: the input changed in flight",
    "destroyed": "finalized or destroyed",
    "unsupported": "ncclCommShrink is not supported",
}


@pytest.fixture
def start():
    """Return a function that starts the ranks of a case. They are killed after the test."""
    ranks = []

    def start_ranks(case, size):
        unique_id = "new"
        for rank in range(size):
            command = [sys.executable, "-S", PROGRAM, case, str(rank), str(size), unique_id]
            ranks.append(Popen(command, stdout=PIPE, stderr=PIPE, text=True))
            if rank == 0:
                assert select.select([ranks[0].stdout], [], [], TIMEOUT)[0]
                unique_id = ranks[0].stdout.readline()
        return ranks

    yield start_ranks
    for rank in ranks:
        with rank:
            rank.kill()


def assert_succeed(ranks):
    for rank in ranks:
        _, errors = rank.communicate(timeout=TIMEOUT)
        assert (rank.returncode, errors) == (0, "")


@pytest.mark.parametrize(
    "case", ["reductions", "collectives", "send_and_receive", "subgroups", "asynchronous"]
)
def test_a_right_program_gets_exact_results(start, case):
    assert_succeed(start(case, 3))


def test_init_fails_on_all_ranks_if_they_share_a_gpu(start):
    assert_succeed(start("shared_gpu", 2))


@pytest.mark.parametrize("case", ["dead_peer", "stopped_peer", "first_collective", "first_send"])
def test_a_lost_peer_causes_a_hang_until_abort(start, case):
    assert_succeed(start(case, 2)[:1])


@pytest.mark.parametrize("case", FAULTS)
def test_a_wrong_program_is_aborted_with_its_fault(start, case):
    ranks = {rank.stderr: rank for rank in start(case, 2)}

    ready, _, _ = select.select(ranks, [], [], TIMEOUT)  # the other rank may hang

    assert ready, "the program hangs"
    first = ranks[ready[0]]
    assert re.search(FAULTS[case], first.communicate(timeout=TIMEOUT)[1])
    assert first.returncode == -signal.SIGABRT
