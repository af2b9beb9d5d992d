"""Every verb against numpy in float64, for tensors, arrays, lists, odd shapes and odd lengths."""

import threading

import numpy as np
import pytest
import torch
from all_to_all_ways import WAYS, all_to_all_by

from mpitrain.collectives.step import chunk_bounds
from mpitrain.comm.replicas import broadcast_parameters
from mpitrain.errors import UsageError

pytestmark = [pytest.mark.mpi, pytest.mark.many_ranks, pytest.mark.odd_ranks]
LENGTHS = (0, 1, 2, 3, 5, 1000)


def ranks_values(comm, count, dtype=np.float64):
    """What every rank contributes: small integers, so that every sum is exact."""
    return [(np.arange(count) % 7 + 1 + rank).astype(dtype) for rank in range(comm.size)]


@pytest.mark.parametrize("count", LENGTHS)
@pytest.mark.parametrize(
    "op, fold",
    [("sum", np.sum), ("max", np.max), ("min", np.min), ("prod", np.prod), ("mean", np.mean)],
)
def test_all_reduce_equals_numpy(comm, count, op, fold):
    values = ranks_values(comm, count)
    x = values[comm.rank].copy()
    assert comm.all_reduce(x, op=op) is x
    np.testing.assert_array_equal(x, fold(np.stack(values), axis=0))


@pytest.mark.parametrize(
    "dtype",
    [
        torch.float64,
        torch.float32,
        torch.float16,
        torch.bfloat16,
        torch.complex64,
        torch.complex128,
        torch.int64,
        torch.int32,
        torch.int16,
        torch.int8,
        torch.uint8,
    ],
)
@pytest.mark.parametrize("algorithm", ["auto", "library"])
def test_all_reduce_sums_every_dtype(comm, dtype, algorithm):
    values = [torch.from_numpy(v).to(dtype) for v in ranks_values(comm, 33)]
    x = values[comm.rank].clone()
    comm.all_reduce(x, algorithm=algorithm)
    expected = sum(v.to(torch.complex128 if dtype.is_complex else torch.float64) for v in values)
    assert torch.equal(x, expected.to(dtype))


def test_all_reduce_of_bools_is_a_logical_or(comm):
    x = torch.zeros(comm.size + 1, dtype=torch.bool)
    x[comm.rank] = True
    comm.all_reduce(x)
    assert x.tolist() == [True] * comm.size + [False]


def test_all_reduce_takes_strided_tensors_and_leaves_their_neighbours_alone(comm):
    base = torch.full((6, 4), -1.0)
    column = base[:, 1]
    column.fill_(comm.rank + 1.0)
    assert comm.all_reduce(column) is column
    assert base[:, 1].tolist() == [comm.size * (comm.size + 1) / 2] * 6
    assert (base[:, [0, 2, 3]] == -1).all()


@pytest.mark.parametrize("asynchronous", [False, True])
def test_a_call_like_an_earlier_one_still_looks_at_how_its_operand_lies(comm, asynchronous):
    def reduced(x):
        found = comm.all_reduce(x, async_op=asynchronous)
        return found.result() if asynchronous else found

    mine, total = comm.rank + 1.0, comm.size * (comm.size + 1) / 2
    for _ in range(2):
        plain, other = torch.full((3,), mine), np.full(3, mine, np.float32)
        assert reduced(plain) is plain and plain.tolist() == [total] * 3
        assert reduced(other) is other and other.tolist() == [total] * 3
    strided, negative = torch.full((3, 2), mine), torch._neg_view(torch.full((3,), -mine))
    assert reduced(strided[:, 0]).tolist() == [total] * 3
    assert strided[:, 1].tolist() == [mine] * 3
    assert reduced(negative).tolist() == [total] * 3
    other.flags.writeable = False
    for bad in (other, plain.to_sparse()):
        with pytest.raises(UsageError, match="read-only|no flat buffer"):
            reduced(bad)


def test_a_list_is_reduced_in_one_call(comm):
    parts = [torch.full((3,), float(comm.rank)), torch.full((2, 2), comm.rank * 2.0), torch.ones(0)]
    place = comm.default_lane.place
    assert comm.all_reduce(parts) is parts
    total = comm.size * (comm.size - 1) / 2
    assert parts[0].tolist() == [total] * 3
    assert parts[1].tolist() == [[2 * total] * 2] * 2
    assert comm.default_lane.place <= place + 1


