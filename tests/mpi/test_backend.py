"""torch.distributed over mpitrain: every operation against a closed formula, on every rank."""

import itertools
import time
from datetime import timedelta

import numpy
import pytest
import torch
import torch.distributed as dist
from all_to_all_ways import WAYS, all_to_all_by
from torch.distributed import ReduceOp
from torch.utils._python_dispatch import TorchDispatchMode

from mpitrain import backend
from mpitrain.comm import rendezvous
from mpitrain.errors import Timeout

pytestmark = pytest.mark.mpi
DTYPES = [
    torch.float64,
    torch.float32,
    torch.float16,
    torch.bfloat16,
    torch.int64,
    torch.int32,
    torch.int16,
    torch.int8,
    torch.uint8,
    torch.uint16,
    torch.uint32,
    torch.uint64,
    torch.float8_e5m2,
    torch.bool,
    torch.complex64,
]
ARITHMETIC = [kind for kind in DTYPES if kind not in (torch.bool, torch.complex64)]
FOLDS = {ReduceOp.SUM: sum, ReduceOp.PRODUCT: numpy.prod, ReduceOp.MIN: min, ReduceOp.MAX: max}


@pytest.fixture(scope="module", autouse=True)
def group():
    if not hasattr(dist.Backend, "MPITRAIN"):  # installed before the entry point was there
        backend.register()
    dist.init_process_group()
    yield dist.group.WORLD
    dist.destroy_process_group()


@pytest.fixture
def rank():
    return dist.get_rank()


@pytest.fixture
def size():
    return dist.get_world_size()


def of(rank, kind=torch.float32, count=6):
    """Return what a rank gives: small numbers, exact in every dtype."""
    return (torch.arange(count) % 2 + rank % 2 + 1).to(kind)


def plain(x):
    return x.to(torch.complex128 if x.is_complex() else torch.float64).tolist()


def test_without_a_name_it_is_ours():
    assert dist.get_backend_config() == "cpu:mpitrain"


@pytest.mark.parametrize("op", FOLDS, ids=str)
def test_all_reduce(rank, size, op):
    for kind in ARITHMETIC:
        if kind is torch.uint64 and op in (ReduceOp.MIN, ReduceOp.MAX):
            continue
        x = of(rank, kind)
        dist.all_reduce(x, op)
        exact = [
            FOLDS[op](column)
            for column in zip(*(plain(of(r, kind)) for r in range(size)), strict=True)
        ]
        # 2 * 3 * 2 * 3 is between two numbers of 8 bits; the nearest is the same in any order
        assert plain(x) == plain(torch.tensor(exact, dtype=torch.float64).to(kind)), kind


