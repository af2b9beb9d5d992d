"""What people build on torch.distributed, over mpitrain, against the same work in one process."""

import copy
import threading
import time

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as checkpoint
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.algorithms.join import Join
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

import mpitrain as mt
from mpitrain import backend
from mpitrain.errors import UsageError

STEPS = 4


@pytest.fixture(scope="module", autouse=True)
def group():
    if not hasattr(dist.Backend, "MPITRAIN"):  # installed before the entry point was there
        backend.register()
    dist.init_process_group("mpi")
    yield
    dist.destroy_process_group()


class Net(torch.nn.Module):
    """Two layers, and one that only even steps use."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.first, self.last = torch.nn.Linear(8, 16), torch.nn.Linear(16, 8)
        self.some = torch.nn.Linear(16, 16)

    def forward(self, x, all_of_it=True):
        hidden = self.first(x).tanh()
        return self.last(self.some(hidden) if all_of_it else hidden)


def batch(step, rank):
    return torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * step + rank))


def loss_of(model, x, *rest):
    return model(x, *rest).square().mean()


def alone(steps=STEPS, optimizer=torch.optim.SGD, unused=False, lr=0.5):
    """Return the parameters after training in one process on what all ranks have."""
    net = Net()
    update = optimizer(net.parameters(), lr=lr)
    for step in range(steps):
        update.zero_grad()
        for rank in range(dist.get_world_size()):
            rest = (step % 2 == 0,) if unused else ()
            (loss_of(net, batch(step, rank), *rest) / dist.get_world_size()).backward()
        if unused and step % 2:  # DDP gives zeros where nobody has used a parameter, or none
            net.some.zero_grad()
        update.step()
    return net


def train(model, optimizer=torch.optim.SGD, unused=False, **options):
    update = optimizer(model.parameters(), lr=0.5, **options)
    for step in range(STEPS):
        update.zero_grad()
        loss_of(
            model, batch(step, dist.get_rank()), *((step % 2 == 0,) if unused else ())
        ).backward()
        update.step()


def assert_same(model, expected, **tolerance):
    for (name, mine), theirs in zip(
        model.state_dict().items(), expected.state_dict().values(), strict=True
    ):
        whole = mine.full_tensor() if hasattr(mine, "full_tensor") else mine
        torch.testing.assert_close(
            whole,
            theirs,
            msg=lambda text, name=name: f"{name}: {text}",
            **(tolerance or {"rtol": 1e-4, "atol": 1e-6}),
        )


@pytest.mark.parametrize(
    "options",
    [{}, {"static_graph": True}, {"gradient_as_bucket_view": True, "bucket_cap_mb": 0.0005}],
    ids=["plain", "static", "tiny buckets"],
)
def test_ddp(options):
    model = DistributedDataParallel(Net(), **options)
    train(model)
    assert_same(model.module, alone())


def test_ddp_with_parameters_that_not_every_step_uses():
    model = DistributedDataParallel(Net(), find_unused_parameters=True)
    train(model, unused=True)
    assert_same(model.module, alone(unused=True))


@pytest.mark.long
def test_ddp_that_is_compiled():
    model = DistributedDataParallel(Net())
    train(torch.compile(model, backend="eager"))  # the compiler sees what DDP calls in forward
    assert_same(model.module, alone())


def test_ddp_that_accumulates():
    model, expected = DistributedDataParallel(Net()), Net()
    with model.no_sync():
        loss_of(model, batch(0, dist.get_rank())).backward()
    loss_of(model, batch(1, dist.get_rank())).backward()
    for step in range(2):
        for rank in range(dist.get_world_size()):
            (loss_of(expected, batch(step, rank)) / dist.get_world_size()).backward()
    for mine, theirs in zip(model.parameters(), expected.parameters(), strict=True):
        torch.testing.assert_close(mine.grad, theirs.grad)


@pytest.mark.parametrize(
    "hook, tolerance",
    [(default_hooks.allreduce_hook, 1e-5), (default_hooks.fp16_compress_hook, 2e-3)],
)
def test_ddp_with_a_communication_hook(hook, tolerance):
    model = DistributedDataParallel(Net(), bucket_cap_mb=0.0005)
    model.register_comm_hook(None, hook)
    train(model)
    assert_same(model.module, alone(), rtol=tolerance, atol=tolerance)


def test_ddp_with_a_hook_that_gloo_has_in_another_language():
    model = DistributedDataParallel(Net())
    model._register_builtin_comm_hook(dist.BuiltinCommHookType.ALLREDUCE)
    train(model)
    assert_same(model.module, alone())


def test_ddp_with_power_sgd_leaves_every_rank_the_same():
    model = DistributedDataParallel(Net(), bucket_cap_mb=0.0005)
    state = powerSGD_hook.PowerSGDState(
        None, matrix_approximation_rank=1, start_powerSGD_iter=2, min_compression_rate=1
    )
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    train(model)
    flat = torch.cat([p.detach().view(-1) for p in model.parameters()])
    everyone = [torch.empty_like(flat) for _ in range(dist.get_world_size())]
    dist.all_gather(everyone, flat)
    assert all(torch.equal(flat, other) for other in everyone) and flat.isfinite().all()


def test_ranks_with_fewer_batches_join():
    model, expected = DistributedDataParallel(Net()), Net()
    size, lr = dist.get_world_size(), 0.5
    update = torch.optim.SGD(model.parameters(), lr=lr)
    with Join([model]):  # at its end the ranks have the model of who trained longest
        for step in range(1 + dist.get_rank()):
            update.zero_grad()
            loss_of(model, batch(step, dist.get_rank())).backward()
            update.step()
    update = torch.optim.SGD(expected.parameters(), lr=lr)
    for step in range(size):
        update.zero_grad()
        for rank in range(step, size):
            (loss_of(expected, batch(step, rank)) / size).backward()
        update.step()
    assert_same(model.module, expected)


def test_a_sharded_optimizer_takes_the_same_steps():
    model = DistributedDataParallel(Net())
    train(model, ZeroRedundancyOptimizer, optimizer_class=torch.optim.SGD)
    assert_same(model.module, alone())


@pytest.mark.parametrize(
    "policy, tolerance",
    [
        (MixedPrecisionPolicy(), 1e-5),
        (MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32), 3e-2),
    ],
    ids=["float32", "bfloat16"],
)
def test_fsdp(policy, tolerance):
    model = Net()
    for part in (model.first, model.last, model):
        fully_shard(part, mp_policy=policy)
    train(model)
    assert_same(model, alone(), rtol=tolerance, atol=tolerance)


def grid(*names):
    """Return a mesh of two dimensions, the last one of two ranks where that is possible."""
    size = dist.get_world_size()
    last = 2 if size % 2 == 0 else 1
    return init_device_mesh("cpu", (size // last, last), mesh_dim_names=names)


def test_fsdp_within_groups_that_have_the_whole_model():
    model, mesh = Net(), grid("replicate", "shard")
    for part in (model.first, model.last, model):
        fully_shard(part, mesh=mesh)
    train(model)
    assert_same(model, alone())


def test_fsdp_of_a_model_that_is_parallel_in_itself():
    model, mesh = Net(), grid("data", "model")
    parallelize_module(
        model, mesh["model"], {"first": ColwiseParallel(), "some": RowwiseParallel()}
    )
    fully_shard(model, mesh=mesh["data"])
    update, place = torch.optim.SGD(model.parameters(), lr=0.5), mesh["data"].get_local_rank()
    expected = Net()
    theirs = torch.optim.SGD(expected.parameters(), lr=0.5)
    for step in range(STEPS):
        update.zero_grad()
        loss_of(model, batch(step, place)).backward()
        update.step()
        theirs.zero_grad()
        for rank in range(mesh["data"].size()):
            (loss_of(expected, batch(step, rank)) / mesh["data"].size()).backward()
        theirs.step()
    assert_same(model, expected)


def test_a_tensor_divided_over_a_mesh():
    mesh = init_device_mesh("cpu", (dist.get_world_size(),), mesh_dim_names=("all",))
    x = torch.arange(30.0).view(6, 5)
    divided = distribute_tensor(x, mesh, [Shard(0)])
    other = distribute_tensor(x.t().contiguous(), mesh, [Replicate()])
    assert torch.equal((divided @ other).full_tensor(), x @ x.t())
    assert torch.equal(divided.sum(0).redistribute(mesh, [Replicate()]).to_local(), x.sum(0))


def test_tensor_parallel():
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    width = 4 * mesh.size()  # each rank's part is as wide
    net = torch.nn.Sequential(torch.nn.Linear(8, width), torch.nn.Tanh(), torch.nn.Linear(width, 4))
    for parameter in net.parameters():
        dist.broadcast(parameter.data, 0)
    expected, x = copy.deepcopy(net), batch(0, 0)
    parallelize_module(net, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    torch.testing.assert_close(net(x), expected(x))


def test_a_checkpoint_of_all_ranks(tmp_path):
    folder = [str(tmp_path)]
    dist.broadcast_object_list(folder)
    model = Net()
    fully_shard(model)
    before = {name: value.full_tensor() for name, value in model.state_dict().items()}
    checkpoint.save({"model": model.state_dict()}, checkpoint_id=f"{folder[0]}/now")
    checkpoint.async_save(
        {"model": model.state_dict()}, checkpoint_id=f"{folder[0]}/later"
    ).result()
    for name in ("now", "later"):
        for parameter in model.parameters():
            torch.nn.init.zeros_(parameter)
        state = {"model": model.state_dict()}
        checkpoint.load(state, checkpoint_id=f"{folder[0]}/{name}")
        model.load_state_dict(state["model"])
        assert all(
            torch.equal(before[name], value.full_tensor())
            for name, value in model.state_dict().items()
        )


@pytest.mark.mpi(min_size=2)
def test_mpitrain_refuses_a_sharded_model_and_names_the_alternative(comm):
    model = Net()
    fully_shard(model)
    with pytest.raises(UsageError, match="is a DTensor.*use the torch optimizer without wrapping"):
        mt.DistributedOptimizer(torch.optim.SGD(model.parameters()), model, compressor="int8")
    with pytest.raises(UsageError, match="DTensor has no ordinary storage"):
        mt.broadcast_parameters(model)


class Slow(checkpoint.FileSystemWriter):
    """A writer that waits for the program on rank 0, and is waited for on the others."""

    def __init__(self, path, trains):
        super().__init__(path)
        self.trains, self.comes = trains, threading.Event()

    def prepare_local_plan(self, plan):
        self.comes.set()
        assert self.trains.wait(60)
        return super().prepare_local_plan(plan)


def test_training_goes_on_while_a_checkpoint_is_saved(tmp_path):
    trains, rank = threading.Event(), dist.get_rank()
    writer = Slow(tmp_path, trains)
    if rank:
        trains.set()
    saved = checkpoint.async_save({"x": torch.ones(3)}, storage_writer=writer)
    if rank:  # here the saving thread communicates first, on rank 0 the program
        assert writer.comes.wait(60)
        time.sleep(0.5)
    x = torch.ones(1)
    dist.all_reduce(x)
    trains.set()
    saved.result()
    assert x.item() == dist.get_world_size()


def test_a_group_that_torch_makes_has_no_devices_yet(monkeypatch):
    """From 2.16 on torch attaches a recorder to a group with devices, which fails for ours."""
    kind, seen = type(dist.group.WORLD), []
    monkeypatch.setattr(kind, "setGroupDesc", lambda group, _: seen.append(group._device_types))
    group = dist.new_group()
    assert seen == [[]] and group._device_types == [torch.device("cpu")]
    dist.destroy_process_group(group)


def test_a_profile_has_operations_with_the_shapes_of_what_was_given():
    with torch.autograd.profiler.profile(record_shapes=True) as profile:
        dist.all_reduce(torch.ones(2, 3))
        dist.all_gather([torch.empty(4) for _ in range(dist.get_world_size())], torch.ones(4))
    shown = {event.name: event.input_shapes for event in profile.function_events}
    assert shown["mpi:all_reduce"] == [[2, 3]] and shown["mpi:all_gather"] == [[4]]