def test_asynchronous_calls_end_in_any_order_of_waiting(comm):
    xs = [np.full(100, float(comm.rank + i)) for i in range(6)]
    works = [comm.all_reduce(x, async_op=True) for x in xs]
    for i in (3, 0, 5, 1, 4, 2):
        assert works[i].result() is xs[i]
        np.testing.assert_array_equal(xs[i], comm.size * (comm.size - 1) / 2 + comm.size * i)
    assert all(work.done() for work in works)


@pytest.mark.parametrize("count", LENGTHS)
def test_reduce_scatter_returns_this_ranks_chunk_as_a_view(comm, count):
    values = ranks_values(comm, count)
    x = torch.from_numpy(values[comm.rank].copy())
    chunk = comm.reduce_scatter(x)
    bounds = chunk_bounds(count, comm.size)
    lo, hi = bounds[comm.rank], bounds[comm.rank + 1]
    np.testing.assert_array_equal(chunk.numpy(), np.sum(values, axis=0)[lo:hi])
    assert chunk.data_ptr() == x[lo:hi].data_ptr()


@pytest.mark.parametrize("shape", [(), (0,), (1,), (3, 2)])
def test_all_gather_stacks_the_ranks(comm, shape):
    x = torch.full(shape, float(comm.rank))
    out = comm.all_gather(x)
    assert out.shape == (comm.size, *shape)
    for rank in range(comm.size):
        assert (out[rank] == rank).all()


@pytest.mark.parametrize("async_op", [False, True])
@pytest.mark.parametrize("make", [torch.tensor, np.array, lambda x: np.array(x, ">i8")])
def test_a_repeated_collective_takes_the_new_operand_and_root(comm, make, async_op):
    def call(collective, *args):
        result = collective(*args, async_op=async_op)
        return (result.result() if async_op else result).tolist()

    ranks, rank = range(comm.size), comm.rank
    for turn in range(2 * comm.size):
        root, row = turn % comm.size, [100 * turn + 10 * rank + r for r in ranks]
        column = [100 * turn + 10 * r + rank for r in ranks]
        assert call(comm.broadcast, make([turn + rank]), root) == [turn + root]
        assert call(comm.all_gather, make([turn + rank])) == [[turn + r] for r in ranks]
        assert call(comm.all_gather_v, make([turn] * (rank + 1))) == [turn] * sum(ranks, comm.size)
        assert call(comm.all_to_all, make(row)) == column
        x = torch.tensor(row)
        assert call(comm.reduce_scatter, x if make is torch.tensor else x.numpy()) == [sum(column)]


def test_all_gather_v_joins_unequal_lengths(comm):
    x = np.full((comm.rank, 2), comm.rank, np.int32)
    out = comm.all_gather_v(x)
    expected = np.concatenate([np.full((r, 2), r, np.int32) for r in range(comm.size)])
    np.testing.assert_array_equal(out, expected)


@pytest.mark.odd_ranks
@pytest.mark.parametrize("way", WAYS)
def test_all_to_all_in_pieces_and_several_at_once(comm, monkeypatch, way):
    monkeypatch.setattr(comm.engine, "piece", 1024)
    every = [
        torch.arange(comm.size**2 * count).view(comm.size, comm.size, count).to(dtype)
        for count, dtype in ((0, torch.float32), (1, torch.uint8), (1001, torch.complex64))
    ]
    with all_to_all_by(way, comm):
        works = [comm.all_to_all(x[comm.rank], async_op=True) for x in every]
    for x, work in zip(every, works, strict=True):
        assert torch.equal(work.result(), x[:, comm.rank])


def test_all_to_all_transposes_the_blocks(comm):
    x = torch.arange(comm.size * 3) + 100 * comm.rank
    out = comm.all_to_all(x)
    expected = torch.cat([torch.arange(3) + 3 * comm.rank + 100 * r for r in range(comm.size)])
    assert torch.equal(out, expected)


