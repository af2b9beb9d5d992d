"""The DDP hook over gloo on pretended nodes, against formulas in plain torch."""

import random
import time
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from patience import until
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn.parallel import DistributedDataParallel

import mpitrain as mt
from mpitrain.comm import threaded
from mpitrain.comm.process_group import comm_of
from mpitrain.gradients import arena
from mpitrain.optim.method import communication

pytestmark = [pytest.mark.mpi(min_size=4), pytest.mark.four_ranks]
SHAPES = (64, 128), (16, 16), (33, 61), (24, 32), (48, 64)
TIMEOUT = timedelta(seconds=77)
RELEASED = Path(__file__).parents[1] / "pure/released/ddp-hook-f4c27bb.pt"


@pytest.fixture(scope="module", autouse=True)
def default_group():
    dist.init_process_group("mpitrain")
    yield
    dist.destroy_process_group()


@pytest.fixture
def on_nodes(monkeypatch):
    """Return a function that makes a group of the ranks whose node is not None."""
    monkeypatch.setattr(arena, "EDGE_BYTES", 4096)  # several buckets

    def make(nodes, backend="gloo"):
        members = {rank: node for rank, node in enumerate(nodes) if node is not None}
        monkeypatch.setenv("GROUP_RANK", str(members.get(dist.get_rank())))
        group = dist.new_group(list(members), TIMEOUT, backend)
        return group if dist.get_rank() in members else None

    yield make
    dist.barrier(dist.new_group(timeout=TIMEOUT, backend="gloo"))  # names of groups still agree


def gradient(rank, step, shape):
    """Return multiples of 12, whose means on up to 4 ranks are exact."""
    generator = torch.Generator().manual_seed(97 * step + rank)
    return 12.0 * torch.randint(-1000, 1000, shape, generator=generator).double()


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.zeros(shape).double() for shape in SHAPES)

    def forward(self, rank, step):
        return sum((weight * gradient(rank, step, weight.shape)).sum() for weight in self.weights)


def bf16_between(nodes, step, shape):
    """Return the mean, rounded once for each node and once at the end."""
    sums = dict.fromkeys(nodes, 0)
    for rank, node in enumerate(nodes):
        sums[node] += gradient(rank, step, shape)
    rounded = [(x * len(sums) / len(nodes)).bfloat16().double() for x in sums.values()]
    return (sum(rounded) / len(sums)).bfloat16().double()


@pytest.mark.parametrize(
    ("nodes", "backend"),
    [
        ((0, 1, 0, 1), "gloo"),
        ((0, 0, 0, 1), "gloo"),
        ((None, 0, 1, 0), "gloo"),
        ((0, None, 1, 1), "mpitrain"),
    ],
    ids=str,
)
def test_each_node_sends_its_exact_average_once(on_nodes, nodes, backend):
    if (group := on_nodes(nodes, backend)) is None:
        return
    nodes, delays = [node for node in nodes if node is not None], random.Random(group.rank())
    model = DistributedDataParallel(Model(), process_group=group, bucket_cap_mb=0.001)
    state = mt.register_compression(model, "bf16")
    for weight in model.parameters():
        weight.register_hook(lambda _: time.sleep(delays.choice([0, 0.005])))
    for step in range(2):
        model.zero_grad()
        model(group.rank(), step).backward()
        for weight in model.parameters():
            assert weight.grad.equal(bf16_between(nodes, step, weight.shape))
    per_node_and_step = sum(state.comm.all_gather_object(state.traffic.off_node)) / 4
    count = sum(weight.numel() for weight in model.parameters())
    assert per_node_and_step == pytest.approx(2 * count, rel=0.02)  # chunks are padded


@pytest.mark.parametrize("delay", [0, 1])
def test_local_steps_compress_the_delta_of_each_node(on_nodes, delay):
    if (group := on_nodes(nodes := (0, 1, 1, 1))) is None:
        return
    model = DistributedDataParallel(Model(), process_group=group)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    method = mt.CoCoD(every=2) if delay else mt.LocalSGD(every=2)
    state = mt.register_synchronizer(model, optimizer, method, compressor="bf16")
    for _ in range(2):
        optimizer.zero_grad()
        model(group.rank(), 0).backward()
        optimizer.step()
    state.synchronize()
    for weight in model.parameters():
        assert weight.equal(-bf16_between(nodes, 0, weight.shape))


