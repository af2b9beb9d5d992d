"""Horovod's names, against closed formulas and the same training in one process."""

import contextlib
import copy
import random
from collections import Counter
from types import SimpleNamespace

import numpy
import pytest
import torch

import mpitrain
import mpitrain.horovod as hvd
from mpitrain import backend, errors
from mpitrain.errors import UsageError
from mpitrain.horovod.elastic import restarts

pytestmark = pytest.mark.mpi


@pytest.fixture(scope="module", autouse=True)
def begun(comm):
    if not hasattr(torch.distributed.Backend, "MPITRAIN"):
        backend.register()
    hvd.init()


@pytest.fixture
def rank():
    return hvd.rank()


@pytest.fixture
def size():
    return hvd.size()


def test_who_it_is(comm):
    assert (hvd.rank(), hvd.size()) == (comm.rank, comm.size) and hvd.is_initialized()
    assert (hvd.local_rank(), hvd.local_size()) == (comm.local_rank, comm.local_size)
    assert (hvd.cross_rank(), hvd.cross_size()) == (0, 1) and hvd.is_homogeneous()
    assert hvd.mpi_built() and hvd.mpi_enabled() and not hvd.nccl_built()


@pytest.mark.parametrize(
    "op, expected",
    [
        (hvd.Average, numpy.mean),
        (hvd.Sum, numpy.sum),
        (hvd.Min, min),
        (hvd.Max, max),
        (hvd.Product, numpy.prod),
    ],
)
def test_allreduce(rank, size, op, expected):
    x = torch.tensor([rank + 1.0, 2.0])
    result = hvd.allreduce(x, op=op, prescale_factor=2.0, postscale_factor=0.5)
    assert result.tolist() == pytest.approx(
        [expected([2 * (r + 1) for r in range(size)]) / 2, expected([4] * size) / 2]
    )
    assert x.tolist() == [rank + 1, 2]


def test_allreduce_in_place_and_in_16_bits(rank, size):
    x = torch.tensor([float(rank)])
    assert hvd.allreduce_(x, average=False) is x and x.item() == size * (size - 1) / 2
    half = hvd.allreduce(torch.tensor([rank / 2]), compression=hvd.Compression.fp16, op=hvd.Sum)
    assert half.dtype == torch.float32 and half.item() == size * (size - 1) / 4


def test_ranks_may_ask_in_any_order(rank, size):
    names = ["a", "b", "c"]
    order = names if rank % 2 else names[::-1]
    handles = {
        name: hvd.allreduce_async(torch.tensor([float(names.index(name))]), name=name, op=hvd.Sum)
        for name in order
    }
    assert [hvd.synchronize(handles[name]).item() for name in names] == [0, size, 2 * size]


def test_fused_requests_keep_their_own_types_and_operators(rank, size):
    kinds = [
        (3, torch.int64, hvd.Sum),
        (2, torch.float32, hvd.Sum),
        (300_000, torch.float32, hvd.Sum),
    ]
    kinds += [(2, torch.float32, hvd.Sum), (2, torch.float32, hvd.Max)]
    inputs = [torch.full((n,), rank + i, dtype=dtype) for i, (n, dtype, _) in enumerate(kinds)]
    handles = [hvd.allreduce_async(x, op=kind[2]) for x, kind in zip(inputs, kinds, strict=True)]
    for i, (handle, x, kind) in enumerate(zip(handles, inputs, kinds, strict=True)):
        expected = (sum if kind[2] == hvd.Sum else max)(range(i, i + size))
        torch.testing.assert_close(hvd.synchronize(handle), torch.full_like(x, expected))


def test_ranks_may_wait_in_any_order(rank, size):
    first, last = ("early", "late") if rank else ("late", "early")
    for name in (first, last):  # each is done before the other is asked for
        handle = hvd.allreduce_async(torch.ones(1), name=name, op=hvd.Sum)
        if name == last:
            assert hvd.synchronize(handle).item() == size
        else:
            kept = handle
    assert hvd.synchronize(kept).item() == size


def test_different_tensors_under_one_name_are_told(rank):
    with pytest.raises(errors.Disagreement, match=r"'w' is allreduce.*\(2,\).* on rank 1"):
        hvd.allreduce(torch.ones(1 + (rank > 0)), name="w")
    hvd.global_process_set.negotiator._pending.clear()