def test_broadcast_and_reduce_honour_every_root(comm):
    for root in range(comm.size):
        x = np.full(5, comm.rank, np.int64)
        comm.broadcast(x, root=root)
        assert (x == root).all()
        y = np.full(5, comm.rank + 1.0)
        comm.reduce(y, root=root)
        total = comm.size * (comm.size + 1) / 2
        assert (y == (total if comm.rank == root else comm.rank + 1)).all()


@pytest.mark.parametrize("cut", [slice(None), slice(None, None, 2)], ids=["whole", "strided"])
@pytest.mark.parametrize("listed", [False, True])
def test_the_root_of_a_broadcast_may_be_read_only_and_no_other_rank(comm, cut, listed):
    x = np.arange(8.0) * (comm.rank == 0)
    x.flags.writeable = comm.rank != 0
    x = x[cut]
    comm.broadcast([x] if listed else x)
    assert (x == np.arange(8.0)[cut]).all()
    x.flags.writeable = False
    with pytest.raises(UsageError, match="read-only"):
        comm.all_reduce([x] if listed else x)


def test_objects_travel_whole(comm):
    assert comm.broadcast_object({"rank": comm.rank, "x": "y" * 1000}, root=comm.size - 1) == {
        "rank": comm.size - 1,
        "x": "y" * 1000,
    }
    assert comm.all_gather_object([comm.rank] * comm.rank) == [[r] * r for r in range(comm.size)]


def test_groups_used_in_opposite_order_do_not_block(comm):
    everyone = comm.split(0)
    again = comm.split(0, key=-comm.rank)
    a, b = np.ones(10), np.ones(10)
    calls = [(everyone, a), (again, b)]
    works = [
        group.all_reduce(x, async_op=True) for group, x in (calls if comm.rank % 2 else calls[::-1])
    ]
    for work in works:
        work.wait()
    assert (a == comm.size).all() and (b == comm.size).all()
    assert again.rank == comm.size - 1 - comm.rank


def test_a_split_separates_and_may_leave_ranks_out(comm):
    group = comm.split(None if comm.rank == 0 else comm.rank % 2)
    if comm.rank == 0:
        assert group is None
        return
    members = [r for r in range(1, comm.size) if r % 2 == comm.rank % 2]
    assert group.size == len(members)
    assert group.all_gather_object(comm.rank) == members


@pytest.mark.parametrize(
    "make", [lambda comm: comm.split(0), lambda comm: comm.lane("another")], ids=["split", "lane"]
)
def test_a_group_is_made_while_a_thread_waits_for_what_comes_after_it(comm, make):
    """Rank 0 waits for a sum whose other summands are sent only once the group is there."""
    lane, x = comm.lane("early"), torch.ones(1000)
    if comm.rank == 0:
        thread = threading.Thread(target=lane.all_reduce(x, op="sum").wait)
        thread.start()
    assert make(comm)
    if comm.rank == 0:
        thread.join()  # its wait has a deadline
    else:
        lane.all_reduce(x, op="sum").wait()
    assert (x == comm.size).all()


def test_blocking_verbs_pass_buckets_under_way(comm):
    lane = comm.lane("test buckets")
    big = [torch.ones(300_000) * (comm.rank + 1) for _ in range(4)]
    works = [lane.all_reduce(x, op="sum") for x in big]
    assert comm.all_reduce(np.ones(1))[0] == comm.size
    for work in works:
        work.wait()
    assert all((x == comm.size * (comm.size + 1) / 2).all() for x in big)


def test_the_control_word_agrees_on_any_ranks_wish(comm):
    assert comm.control.finish().stop is False
    comm.control.save = comm.rank == comm.size - 1
    comm.control.start()
    word = comm.control.finish()
    assert word.save and not word.stop
    assert not comm.control.finish().save