@pytest.mark.parametrize("nodes", [(0, 1, 0, 1), (None, 0, 1, 0)], ids=str)
def test_lean_diloco_takes_nodes_for_replicas_as_in_the_own_loop(on_nodes, nodes):
    if (group := on_nodes(nodes)) is None:
        return

    def train(model, optimizer, state, written=0.0):
        for step in range(5):
            optimizer.zero_grad()
            model(state.comm.rank, step).backward()
            optimizer.step()
            if step == 1:
                state.synchronize()
                for weight in model.parameters():
                    weight.detach().add_(written)
        return [weight.detach() - written for weight in model.parameters()]

    def own_loop(comm):
        model, method = Model(), mt.LeanDiLoCo(2, between="nodes")
        inner = torch.optim.SGD(model.parameters(), lr=0.5)
        optimizer = mt.DistributedOptimizer(inner, model, comm, synchronizer=method)
        return train(model, optimizer, optimizer)

    model = DistributedDataParallel(Model(), process_group=group)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    state = mt.register_synchronizer(model, optimizer, mt.LeanDiLoCo(2))
    found = train(model, optimizer, state, written=4096.0)  # the gradients do not depend on it
    expected = threaded.run(group.size(), own_loop, nodes=state.comm.nodes, turns=True)
    torch.testing.assert_close(found, expected[group.rank()])


def test_sparse_gradients_between_nodes_are_refused_with_a_remedy_that_works(on_nodes):
    if (group := on_nodes((0, 0, 1))) is None:
        return
    model = DistributedDataParallel(torch.nn.Embedding(8, 4, sparse=True), process_group=group)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    with pytest.raises(mt.errors.UsageError, match="give the synchronizer between='ranks'"):
        mt.register_synchronizer(model, optimizer, "lean_diloco")
    state = mt.register_synchronizer(model, optimizer, mt.LeanDiLoCo(1, between="ranks"))
    model(torch.tensor([group.rank()])).sum().backward()
    optimizer.step()
    weight = model.module.weight.detach()
    assert (state.comm.all_gather(weight) == weight).all()


@pytest.mark.parametrize(
    "nodes, backend, method",
    [
        ((0, 1, 0, 1), "gloo", mt.LeanDiLoCo(2)),
        ((0, 0, 0, 1), "mpitrain", mt.OneBitDiLoCo(2, between="nodes")),
    ],
)
def test_divided_state_resumes_with_the_bits_of_undivided(
    on_nodes, monkeypatch, nodes, backend, method
):
    group = on_nodes(nodes, backend)
    if group is None:
        return

    def train(steps, directory):
        model = DistributedDataParallel(Model(), process_group=group)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)
        state = mt.register_synchronizer(model, optimizer, method)
        parts = {"model": model, "optimizer": optimizer, "state": {"method": state}}
        with mt.Checkpoints(directory, comm=state.comm) as checkpoints:
            for step in range(checkpoints.load(**parts) or 0, steps):
                optimizer.zero_grad()
                model(group.rank(), step).backward()
                optimizer.step()
            checkpoints.save(steps, **parts)
        for_writers, kept = (
            state.method.state_for_writers()["kept"],
            state.full_state_dict()["kept"],
        )
        if state.comm.local_rank == 0:  # what Trainer and Lightning save
            torch.testing.assert_close(for_writers, kept, rtol=0, atol=0)
        return list(model.parameters()), kept

    comm = comm_of(group)
    with TemporaryDirectory() as own:
        folder = Path(comm.broadcast_object(own))
        divided = [train(steps, folder / "divided") for steps in (2, 5)]
        monkeypatch.setattr(communication, "can_divide", lambda *_: False)
        undivided = [train(steps, folder / "undivided") for steps in (2, 5)]
        comm.barrier()
    torch.testing.assert_close(divided, undivided, rtol=0, atol=0)