def test_waiting_for_what_nobody_else_asks_for_is_told(rank):
    with pytest.raises(errors.Disagreement, match="rank 1 for"):
        hvd.allreduce(torch.ones(1), name=f"of {rank}")
    hvd.global_process_set.negotiator._pending.clear()


def test_adasum_adds_what_is_orthogonal_and_averages_what_is_parallel(rank, size):
    one = torch.zeros(size)
    one[rank] = 1.0
    assert hvd.allreduce(one, op=hvd.Adasum).tolist() == [1.0] * size
    assert hvd.allreduce(torch.ones(3), op=hvd.Adasum).tolist() == pytest.approx([1.0] * 3)


def test_allgather_and_its_gradient(rank, size):
    x = torch.full((rank + 1, 2), float(rank), requires_grad=True)
    whole = hvd.allgather(x)
    assert whole[:, 0].tolist() == [r for r in range(size) for _ in range(r + 1)]
    (whole * (rank + 1)).sum().backward()
    assert x.grad.tolist() == [[(size + 1) / 2] * 2] * (rank + 1)


def test_the_gradient_of_an_average_is_averaged(rank, size):
    x = torch.ones(2, requires_grad=True)
    (hvd.allreduce(x) * rank).sum().backward()
    assert x.grad.tolist() == [(size - 1) / 2] * 2