@pytest.mark.parametrize(
    "call, message",
    [
        (lambda c: c.all_reduce(np.ones(3), op="avg"), r"op='avg'"),
        (lambda c: c.all_reduce(np.ones(3), algorithm="rings"), r"algorithm='rings'.*'ring'"),
        (lambda c: c.all_reduce(np.ones(3, np.int32), op="mean"), r"mean.*int32.*sum"),
        (lambda c: c.all_reduce(3), r"int 3"),
        (lambda c: c.all_reduce([]), r"list is empty"),
        (lambda c: c.broadcast(np.ones(3), root=99), r"root=99"),
        (
            lambda c: c.all_to_all(torch.ones(c.size + 1)) if c.size > 1 else c.split(-1),
            r"divisible|-1",
        ),
        (lambda c: c.reduce_scatter(torch.ones(2, 2)), r"reshape"),
        (lambda c: c.reduce_scatter([torch.ones(2)]), r"a list"),
        (lambda c: c.split(-3), r"color=-3"),
        (lambda c: c.split(2**31), r"color=2147483648"),
        (lambda c: c.split(0, key="a"), r"key='a'"),
    ],
)
def test_bad_arguments_raise_before_communicating(comm, call, message):
    places = [lane.place for lane in comm._lanes]
    with pytest.raises(UsageError, match=message):
        call(comm)
    assert [lane.place for lane in comm._lanes] == places


@pytest.mark.parametrize("algorithm", ["auto", "ring", "library"])
def test_a_bound_call_reduces_its_operand_each_time(comm, algorithm):
    x = torch.ones(1000)
    bound = comm.bind("all_reduce", x, algorithm=algorithm)
    for turn in range(1, 4):
        assert bound() is x
        assert (x == float(comm.size) ** turn).all()


def test_a_bound_reduce_takes_the_values_of_a_parameter_and_no_history(comm):
    x = torch.nn.Parameter(torch.ones(10)) if comm.rank else torch.ones(10)
    bound = comm.bind("reduce", x)
    for turn in range(3):
        x.data.fill_(turn + 1.0)
        bound()
        assert (x == (turn + 1.0) * (1 if comm.rank else comm.size)).all()
    assert comm.rank == 0 or not bound._span.owner.requires_grad


@pytest.mark.parametrize("algorithm", ["auto", "ring", "library"])
@pytest.mark.parametrize("count", [10, 300_000])
def test_what_a_lane_has_bound_starts_again_and_again(comm, algorithm, count):
    lane, x = comm.lane("bound"), torch.ones(count)
    bound = lane.bind("all_reduce", x, "sum", algorithm, what="x")
    for turn in range(1, 5):
        work = bound.start()
        if turn % 2:
            comm.barrier()  # in another lane, beside it
        assert work.result() is x
        assert work.what == "x"
        assert torch.equal(x, torch.full((count,), float(comm.size**turn)))


def test_a_bound_reduce_starts_with_the_values_of_its_operand(comm):
    x = torch.full((10,), 1.0)
    bound = comm.bind("reduce", x)
    for turn in range(3):
        x.fill_(turn)
        bound.start().wait()
        assert x[0] == (comm.size * turn if comm.rank == 0 else turn)


def test_bind_refuses_what_it_would_have_to_copy(comm):
    with pytest.raises(UsageError, match="contiguous"):
        comm.bind("all_reduce", torch.ones(4, 4)[:, 1])
    with pytest.raises(UsageError, match="collective='all_reduced'.*'all_reduce'"):
        comm.bind("all_reduced", torch.ones(4))


def test_bind_refuses_what_gradients_are_to_pass_through(comm):
    x = torch.ones(4, requires_grad=True) * 2
    with pytest.raises(UsageError, match=r"call comm.all_reduce\(x\), or bind x.detach\(\)"):
        comm.bind("all_reduce", x)
    comm.bind("all_reduce", x.detach())()
    assert (x == 2 * comm.size).all()


@pytest.mark.parametrize(
    "call, said",
    [
        (lambda comm: comm.all_gather(3.0), "all_gather takes one .* not float 3.0"),
        (lambda comm: comm.all_gather([np.ones(1)]), "all_gather takes one .* not list"),
        (lambda comm: comm.all_gather_v(2), "all_gather_v takes one .* not int 2"),
        (lambda comm: comm.all_to_all([1]), "all_to_all takes one"),
        (lambda comm: comm.reduce(3.0, root=0), "reduce takes"),
        (lambda comm: comm.broadcast(np.ones(1), root="a"), "root='a': give a rank from 0"),
        (lambda comm: comm.all_reduce(np.ones(1), op=["sum"]), r"op=\['sum'\]"),
        (lambda comm: broadcast_parameters([1]), r"model=\[1\]: give a torch.nn.Module"),
    ],
)
def test_a_wrong_argument_is_named_before_anything_is_sent(comm, call, said):
    with pytest.raises(UsageError, match=said):
        call(comm)
