"""Checkpoints of DTensors, against `full_tensor()`, h5py and plain torch in one process."""

import contextlib
import copy
import functools
import os

import h5py
import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import mpitrain as mt
from mpitrain import backend
from mpitrain.checkpoint import save
from mpitrain.checkpoint.contents import dtensors
from mpitrain.checkpoint.reading.verify import verify_file
from mpitrain.checkpoint.storage import files
from mpitrain.comm.alone import Alone
from mpitrain.errors import Disagreement, Mismatch, SaveFailed, UsageError

pytestmark = [pytest.mark.mpi, pytest.mark.many_ranks]


@pytest.fixture(scope="module", autouse=True)
def group(comm):
    if not hasattr(dist.Backend, "MPITRAIN"):
        backend.register()
    dist.init_process_group("mpi")
    yield
    dist.destroy_process_group()


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    """Make blocks, Spans and reads end within the rows and shards of small tensors."""
    monkeypatch.setattr(save, "BLOCK", 64)
    monkeypatch.setattr(dtensors, "READ_BYTES", 200)


class Net(torch.nn.Module):
    """Has uneven shards, empty ones (`gate`), tied weights and a buffer."""

    def __init__(self, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.embed, self.head = torch.nn.Embedding(23, 14), torch.nn.Linear(14, 23, bias=False)
        self.up, self.down = torch.nn.Linear(14, 12), torch.nn.Linear(12, 14)
        self.gate = torch.nn.Linear(14, 1)
        self.head.weight = self.embed.weight
        self.register_buffer("scale", torch.rand(14))
        self.double()

    def forward(self, tokens):
        x = self.embed(tokens) * self.scale
        return self.head(self.down(self.up(x).tanh()) * self.gate(x))


def fsdp(model, mesh=None):
    for part in (model.up, model.down, model):
        fully_shard(part, mesh=mesh)
    return model


def adam(model):
    return torch.optim.Adam(model.parameters(), lr=0.01)


def train(model, optimizer, steps, rank=0, size=1):
    for step in steps:
        tokens = torch.randint(23, (12,), generator=torch.Generator().manual_seed(step))
        optimizer.zero_grad()
        local = tokens[rank::size]  # 5 ranks get unequal shares
        (model(local).square().mean() * (len(local) * size / len(tokens))).backward()
        optimizer.step()


def whole(model, optimizer=None):
    """Return the whole tensors by their paths in a checkpoint."""
    state = {f"model/{name}": value for name, value in model.state_dict().items()}
    state.pop("model/head.weight", None)
    for name, param in model.named_parameters() if optimizer else ():
        state |= {f"optimizer/{name}/{key}": x for key, x in optimizer.state[param].items()}
    return {k: x.full_tensor() if isinstance(x, DTensor) else x.clone() for k, x in state.items()}


def assert_equal(actual, expected, atol=0.0):
    torch.testing.assert_close(actual, expected, rtol=0, atol=atol)


def assert_file_holds(path, expected):
    verify_file(path)
    with h5py.File(path, locking=False) as file:
        assert_equal({name: torch.as_tensor(file[name][()]) for name in expected}, expected)
        assert "model/head.weight" not in file


def grid(*names):
    last = 2 if dist.get_world_size() % 2 == 0 else 1
    return init_device_mesh("cpu", (dist.get_world_size() // last, last), mesh_dim_names=names)


@pytest.mark.rare
@pytest.mark.parametrize("cls", [mt.LARS, mt.LAMB])
def test_layerwise_optimizers_take_the_norms_of_whole_tensors_and_resume(comm, cls, shared_path):
    def make(model):
        return cls(model.parameters(), lr=0.1, weight_decay=0.1, min_rms=0.16)

    plain, first, second = Net(), fsdp(Net()), fsdp(Net(1))
    train(plain, plain_optimizer := make(plain), range(4))
    train(first, optimizer := make(first), range(2))
    checkpoints = mt.Checkpoints(shared_path, comm=comm)
    checkpoints.save(2, model=first, optimizer=optimizer)
    checkpoints.load(model=second, optimizer=(optimizer := make(second)))
    train(second, optimizer, range(2, 4))
    assert_equal(whole(second, optimizer), whole(plain, plain_optimizer), atol=1e-10)


@functools.cache
def trained():
    model = fsdp(Net())
    optimizer = adam(model)
    train(model, optimizer, range(1))
    return model, optimizer, whole(model, optimizer)


@pytest.mark.long
def test_fsdp_resumes_on_other_numbers_of_ranks_as_if_uninterrupted(comm, shared_path):
    sizes = [*range(1, comm.size + 1), 1]
    for step, size in enumerate(sizes):
        mesh, ranks = DeviceMesh("cpu", range(size)), comm.split(0 if comm.rank < size else None)
        if comm.rank < size:
            with torch.device("meta" if step else "cpu"):
                model = fsdp(Net(), mesh)
            if step:
                model.to_empty(device="cpu")
            optimizer, checkpoints = adam(model), mt.Checkpoints(shared_path, comm=ranks)
            assert checkpoints.load(model=model, optimizer=optimizer) == step
            train(model, optimizer, [step], comm.rank, size)
            checkpoints.save(step + 1, model=model, optimizer=optimizer)
            checkpoints.close()
    if comm.rank == 0:
        plain = Net()
        plain_optimizer = adam(plain)
        train(plain, plain_optimizer, range(len(sizes)))
        # Only the order of float64 sums differs.
        assert_equal(whole(model, optimizer), whole(plain, plain_optimizer), atol=1e-10)


@pytest.mark.long
def test_the_shards_of_a_lost_node_come_from_its_partner(comm, shared_path):
    nodes = copy.copy(comm)  # each rank pretends to be a node
    nodes.nodes, nodes.node, nodes.node_count = tuple(range(comm.size)), comm.rank, comm.size
    nodes.local_rank, nodes.local_size = 0, 1
    (model, optimizer, expected), shared = trained(), os.path.join(shared_path, "shared")
    local = os.path.join(shared_path, f"node{comm.rank}")
    with contextlib.suppress(KeyError), mt.Checkpoints(shared, comm=nodes, local=local) as killed:
        path = killed.snapshot(1, model=model, optimizer=optimizer)
        raise KeyError
    if comm.size > 2:
        with h5py.File(path, locking=False) as file:
            assert (file["integrity/crc32"][()] == 0).any()  # no node holds the whole model
    if comm.rank == 0 and comm.size > 1:
        os.unlink(path)
    model = fsdp(Net(seed=1))
    optimizer = adam(model)
    with mt.Checkpoints(shared, comm=nodes, local=local) as checkpoints:
        assert checkpoints.load(model=model, optimizer=optimizer) == 1
    assert_equal(whole(model, optimizer), expected)
    assert_file_holds(os.path.join(shared, "step-00000001.h5"), expected)


@pytest.mark.long
@pytest.mark.parametrize(
    "options, blocking",
    [
        ({}, True),
        ({"mode": "sharded"}, True),
        ({"coherent": False}, True),
        ({"coherent": False}, False),
        pytest.param({}, False, marks=pytest.mark.long),
        pytest.param({"mode": "sharded"}, False, marks=[pytest.mark.long, pytest.mark.rare]),
    ],
)
def test_each_mode_stores_whole_tensors(comm, shared_path, caplog, options, blocking):
    model, optimizer, expected = trained()
    with mt.Checkpoints(shared_path, **options) as checkpoints:
        path = checkpoints.save(1, model=model, optimizer=optimizer, blocking=blocking)
    warns = not blocking and "coherent" in options and comm.rank == 0 and comm.size > 1
    assert ("use mode='sharded'" in caplog.text) == warns
    if comm.rank == 0 and "mode" in options:
        plain = Net(seed=1)
        plain_optimizer = adam(plain)
        mt.Checkpoints(shared_path, comm=Alone()).load(model=plain, optimizer=plain_optimizer)
        assert_equal(whole(plain, plain_optimizer), expected)
    elif comm.rank == 0:
        assert_file_holds(path, expected)


def hybrid(model):
    return fsdp(model, grid("replicate", "shard"))


def fsdp_over_tensor_parallel(model):
    mesh = grid("data", "model")
    parallelize_module(model, mesh["model"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
    return fsdp(model, mesh["data"])


@pytest.mark.four_ranks
@pytest.mark.long
@pytest.mark.parametrize(
    "shard, kind",
    [
        pytest.param(hybrid, torch.optim.NAdam, marks=pytest.mark.rare),
        (fsdp_over_tensor_parallel, torch.optim.Adam),
    ],
)
def test_an_unsharded_checkpoint_continues_sharded(comm, shared_path, shard, kind):
    plain, model = Net(), shard(Net(seed=1))
    plain_optimizer, optimizer = kind(plain.parameters()), kind(model.parameters())
    train(plain, plain_optimizer, range(1))
    checkpoints = mt.Checkpoints(shared_path)
    checkpoints.save(1, model=plain, optimizer=plain_optimizer)
    train(plain, plain_optimizer, [1])
    for _ in range(2):  # into an optimizer without state, then with it
        checkpoints.load(model=model, optimizer=optimizer)
        train(model, optimizer, [1])
        expected = whole(model, optimizer)
        assert_equal(expected, whole(plain, plain_optimizer), atol=1e-10)
        model(torch.arange(3))  # leaves the root module unsharded
    path = checkpoints.save(2, model=model, optimizer=optimizer)
    if comm.rank == 0:
        assert_file_holds(path, expected)


@pytest.mark.long
@pytest.mark.four_ranks
def test_any_dimension_can_be_sharded(comm, shared_path):
    mesh = grid("a", "b")
    choices = [Replicate(), Shard(0), Shard(1), Shard(2)]
    layouts = [(mesh, [first, second]) for first in choices for second in choices]
    layouts += [(mesh["b"], [Shard(1)]), (mesh["a"], [Shard(2)])]  # replicas outside the mesh
    torch.manual_seed(0)
    tensors = [torch.randn(shape) for shape in [(5, 7, 9), (1, 3, 1), (2, 0, 2)] for _ in layouts]
    tensors = [x.bfloat16() if k % 5 == 0 else x for k, x in enumerate(tensors)]

    def module(values, layouts):
        pairs = zip(values, layouts * 3, strict=True)
        parts = [distribute_tensor(x, *layout, src_data_rank=None) for x, layout in pairs]
        scalar = distribute_tensor(values[1].sum(), mesh, src_data_rank=None)
        return torch.nn.ParameterList([*parts, scalar])

    checkpoints = mt.Checkpoints(shared_path)
    checkpoints.save(1, model=module(tensors, layouts))
    loaded = module([torch.zeros_like(x) for x in tensors], layouts[::-1])
    checkpoints.load(model=loaded)
    expected = module(tensors, layouts[::-1])
    assert_equal([x.to_local() for x in loaded], [x.to_local() for x in expected])


@pytest.mark.parametrize("coherent", [True, False])
def test_a_failed_write_leaves_no_rank_waiting_for_shards(comm, shared_path, monkeypatch, coherent):
    def fail(*_):
        raise OSError(28, "No space left on device")

    model, checkpoints = trained()[0], mt.Checkpoints(shared_path, coherent=coherent)
    if comm.rank == 0:
        monkeypatch.setattr(files, "write_at", fail)
    with pytest.raises(SaveFailed, match="no space left"):
        checkpoints.save(1, model=model)
    comm.barrier()
    assert os.listdir(shared_path) == []


@pytest.mark.long
@pytest.mark.mpi(min_size=2)
def test_what_cannot_be_stored_is_refused_on_all_ranks(comm, shared_path):
    mesh, checkpoints = init_device_mesh("cpu", (comm.size,)), mt.Checkpoints(shared_path)

    def module(local, placement, rows=4):
        tensor = DTensor.from_local(local, mesh, [placement], shape=(rows,), stride=(1,))
        return torch.nn.ParameterList([tensor])

    good = module(torch.ones(4), Replicate())
    checkpoints.save(1, model=good)
    for model, message in [
        (module(torch.ones(4), Partial()), "placement Partial.*redistribute it"),
        (module(torch.ones(4 if comm.rank == 1 else 0), Shard(0)), "split it as torch.chunk"),
        (module(torch.ones(4, device="meta"), Replicate()), "meta device"),
    ]:
        with pytest.raises(UsageError, match=message):
            checkpoints.save(2, model=model)
        with pytest.raises(UsageError, match=message):
            checkpoints.load(model=model)
    with pytest.raises(Mismatch, match=r"is \(4,\) in the checkpoint and \(5,\)"):
        checkpoints.load(model=module(torch.ones(5), Replicate(), rows=5))
    with pytest.raises(UsageError, match="/state/ema/0 is a DTensor.*ModuleDict"):
        checkpoints.save(2, state={"ema": good})
    with pytest.raises(UsageError, match="a comm with all ranks of its mesh"):
        mt.Checkpoints(f"{shared_path}/{comm.rank}", comm=Alone()).save(2, model=trained()[0])


@pytest.mark.mpi(min_size=2)
def test_stages_with_the_same_names_are_refused(comm, shared_path):
    mesh = init_device_mesh("cpu", (comm.size, 1), mesh_dim_names=("stage", "shard"))["shard"]
    checkpoints = mt.Checkpoints(shared_path)
    checkpoints.save(1, model=fsdp(Net(), mesh))
    with pytest.raises(Disagreement, match="give each stage"):
        checkpoints.save(2, model=fsdp(Net(comm.rank), mesh))