def test_broadcast_alltoall_reducescatter(rank, size):
    assert hvd.broadcast(torch.tensor([rank]), size - 1).item() == size - 1
    rows = torch.arange(size * (size + 1) // 2) + 100 * rank
    received, counts = hvd.alltoall(rows, splits=[r + 1 for r in range(size)])
    begin = rank * (rank + 1) // 2
    assert counts.tolist() == [rank + 1] * size
    assert received.tolist() == [100 * r + begin + i for r in range(size) for i in range(rank + 1)]
    assert hvd.alltoall(torch.arange(size)).tolist() == [rank] * size
    part = hvd.reducescatter(torch.arange(size + 1.0), op=hvd.Sum)
    assert part.tolist() == [
        float(x * size) for x in numpy.array_split(range(size + 1), size)[rank]
    ]


def test_gradients_of_broadcast_and_alltoall(rank, size):
    x, y = (torch.ones(size, requires_grad=True) for _ in range(2))
    ((hvd.broadcast(x, 0) + hvd.alltoall(y)) * (rank + 1)).sum().backward()
    assert x.grad.tolist() == [(size + 1) / 2 * (rank == 0)] * size
    assert y.grad.tolist() == list(range(1, size + 1))


def test_in_place_forms_and_polling(rank, size):
    assert hvd.broadcast_(x := torch.tensor([rank + 1.0]), size - 1) is x and x.item() == size
    handles = hvd.allreduce_async_(x, op=hvd.Sum), hvd.reducescatter_async(torch.ones(size))
    while not all(map(hvd.poll, handles)):
        pass
    assert [hvd.synchronize(handle).item() for handle in handles] == [size * size, 1] == [x, 1]


def test_wrong_calls_are_named(size):
    x = torch.ones(size + 1)
    for call, words in [
        (lambda: hvd.allreduce(x, average=True, op=hvd.Sum), "give only op"),
        (lambda: hvd.allreduce(x, op="sum"), "choose one of"),
        (lambda: hvd.alltoall(x, splits=[1] * size), "splits="),
        (lambda: hvd.sparse_allreduce_async(x, "x", hvd.Sum), "sparse"),
        (lambda: hvd.add_process_set([0, 0]), "distinct ranks"),
        (lambda: hvd.init(process_sets=5), "list of ProcessSets"),
    ]:
        with pytest.raises(UsageError, match=words):
            call()


def test_names_that_are_missing_have_a_remedy():
    for module, name, remedy in (
        (hvd, "start_timeline", "MPITRAIN_TRACE"),
        (hvd.elastic, "State", "TorchState"),
    ):
        with pytest.raises(AttributeError, match=f"no attribute '{name}': .*{remedy}"):
            getattr(module, name)


def test_a_state_begins_as_that_of_rank_0_and_goes_back_to_its_commit(rank):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.constant_(model.weight, rank + 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=1.0)
    state = hvd.elastic.TorchState(model, optimizer, seen=[rank], best=None, loss=None)

    def step():
        model.weight.grad = torch.ones(1, 1)
        optimizer.step()
        state.seen.append(model.weight.item())

    @hvd.elastic.run
    def train(state, steps):
        step()
        state.best, state.loss = copy.deepcopy(model), model.weight.sum()
        state.commit()
        for _ in range(steps):
            step()
            state.restore()
        step()
        return state.seen

    assert train(state, steps=2) == [0, 0, -2]
    assert state.best.weight.item() == state.loss.item() == 0
    state.best = optimizer
    with pytest.raises(UsageError, match="state.best has become a SGD"):
        state.commit()
    with pytest.raises(UsageError, match="must be a hvd.elastic.TorchState"):
        train(model, 2)


def test_after_a_restart_a_call_finds_its_own_commit(comm, tmp_path_factory, monkeypatch):
    """The program has a checkpoint of its own for each epoch, and so skips calls."""

    @hvd.elastic.run
    def train_epoch(state, lost_at):
        while state.batch < 3:
            state.batch += 1
            done.append(int(model.weight.data.add_(1)))
            state.commit()
            if done[-1] in lost_at:
                raise InterruptedError
        state.batch = 0

    run_dir = comm.broadcast_object(str(tmp_path_factory.mktemp("run")))
    launched = SimpleNamespace(attempt=lambda: SimpleNamespace(run_dir=run_dir), job_id=str)
    monkeypatch.setattr(restarts, "launch", launched)
    monkeypatch.setattr(restarts, "LOCAL", run_dir)
    model, done = torch.nn.Linear(1, 1), []
    for first_epoch, initial in (0, 0), (0, 77), (2, 6):  # 77: other random weights
        monkeypatch.setattr(restarts, "_calls", Counter())
        model.weight.data.fill_(initial)
        labels = {8, 0} if first_epoch else {0, 8}  # a set's order changes with the process
        state = hvd.elastic.TorchState(model, batch=0, data={"labels": labels})
        with contextlib.suppress(InterruptedError):
            for _ in range(first_epoch, 3):
                train_epoch(state, [2, 8])
    assert done == list(range(1, 10))


def test_the_sampler_divides_the_rest_of_an_epoch(rank, size):
    sampler = hvd.elastic.ElasticSampler(range(4 * size + 1), seed=3)
    sampler.set_epoch(2)
    random.Random(5).shuffle(order := list(range(4 * size + 1)))
    assert list(sampler) == (order * 2)[rank : 5 * size : size]
    sampler.record_batch(0, 4)
    assert len(sampler) == 5  # the pass under way keeps its length
    sampler.load_state_dict(sampler.state_dict())
    assert list(sampler) == [(order * 2)[4 * size + rank]] and len(sampler) == 1


def test_a_process_set(rank, size):
    ends = hvd.add_process_set([0, size - 1])
    if ends.included():
        assert hvd.allreduce(torch.ones(1), op=hvd.Sum, process_set=ends).item() == 2
        assert hvd.broadcast(torch.tensor([rank]), size - 1, process_set=ends).item() == size - 1
    assert hvd.remove_process_set(ends) and not hvd.remove_process_set(ends)


def test_ranks_outside_of_a_set_and_tensors_without_rows_are_told(rank):
    first = hvd.add_process_set([0])
    calls = (
        [first.rank]
        if rank
        else [
            lambda: hvd.broadcast(torch.ones(1), 1, process_set=first),
            lambda: hvd.broadcast_object(1, 1, process_set=first),
        ]
    )
    for call in calls:
        with pytest.raises(UsageError, match=rf"rank {rank or 1} is not in ProcessSet\(\[0\]\)"):
            call()
    hvd.remove_process_set(first)
    for call in (hvd.allgather, hvd.alltoall):
        with pytest.raises(UsageError, match=r"pass x.view\(1\)"):
            call(torch.tensor(1.0))


def test_ranks_that_have_joined_take_part_with_zeros(rank, size):
    sums = [
        hvd.allreduce(torch.ones(1), op=hvd.Sum, name=f"step {i}").item() for i in range(rank + 1)
    ]
    assert hvd.join() == size - 1
    assert sums == [size - i for i in range(rank + 1)]
    hvd.barrier()


def test_after_a_join_ranks_that_stepped_less_often_go_on(rank, size):
    for _ in range(rank + 1):
        hvd.allreduce(torch.ones(1))
    hvd.join()
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == size


def net():
    torch.manual_seed(3)
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))