def test_an_average_of_integers_is_cut_off_and_one_of_floats_is_exact(rank, size):
    whole, half = torch.tensor([rank, -rank]), torch.tensor([float(rank)], dtype=torch.bfloat16)
    dist.all_reduce(whole, ReduceOp.AVG)
    dist.all_reduce(half, ReduceOp.AVG)
    total = size * (size - 1) // 2
    assert whole.tolist() == [total // size, -(total // size)] and half.item() == total / size


def test_a_factor_is_applied_before_the_sum(rank, size):
    x = of(rank)
    dist.all_reduce(x, dist._make_nccl_premul_sum(0.5))
    assert plain(x) == plain(sum(of(r) for r in range(size)) / 2)


@pytest.mark.parametrize(
    "op, fold",
    [
        (ReduceOp.BAND, numpy.bitwise_and),
        (ReduceOp.BOR, numpy.bitwise_or),
        (ReduceOp.BXOR, numpy.bitwise_xor),
    ],
    ids=str,
)
def test_bits_are_combined(rank, size, op, fold):
    x = torch.tensor([0b1100 + rank, 0b1010 << rank])
    dist.all_reduce(x, op)
    assert x.tolist() == fold.reduce([[0b1100 + r, 0b1010 << r] for r in range(size)]).tolist()


def test_strided_tensors_are_reduced_where_they_lie(rank, size):
    whole = torch.zeros(4, 3)
    whole[:, 1] = rank
    dist.all_reduce(whole[:, 1])
    assert whole.tolist() == [[0, size * (size - 1) / 2, 0]] * 4


def test_sparse_tensors_are_added(rank, size):
    x = torch.sparse_coo_tensor([[0, rank + 1]], [[1.0, 2.0], [3.0, 4.0]], (size + 2, 2))
    dense = sum(
        torch.sparse_coo_tensor([[0, r + 1]], [[1.0, 2.0], [3.0, 4.0]], x.shape).to_dense()
        for r in range(size)
    )
    dist.all_reduce(x)
    assert x.to_dense().tolist() == dense.tolist()


def test_what_only_moves_arrives_in_every_dtype(rank, size):
    for kind in DTYPES:
        x = of(rank, kind)
        everyone = [torch.empty_like(x) for _ in range(size)]
        dist.all_gather(everyone, x)
        assert [plain(y) for y in everyone] == [plain(of(r, kind)) for r in range(size)], kind
        whole = torch.empty(size * len(x), dtype=kind)
        dist.group.WORLD.all_gather_single(whole, x).wait()
        assert plain(whole) == [value for r in range(size) for value in plain(of(r, kind))], kind
        dist.broadcast(x, 1)
        assert plain(x) == plain(of(1, kind)), kind


def test_all_gather_of_different_lengths(rank, size):
    everyone = [torch.empty(r, 2) for r in range(size)]
    dist.all_gather(everyone, torch.full((rank, 2), float(rank)))
    assert all(torch.equal(x, torch.full((r, 2), float(r))) for r, x in enumerate(everyone))


def test_reduce_leaves_the_others_as_they_are(rank, size):
    x = of(rank)
    dist.reduce(x, size - 1)
    assert plain(x) == plain(sum(of(r) for r in range(size)) if rank == size - 1 else of(rank))


@pytest.mark.parametrize("op", [ReduceOp.SUM, ReduceOp.AVG, ReduceOp.BOR], ids=str)
def test_reduce_scatter_leaves_its_input_alone(rank, size, op):
    kind = torch.int64 if op == ReduceOp.BOR else torch.float32
    source = torch.arange(2 * size).to(kind) * (rank + 1)
    before, output = source.clone(), torch.empty(2, dtype=kind)
    dist.reduce_scatter_tensor(output, source, op)
    mine = numpy.array([2 * rank, 2 * rank + 1])
    parts = [mine * (r + 1) for r in range(size)]
    expected = {
        ReduceOp.SUM: sum(parts),
        ReduceOp.AVG: sum(parts) / size,
        ReduceOp.BOR: numpy.bitwise_or.reduce(parts),
    }[op]
    assert torch.equal(source, before)
    numpy.testing.assert_allclose(output.numpy(), expected, rtol=1e-6)


@pytest.mark.parametrize("case", ["plain", "strided", "overlapping", "asynchronous"])
def test_only_some_ranks_of_a_reduce_scatter_may_need_a_copy(rank, size, case):
    count, case = 70_001, case if rank == 0 else "plain"
    values = torch.arange(count * size, dtype=torch.float64)
    source = values + rank
    special = {"strided": values.new_empty(2 * count)[::2], "overlapping": source[-count:]}
    output = special.get(case, values.new_empty(count))
    work = dist.reduce_scatter_tensor(output, source, async_op=case == "asynchronous")
    if work is not None:
        source.zero_()
        work.wait()
    assert torch.equal(output, size * values.chunk(size)[rank] + sum(range(size)))


def test_reduce_scatter_of_a_list(rank, size):
    output = torch.empty(rank + 1)
    dist.reduce_scatter(output, [torch.full((r + 1,), float(r)) for r in range(size)])
    assert output.tolist() == [float(rank * size)] * (rank + 1)


def test_gather_and_scatter(rank, size):
    everyone = [torch.empty(2) for _ in range(size)] if rank == 1 else None
    dist.gather(torch.full((2,), float(rank)), everyone, dst=1)
    assert rank != 1 or [x.tolist() for x in everyone] == [[r, r] for r in range(size)]
    whole, options = torch.empty(size * 2 if rank == 1 else 0), dist.GatherOptions()
    options.rootRank = 1
    dist.group.WORLD.gather_single(whole, torch.full((2,), float(rank)), options).wait()
    assert rank != 1 or whole.tolist() == [r for r in range(size) for _ in range(2)]
    mine = torch.empty(2, 2).t()
    dist.scatter(
        mine, [torch.full((2, 2), float(r)) for r in range(size)] if rank == 1 else None, src=1
    )
    assert mine.tolist() == [[rank, rank]] * 2


@pytest.fixture(params=WAYS)
def each_way(request, comm):
    with all_to_all_by(request.param, comm):
        yield


def test_all_to_all_in_place_and_with_ranks_that_get_nothing(rank, size, each_way):
    x = (torch.arange(size) + 10 * rank).repeat_interleave(50_000)
    dist.all_to_all_single(x, x, async_op=True).wait()
    assert torch.equal(x, (10 * torch.arange(size) + rank).repeat_interleave(50_000))
    got = torch.empty(size * (rank == 0))
    dist.all_to_all_single(
        got, torch.tensor([rank + 1.0]), [int(rank == 0)] * size, [1] + [0] * (size - 1)
    )
    assert got.tolist() == list(range(1, size + 1)) * (rank == 0)


def test_all_to_all_sends_the_values_of_a_negated_view(size):
    dist.all_to_all_single(output := torch.empty(size), torch._neg_view(torch.ones(size)))
    assert output.tolist() == [-1] * size


def test_all_to_all(rank, size, each_way):
    received = [torch.empty(rank + 1) for _ in range(size)]
    dist.all_to_all(received, [torch.full((r + 1,), 10.0 * rank + r) for r in range(size)])
    assert [x[0].item() for x in received] == [10 * r + rank for r in range(size)]
    even = torch.empty(size, dtype=torch.int64)
    dist.all_to_all_single(even, torch.arange(size) + 10 * rank)
    assert even.tolist() == [10 * r + rank for r in range(size)]
    rows = torch.empty((rank + 1) * size, 2)
    dist.all_to_all_single(
        rows,
        torch.full((size * (size + 1) // 2, 2), float(rank)),
        [rank + 1] * size,
        [r + 1 for r in range(size)],
    )
    assert rows[:, 0].tolist() == [r for r in range(size) for _ in range(rank + 1)]


def values(rank, count, turn):
    return torch.arange(count) % 1000 + 1000.0 * rank + turn


@pytest.mark.odd_ranks
@pytest.mark.parametrize("async_op", [False, True])
@pytest.mark.parametrize("count", [3, 70_001])
@pytest.mark.parametrize("form", ["single", "list", "strided on rank 0"])
def test_repeated_collectives_only_read_their_input(rank, size, form, count, async_op):
    def run(single, listed, output, source, chunks_of):
        if form == "strided on rank 0" and rank == 0:  # it copies, and the other ranks do not
            output = torch.empty(2 * len(output))[::2]
        arguments = [output, source]
        for place in chunks_of if form == "list" else ():
            arguments[place] = list(arguments[place].chunk(size))
        before = source.clone()
        work = (listed if form == "list" else single)(*arguments, async_op=async_op)
        assert torch.equal(source, before)
        if async_op and single is not dist.all_to_all_single:
            source.zero_()  # which gloo allows for a reduce-scatter
        assert not async_op or work.wait()
        return output

    for turn in range(3):  # the later ones take the fast path
        every = torch.stack([values(r, size * count, turn) for r in range(size)])
        blocks, whole = every.view(size, size, count), torch.empty(size * count)
        found = run(dist.all_gather_single, dist.all_gather, whole, blocks[rank, 0].clone(), [0])
        assert torch.equal(found, blocks[:, 0].flatten())
        scatters = dist.reduce_scatter_single, dist.reduce_scatter
        found = run(*scatters, torch.empty(count), every[rank].clone(), [1])
        assert torch.equal(found, blocks[:, rank].sum(0))
        found = run(dist.all_to_all_single, dist.all_to_all, whole, every[rank].clone(), [0, 1])
        assert torch.equal(found, blocks[:, rank].flatten())


@pytest.mark.mpi(min_size=2)
def test_within_a_node_torch_copies_nothing_before_or_after(comm, size):
    if comm.engine.slots is None or comm.node_count > 1:
        pytest.skip("needs the native part, on one node")
    chunk, whole, other = torch.zeros(70_001), *torch.zeros(2, 70_001 * size)
    chunks, others = list(whole.chunk(size)), list(other.chunk(size))

    class NoOperator(TorchDispatchMode):
        def __torch_dispatch__(self, func, *_, **__):
            raise AssertionError(func)

    with NoOperator():
        dist.all_gather_single(whole, chunk)
        dist.all_gather(chunks, chunk)
        dist.reduce_scatter_single(chunk, whole)
        dist.reduce_scatter(chunk, chunks)
        dist.all_to_all_single(other, whole)
        dist.all_to_all(others, chunks)


def test_an_input_may_lie_anywhere_in_the_output(rank, size):
    for start in 0, 2, 4 * rank, 0, 2, 4 * rank:
        whole = values(rank, 4 * size, 0)
        dist.all_gather_single(whole, whole[start // 4 * 4 :][:4])
        dist.all_gather_object(starts := [None] * size, start // 4 * 4)
        assert whole.tolist() == [1000 * r + starts[r] + i for r in range(size) for i in range(4)]
        whole = values(rank, 4 * size, 0)
        dist.reduce_scatter_single(chunk := whole[start : start + 4], whole)
        assert torch.equal(
            chunk, sum(values(r, 4 * size, 0) for r in range(size)).chunk(size)[rank]
        )


def test_messages_meet_by_sender_and_tag(rank, size):
    after, before = (rank + 1) % size, (rank - 1) % size
    sent = [dist.isend(torch.tensor([rank, tag]), after, tag=tag) for tag in (1, 2)]
    second, first = torch.empty(2, dtype=torch.int64), torch.empty(2, dtype=torch.int64)
    received = [dist.irecv(second, before, tag=2), dist.irecv(first, before, tag=1)]
    for work in (*received, *sent):
        work.wait()
    assert (first.tolist(), second.tolist()) == ([before, 1], [before, 2])


def test_a_message_from_anybody_tells_its_sender(rank, size):
    if rank:
        dist.send(torch.tensor([rank]), 0)
        return
    x = torch.empty(1, dtype=torch.int64)
    assert sorted((dist.recv(x), x.item()) for _ in range(size - 1)) == [
        (r, r) for r in range(1, size)
    ]


def test_a_receive_from_any_rank_needs_no_polling(rank, size):
    x = torch.zeros(1 << 18, 2)  # too long for an eager send
    receive = dist.irecv(x[:, 1])
    dist.isend(torch.full((1 << 18,), rank + 1.0), (rank + 1) % size).wait(timedelta(seconds=20))
    assert receive._source_rank() == (rank - 1) % size
    assert not x[:, 0].any() and x[:, 1].eq((rank - 1) % size + 1).all()


def test_a_receive_from_any_rank_outlives_a_timeout(rank, size):
    receive = dist.irecv(x := torch.zeros(1))
    with pytest.raises(Timeout, match="recv from any rank"):
        receive.wait(timedelta(milliseconds=20))
    dist.barrier()
    dist.send(torch.ones(1), (rank + 1) % size)
    assert receive.wait() and x.item() == 1


@pytest.mark.odd_ranks
def test_chunks_from_any_rank_keep_their_message_and_order(rank, size, monkeypatch):
    monkeypatch.setattr("mpitrain.backend.p2p.CHUNK_BYTES", 16)

    def message(sender, number):
        return torch.arange(5) + 10 * number + 100 * sender

    peers = [peer for peer in range(size) if peer != rank]
    wanted = [(None, 1)] * (2 * len(peers)) + [(None, 2)] * len(peers)
    buffers = torch.zeros(len(wanted), 5, dtype=torch.int64)
    works = [dist.irecv(x, peer, tag=tag) for x, (peer, tag) in zip(buffers, wanted, strict=True)]
    dist.barrier()
    for number, tag in enumerate((2, 1, 1)):
        for peer in peers:
            dist.send(message(rank, number), peer, tag=tag)
    senders = [work._source_rank() for work in works]
    for peer in peers:
        received = [x for x, sender in zip(buffers, senders, strict=True) if sender == peer]
        assert torch.stack(received).equal(torch.stack([message(peer, n) for n in (1, 2, 0)]))


@pytest.mark.mpi(min_size=2)
def test_a_named_receive_takes_no_chunk_of_an_earlier_one_from_any_rank(rank, size, monkeypatch):
    monkeypatch.setattr("mpitrain.backend.p2p.CHUNK_BYTES", 16)
    x, before = torch.zeros(2, 5, dtype=torch.int64), (rank - 1) % size
    works = dist.irecv(x[0]), dist.irecv(x[1], before)
    dist.barrier()
    for row in torch.arange(10).view(2, 5):
        dist.send(row, (rank + 1) % size)
    assert all(work.wait() and work._source_rank() == before for work in works)
    assert x.flatten().tolist() == list(range(10))


@pytest.mark.mpi(min_size=2)
def test_a_destroyed_group_receives_nothing_from_any_rank(rank, size):
    group = dist.new_group(list(range(size)), use_local_synchronization=True)
    forgotten = dist.irecv(torch.zeros(1), group=group)
    dist.destroy_process_group(group)
    with pytest.raises(dist.DistBackendError, match="was destroyed"):
        forgotten.wait(timedelta(seconds=20))


def test_batches_of_messages(rank, size):
    x = torch.empty(3)
    works = dist.batch_isend_irecv(
        [
            dist.P2POp(dist.irecv, x, (rank - 1) % size),
            dist.P2POp(dist.isend, torch.full((3,), float(rank)), (rank + 1) % size),
        ]
    )
    for work in works:
        work.wait()
    assert x.tolist() == [(rank - 1) % size] * 3


def test_a_subgroup_is_made_by_its_members_alone(rank, size):
    ends = [0, size - 1]
    if rank in ends:
        for _ in range(3):  # the second takes what the first has left
            part = dist.new_group(ends, use_local_synchronization=True)
            x = torch.tensor([rank + 1])
            dist.all_reduce(x, group=part)
            assert x.item() == size + 1
            dist.destroy_process_group(part)
    dist.barrier()
    if rank not in ends:  # torch 2.16 counts these groups, and a later one of gloo needs one count
        for _ in range(3):
            dist.destroy_process_group(dist.new_group([rank], use_local_synchronization=True))


def test_overlapping_subgroups(rank, size):
    pairs = [dist.new_group(pair) for pair in itertools.combinations(range(size), 2)]
    for pair, part in zip(itertools.combinations(range(size), 2), pairs, strict=True):
        if rank in pair:
            x = torch.tensor([rank])
            dist.all_reduce(x, group=part)
            assert x.item() == sum(pair)


def test_objects(rank, size):
    everyone = [None] * size
    dist.all_gather_object(everyone, {"rank": rank})
    assert everyone == [{"rank": r} for r in range(size)]
    one = [rank * "x"]
    dist.broadcast_object_list(one, 2 % size)
    assert one == [2 % size * "x"]


def test_callbacks_run_in_order_and_may_communicate(rank, size):
    order = []

    def again(number):
        def call(future):
            x = future.value()[0].clone()
            order.append(number)
            dist.all_reduce(x, async_op=True).get_future().wait()
            return x

        return call

    made = [
        dist.all_reduce(torch.ones(1000) * number, async_op=True).get_future().then(again(number))
        for number in range(5)
    ]
    assert [future.wait()[0].item() for future in made] == [n * size**2 for n in range(5)]
    assert order == sorted(order)


def test_several_operations_as_one(rank, size):
    parts = [torch.full((n,), float(rank)) for n in (1, 2, 3)]
    with dist._coalescing_manager():
        for part in parts:
            dist.all_reduce(part)
    assert torch.cat(parts).tolist() == [size * (size - 1) / 2] * 6


def test_a_monitored_barrier_names_who_is_missing_and_the_group_goes_on(rank, size):
    dist.monitored_barrier()
    if rank != 1:
        name = "Rank 1 failed" if rank == 0 else f"Rank {rank} success"
        with pytest.raises(RuntimeError, match=name):
            dist.monitored_barrier(timeout=timedelta(seconds=0.5))
    dist.barrier()
    if rank == 1:  # its own turn: nobody else waits there
        with pytest.raises(RuntimeError, match="Rank 1 success"):
            dist.monitored_barrier(timeout=timedelta(seconds=0.1))
    dist.barrier()
    dist.monitored_barrier(timeout=timedelta(seconds=20), wait_all_ranks=True)


@pytest.mark.long
def test_a_group_may_have_more_time_than_all_ranks_have(rank, monkeypatch):
    part = dist.new_group(timeout=timedelta(seconds=60))
    monkeypatch.setattr(dist.group.WORLD.rank_set.comm.engine, "timeout", 0.5)
    for call in (dist.barrier, lambda group: dist.all_reduce(torch.ones(1), group=group)):
        time.sleep(1 if rank == 0 else 0)
        call(group=part)


@pytest.mark.long
def test_a_groups_timeout_can_be_raised_later(rank):
    part = dist.new_group(timeout=timedelta(seconds=0.2))
    if hasattr(dist, "set_timeout"):  # from torch 2.14 on
        dist.set_timeout(timedelta(seconds=60), part)
    else:
        part.set_timeout(timedelta(seconds=60))
    time.sleep(1 if rank == 0 else 0)
    dist.all_reduce(torch.ones(1), group=part)


def test_a_message_that_nobody_waits_for_has_no_deadline(rank, size):
    engine, x = dist.group.WORLD.rank_set.comm.engine, torch.zeros(1)
    work = dist.irecv(x, (rank - 1) % size)
    assert not work.is_completed() and engine._underway.overdue(0) is None
    dist.barrier()
    dist.send(torch.tensor([rank + 1.0]), (rank + 1) % size)
    assert work.wait() and x.item() == (rank - 1) % size + 1


def test_a_communicator_and_a_group_take_turns(rank, size):
    comm = dist.group.WORLD.rank_set.comm
    for _ in range(3):
        mine, theirs = torch.full((7,), rank + 1.0), torch.full((7,), rank + 1.0)
        comm.all_reduce(mine)
        dist.all_reduce(theirs)
        assert mine[0] == theirs[0] == size * (size + 1) / 2


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_store_that_all_ranks_share(rank, size, nodes, monkeypatch):
    comm = dist.group.WORLD.rank_set.comm
    with monkeypatch.context() as patch:
        patch.setattr(comm, "node_count", nodes)
        store = dist.PrefixStore("as torch does", rendezvous.store_of(comm))
    store.set(f"from {rank}", str(rank))
    assert [store.get(f"from {r}") for r in range(size)] == [str(r).encode() for r in range(size)]
    store.append(f"own {rank}", "a")
    assert store.compare_set(f"own {rank}", "a", "b") == b"b"
    assert store.multi_get([f"own {rank}"]) == [b"b"] and store.add(f"count {rank}", 2) == 2
    assert store.delete_key(f"own {rank}") and not store.check([f"own {rank}"])
    assert store.num_keys() > size
    comm.barrier()  # rank 0 serves it


def test_another_backend_can_be_had_beside_it(rank, size):
    part = dist.new_group(backend="gloo")
    x = torch.ones(1)
    dist.all_reduce(x, group=part)
    assert x.item() == size and dist.get_backend(part) == "gloo"
