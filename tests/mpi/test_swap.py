"""A lane's swap: one message to one peer, one from another, on real ranks."""

import time

import pytest

torch = pytest.importorskip("torch")

from mpitrain import errors  # noqa: E402
from mpitrain.executors.engine.lane import describe  # noqa: E402

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.many_ranks, pytest.mark.odd_ranks]


@pytest.fixture(scope="module")
def lane(comm):
    return comm.lane("swaps")


@pytest.mark.parametrize("dtype", [torch.float32, torch.uint8, torch.bfloat16], ids=str)
@pytest.mark.parametrize("count", [0, 1, 1000, 3_000_000])  # the last travels in pieces
def test_each_gets_what_its_peer_sends(comm, lane, count, dtype):
    for shift in range(comm.size):
        to, source = (comm.rank + shift) % comm.size, (comm.rank - shift) % comm.size
        flat = torch.full((2 * count,), comm.rank + 1, dtype=dtype)
        result = lane.swap(flat, to, source).result()
        assert result.data_ptr() == flat[count:].data_ptr() or not count
        assert (result == source + 1).all() and (flat[:count] == comm.rank + 1).all()


def test_pairs_swap_while_who_is_left_over_goes_on(comm, lane):
    peer = comm.rank ^ 1 if comm.rank ^ 1 < comm.size else comm.rank
    works = [lane.swap(torch.tensor([comm.rank, -1, -1, -1][:2]) + 10 * i, peer) for i in range(5)]
    assert [work.result().item() for work in works] == [peer + 10 * i for i in range(5)]


def test_who_waits_for_a_peer_names_it(comm, lane):
    late = comm.size - 1
    flat = torch.zeros(200_000)
    if comm.rank == late:
        comm.barrier()  # until rank 0 has seen that it waits
    work = lane.swap(flat, (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size, "models")
    if comm.rank == 0:
        deadline = time.monotonic() + 60
        while not (work.lane.active and work.lane.active[0].run):  # who drives may come later
            assert time.monotonic() < deadline
            time.sleep(0.001)
        assert not work.done()
        assert f" lane, models, swap, round 1 of 1, awaiting rank {late}" in describe(
            work, work.lane.active[0].run
        )
    if comm.rank != late:
        comm.barrier()
    work.wait()


def test_a_message_may_go_one_way(comm, lane):
    to, source = {0: (1, 0), 1: (1, 0)}.get(comm.rank, (comm.rank, comm.rank))
    flat = torch.tensor([comm.rank + 1.0, -1.0])
    assert lane.swap(flat, to, source).result().item() == (-1, 1, comm.rank + 1)[min(comm.rank, 2)]


@pytest.mark.parametrize("to, source, count", [(-1, -1, 2), (0, 99, 2), (0, 0, 3)])
def test_what_cannot_be_swapped_is_refused_at_once(comm, lane, to, source, count):
    with pytest.raises(errors.UsageError, match="swap"):
        lane.swap(torch.zeros(count), to, source)