def loss_of(model, step, rank):
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(10 * step + rank))
    return (model(x) - x.sum(1, keepdim=True)).square().mean()


def test_a_single_rank_trains_with_any_compression(rank, caplog):
    alone, model = hvd.add_process_set([0]) if hvd.size() > 1 else hvd.global_process_set, net()
    if rank == 0:
        with caplog.at_level("INFO", "mpitrain"):
            optimizer = hvd.DistributedOptimizer(
                torch.optim.SGD(model.parameters()), compression=None, process_set=alone
            )
        assert [x.levelname for x in caplog.records if "compression=None" in x.message] == ["INFO"]
        (before := loss_of(model, 0, 0)).backward()
        optimizer.step()
        assert loss_of(model, 0, 0) < before
    hvd.remove_process_set(alone)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("compression", [mpitrain.Int8(), mpitrain.TopK(0.1), "fp16", None])
def test_our_compressors_are_refused_with_the_port(compression, size):
    for function, argument in [
        (hvd.DistributedOptimizer, torch.optim.SGD(net().parameters())),
        (hvd.allreduce, torch.ones(size)),
        (hvd.reducescatter, torch.ones(size)),
    ]:
        with pytest.raises(UsageError, match="compression=.* mpitrain.DistributedOptimizer"):
            function(argument, compression=compression)


def test_the_port_to_our_optimizer_compresses_among_horovods_calls(rank, size):
    model = torch.nn.Linear(128, 128, bias=False)
    torch.nn.init.constant_(model.weight, rank)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer = mpitrain.DistributedOptimizer(optimizer, model, compressor="int8")
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    x = torch.full((128,), rank + 1.0)  # equal elements, which int8 encodes without loss
    for _ in range(3):
        optimizer.zero_grad()
        with optimizer.no_sync():
            model(x).sum().backward()
        model(x).sum().backward()
        torch.testing.assert_close(model.weight.grad[0], 2 * hvd.allreduce(x))
        optimizer.step()
    torch.testing.assert_close(model.weight, torch.full((128, 128), -3.0 * (size + 1)))
    assert optimizer.traffic.sent <= optimizer.traffic.dense / 3
    optimizer.close()


@pytest.mark.parametrize(
    "options, tolerance",
    [
        ({}, 1e-6),
        ({"gradient_predivide_factor": 2.0}, 1e-6),
        ({"compression": hvd.Compression.fp16}, 2e-3),
    ],
)
@pytest.mark.parametrize("passes", [1, 2])
def test_training_as_in_one_process(size, rank, options, tolerance, passes):
    model, alone = net(), net()
    if rank:
        torch.nn.init.zeros_(model[0].weight)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01 * (rank + 1))
    optimizer = hvd.DistributedOptimizer(
        optimizer, model.named_parameters(), backward_passes_per_step=passes, **options
    )
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    theirs = torch.optim.Adam(alone.parameters(), lr=0.01)
    their_schedule = torch.optim.lr_scheduler.StepLR(theirs, 2)
    for step in range(0, 4 * passes, passes):
        optimizer.zero_grad()
        theirs.zero_grad()
        for i in range(step, step + passes):
            loss_of(model, i, rank).backward()
            for r in range(size):
                (loss_of(alone, i, r) / size).backward()
        optimizer.synchronize()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        torch.nn.utils.clip_grad_norm_(alone.parameters(), 1.0)
        with optimizer.skip_synchronize():
            optimizer.step()
        theirs.step()
        schedule.step()
        their_schedule.step()
    for mine, one in zip(model.parameters(), alone.parameters(), strict=True):
        torch.testing.assert_close(mine, one, rtol=tolerance, atol=10 * tolerance)


def test_the_wrapped_optimizer_is_one_of_its_kind():
    model = net()
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    before = copy.deepcopy(model.state_dict())
    loss_of(model, 0, hvd.rank()).backward()
    optimizer.step()
    assert isinstance(optimizer, torch.optim.SGD)
    assert not torch.equal(before["0.weight"], model[0].weight)