def test_the_two_ranks_of_a_node_reduce_ddps_own_buckets(on_nodes):
    if (group := on_nodes((0, 0, 1, 1))) is None:
        return
    model = DistributedDataParallel(Model(), process_group=group, gradient_as_bucket_view=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    mt.register_synchronizer(model, optimizer, mt.LocalSGD(every=2, between="nodes"))
    with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as all_reduce:
        model(group.rank(), 0).backward()
    sent = {call.args[0].untyped_storage().data_ptr() for call in all_reduce.call_args_list}
    assert sent == {weight.grad.untyped_storage().data_ptr() for weight in model.parameters()}
    ranks = (0, 1) if group.rank() < 2 else (2, 3)
    for weight in model.parameters():
        assert weight.grad.equal(sum(gradient(rank, 0, weight.shape) for rank in ranks) / 2)


def test_dense_buckets_have_memory_only_in_flight(on_nodes, monkeypatch):
    if (group := on_nodes((0, 0, 0, 1))) is None:
        return
    monkeypatch.setattr(arena.Arena.__init__, "__defaults__", (4096,))  # a bucket per parameter
    model = DistributedDataParallel(Model(), process_group=group)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    mt.register_synchronizer(model, optimizer, mt.LocalSGD(every=2, between="nodes"))
    sent, all_reduce = [], dist.all_reduce

    def record(values, *args, **options):
        sent.append(StorageWeakRef(values.untyped_storage()))
        return all_reduce(values, *args, **options)

    monkeypatch.setattr(dist, "all_reduce", record)
    model(group.rank(), 0).backward()
    ranks = [0, 1, 2] if group.rank() < 3 else [3]
    for weight in model.parameters():
        assert weight.grad.equal(sum(gradient(r, 0, weight.shape) for r in ranks) / len(ranks))
    assert len(sent) == (len(SHAPES) if group.rank() < 3 else 0)
    until(lambda: all(storage.expired() for storage in sent))  # gloo's thread drops them


def test_the_residuals_of_a_released_flat_exchange_are_all_applied(on_nodes):
    """f4c27bb wrote them: state_dict() on each of 4 ranks, after two steps with int4."""
    if (group := on_nodes((0, 0, 1, 1))) is None:
        return
    saved = torch.load(RELEASED)
    model = DistributedDataParallel(torch.nn.Linear(32, 32, bias=False), process_group=group)
    state = mt.register_compression(model, "int4")
    state.load_state_dict(saved[group.rank()])
    model(torch.zeros(32)).sum().backward()
    before = sum(each["kept"]["gradients"]["weight"] for each in saved) / 4
    after = state.full_state_dict()["kept"]["gradients"]["weight"]
    torch.testing.assert_close(model.module.weight.grad + after, before)
    assert state.traffic.within_node and after.norm() < 0.3 * before.norm()


def test_the_names_that_torch_derives_from_its_number_of_groups_still_agree(on_nodes):
    group, names = on_nodes((0, 0, 1)), dist.distributed_c10d._world.pg_names
    before = len(names)
    if group is not None:
        mt.register_compression(DistributedDataParallel(Model(), process_group=group), "int8")
    assert len(names) == before


def test_the_owner_of_a_whole_bucket_gets_no_copy_from_each_rank(on_nodes, monkeypatch):
    if (group := on_nodes((0, 0, 0))) is not None:
        channel, x = comm_of(group).lane(""), torch.full((8,), float(group.rank()))
        monkeypatch.delattr(dist, "all_to_all_single")
        channel.reduce_scatter(x, bounds=(0, 0, 7, 8)).wait()
        assert (channel.all_gather(x, bounds=(0, 0, 7, 8)).result() == 1).all()


def test_a_subgroup_has_the_timeout_of_its_parent(on_nodes):
    if (group := on_nodes((0, 0, 1))) is not None:
        backend = comm_of(group).split(0).group._get_backend(torch.device("cpu"))
        assert backend.options._timeout == TIMEOUT