@pytest.mark.parametrize(
    "options, said",
    [
        ({"op": hvd.Max}, "op='Max'"),
        ({"backward_passes_per_step": 0}, "at least 1"),
        ({"named_parameters": []}, "lacks 4"),
        ({"named_parameters": [torch.ones(1)]}, "pairs"),
        ({"named_parameters": [("a", torch.ones(1))] * 2}, "'a' twice"),
        ({"op": hvd.Sum, "gradient_predivide_factor": 2.0}, "part of an average"),
    ],
)
def test_options_that_cannot_be_meant(options, said):
    with pytest.raises(UsageError, match=said):
        hvd.DistributedOptimizer(torch.optim.SGD(net().parameters(), lr=0.1), **options)


@pytest.mark.many_ranks
def test_a_process_set_from_a_communicator(comm, rank, size):
    from mpi4py import MPI

    for odd in (1, MPI.UNDEFINED):
        part = hvd.ProcessSet(MPI.COMM_WORLD.Split(odd if rank % 2 else 0))
        hvd.init([part])
        assert part.included() == (odd == 1 or rank % 2 == 0) and part.process_set_id == 1
        if part.included():
            members = list(range(rank % 2, size, 2))
            assert hvd.allgather_object(rank, process_set=part) == part.ranks == members
            optimizer = torch.optim.SGD(net().parameters(), lr=rank)
            hvd.broadcast_optimizer_state(optimizer, members[-1], part)
            assert optimizer.param_groups[0]["lr"] == members[-1]
        hvd.remove_process_set(part)
    assert hvd.global_process_set.ranks == list(range(size))


@pytest.mark.parametrize("op", [hvd.Sum, hvd.Average])
def test_the_gradient_of_reducescatter_has_horovods_scale(rank, size, op):
    x = torch.ones(size, requires_grad=True)
    hvd.reducescatter(x, op=op, prescale_factor=0.5).backward(torch.tensor([rank + 1.0]))
    assert x.grad.tolist() == [(r + 1) / 2 * (size if op == hvd.Sum else 1) for r in range(size)]
    with pytest.raises(UsageError, match="op='Adasum' needs whole tensors"):
        hvd.reducescatter(x, op=hvd.Adasum)


def test_sparse_allreduce_also_with_a_rank_that_has_joined(rank, size):
    x = (torch.eye(size)[rank] + torch.eye(size)[0]).to_sparse()
    if rank:
        result = hvd.sparse_allreduce_async(x, "x", hvd.Sum)()
    hvd.join()
    if rank:
        assert result.is_sparse and result.to_dense().tolist() == [size - 1] + [1] * (size - 1)


@pytest.mark.parametrize(
    "broadcast",
    [
        lambda named: hvd.broadcast_parameters(named, 0),
        lambda named: hvd.broadcast_parameters(dict(named), 0),
        lambda named: mpitrain.broadcast_parameters(dict(named)),
        lambda named: mpitrain.broadcast_parameters(torch.nn.ParameterDict(named)),
    ],
)
def test_parameters_are_matched_by_name(rank, broadcast):
    named = [("a", torch.tensor([1.0 + 10 * rank])), ("b", torch.tensor([2.0 + 10 * rank]))]
    broadcast(named[::-1] if rank else named)
    assert [x.item() for _, x in named] == [1, 2]
    with pytest.raises(errors.Disagreement, match="needs the same names"):
        broadcast([named[rank % 2]])


def test_parameters_of_two_models_may_share_names(rank):
    named = [("weight", torch.tensor(rank + i)) for i in range(2)]
    hvd.broadcast_parameters(named, 0)
    assert [x.item() for _, x in named] == [0, 1]


def test_a_failed_collective_is_a_horovod_internal_error(rank):
    with pytest.raises(hvd.HorovodInternalError):
        hvd.allreduce(torch.ones(1 + rank))
    hvd.global_process_set.negotiator._pending.clear()


@pytest.mark.filterwarnings("ignore:Detected call of")
def test_a_scheduler_made_before_the_wrap_sets_the_rate(rank):
    p = torch.nn.Parameter(torch.zeros(1))
    optimizer = torch.optim.SGD([p], lr=1.0 + rank)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    optimizer = hvd.DistributedOptimizer(optimizer)
    optimizer.load_state_dict(optimizer.state_dict())
    hvd.broadcast_optimizer_state(optimizer, 0, model=torch.nn.ParameterList([p]))
    for _ in range(3):
        p.grad = torch.ones(1)
        optimizer.step()
        scheduler.step()
    assert p.item() == pytest.approx(-1.75)


def adasum(updates):
    if len(updates) == 1:
        return updates[0]
    half = 1 << (len(updates) - 1).bit_length() - 1
    a, b = adasum(updates[:half]), adasum(updates[half:])
    return a + b - (a @ b) / 2 * (a / (a @ a) + b / (b @ b))


def test_adasum_combines_the_updates_of_local_optimizers(rank, size):
    p, *copies = (torch.nn.Parameter(torch.zeros(9).double()) for _ in range(size + 1))
    optimizer = hvd.DistributedOptimizer(torch.optim.Adam([p], lr=0.1), op=hvd.Adasum)
    local, expected = torch.optim.Adam(copies, lr=0.1), torch.zeros(9).double()
    for gradients in torch.randn(4, size, 9, generator=torch.Generator().manual_seed(0)).double():
        p.grad = gradients[rank].clone()
        optimizer.step()
        for each, gradient in zip(copies, gradients, strict=True):
            each.data, each.grad = expected.clone(), gradient
        local.step()
        expected += adasum([each.detach() - expected for each in copies])
    torch.testing.assert_close(p.detach(), expected)


def test_with_adasum_an_overflow_on_one_rank_skips_the_step_on_all(rank, size):
    p, scaler = torch.nn.Parameter(torch.zeros(size)), torch.amp.GradScaler("cpu")
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([p], lr=1.0), op=hvd.Adasum)
    for factor in (torch.inf if rank == 1 else 1.0, 2.0):
        optimizer.zero_grad()
        scaler.scale(p[rank] * factor).backward()
        optimizer.synchronize()
        with optimizer.skip_synchronize():
            scaler.step(optimizer)
        scaler.update()
    assert p.tolist() == [-2] * size


@pytest.mark.parametrize(
    "kind, as_dense",
    [(torch.optim.SparseAdam, True), (torch.optim.SparseAdam, False), (torch.optim.Adam, True)],
)
def test_sparse_gradients_train_as_in_one_process(rank, size, kind, as_dense):
    model, alone = (
        torch.nn.Embedding.from_pretrained(torch.ones(size + 3, 2), False, sparse=flag)
        for flag in (True, kind is torch.optim.SparseAdam)
    )
    optimizer = hvd.DistributedOptimizer(kind(model.parameters(), eps=1), sparse_as_dense=as_dense)
    theirs = kind(alone.parameters(), eps=1)
    for step in range(3):
        optimizer.zero_grad()
        theirs.zero_grad()
        first = int(step == 1)  # then rank 0 has no gradient
        if rank >= first:
            model(torch.tensor([rank + step])).sum().backward()
        (alone(torch.arange(first, size) + step).sum() / size).backward()
        optimizer.step()
        theirs.step()
    torch.testing.assert_close(model.weight, alone.weight)


@pytest.mark.parametrize(
    "make",
    [
        lambda params: torch.optim.SGD(params, lr=0.01),
        lambda params: torch.optim.LBFGS(params, max_iter=3, line_search_fn="strong_wolfe"),
    ],
)
def test_steps_with_a_closure_train_as_in_one_process(rank, size, make):
    targets = torch.randn(size, 5, generator=torch.Generator().manual_seed(0)).double()

    def train(rows, wrap):
        p = torch.nn.Parameter(torch.zeros(5).double())
        optimizer = wrap(make([p]))

        def closure():
            optimizer.zero_grad()
            loss = (p - rows).pow(4).mean()
            loss.backward()
            return loss

        assert optimizer.step(closure) == rows.pow(4).mean()
        optimizer.step(closure)
        return p

    torch.testing.assert_close(
        train(targets[rank], hvd.DistributedOptimizer), train(targets, lambda optimizer: optimizer)
    )


def test_storage_may_move_between_steps(rank, size):
    p = torch.nn.Parameter(torch.zeros(1000))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([p], lr=1.0), op=hvd.Sum)
    for move in (lambda x: x.share_memory_(), lambda x: setattr(x, "data", x.data.clone()), id):
        optimizer.zero_grad(set_to_none=False)
        p.sum().backward()
        optimizer.step()
        move(p)
        move(p.grad)
    assert p.tolist() == [-3 * size] * 1000
