"""Several optimizers on one model, against one process that simulates the replicas."""

import math
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer, _apply_optimizer_in_backward
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim import SGD, AdamW
from torch.testing import assert_close

import mpitrain as mt
from mpitrain.errors import Mismatch, UsageError
from mpitrain.optim.hooks import optimizer_steps
from mpitrain.runtime.preemption.signals import polling

pytestmark = [pytest.mark.mpi, pytest.mark.long]
FSDP = pytest.param("fsdp", marks=[pytest.mark.fsdp, pytest.mark.four_ranks])
DILOCO = mt.DiLoCo(every=2)


@pytest.fixture(scope="module", autouse=True)
def process_group(comm):
    dist.init_process_group("mpitrain")
    yield
    dist.destroy_process_group()


def network(entry=None):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(24, 33), nn.Tanh(), nn.Linear(33, 24)).double()
    if entry == "fsdp":
        shape = dist.get_world_size() // shards(entry), shards(entry)
        names = "replicate", "shard"
        fully_shard(model, mesh=dist.init_device_mesh("cpu", shape, mesh_dim_names=names))
    return DDP(model) if entry == "ddp" else model


def shards(entry):
    return 2 if entry == "fsdp" and dist.get_world_size() % 2 == 0 else 1


def pair(model, **options):
    matrices, rest = ([p for p in model.parameters() if p.dim() == dim] for dim in (2, 1))
    return [SGD(matrices, 0.3, momentum=0.5), AdamW(rest, 0.01, **options)]


def loss_of(model, step, rank=None):
    seed = 100 * step + (dist.get_rank() if rank is None else rank)
    x = torch.randn(4, 24, generator=torch.Generator().manual_seed(seed)).double()
    return (model(x) - x).square().mean()


def train(model, optimizers, steps, ranks=(None,), schedulers=()):
    for step in steps:
        model.zero_grad()
        (sum(loss_of(model, step, rank) for rank in ranks) / len(ranks)).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        for scheduler in schedulers:
            scheduler.step()


def weights(model):
    return [
        x.full_tensor() if hasattr(x, "full_tensor") else x for x in model.state_dict().values()
    ]


def simulate(rounds, entry="ddp"):
    """Return the weights after DiLoCo. A round lists (step, numbers of its optimizers)."""
    replicas = torch.arange(dist.get_world_size()).view(-1, shards(entry)).tolist()
    center, models = network(), [network() for _ in replicas]
    outer, pairs = SGD(center.parameters(), 0.7, 0.9, nesterov=True), list(map(pair, models))
    for steps in rounds:
        for model, optimizers, ranks in zip(models, pairs, replicas, strict=True):
            model.load_state_dict(center.state_dict())
            for step, numbers in steps:
                train(model, [optimizers[number] for number in numbers], [step], ranks)
        for param, *copies in zip(center.parameters(), *map(weights, models), strict=True):
            has_moved = not copies[0].equal(param)
            param.grad = param.detach() - torch.stack(copies).mean(0) if has_moved else None
        outer.step()
    return weights(center)


@pytest.mark.parametrize("entry", [pytest.param("ddp", marks=pytest.mark.many_ranks), FSDP])
def test_a_step_is_complete_when_all_have_stepped(entry):
    together = [(0, [0, 1]), (1, [1, 0])]
    in_turns = [(2, [0]), (3, [0]), (4, [1]), (5, [0]), (6, [1])]
    incomplete = [(7, [0])]
    optimizers = pair(model := network(entry))
    method = mt.register_synchronizer(model, optimizers, DILOCO)
    for step, numbers in together + in_turns + incomplete:
        train(model, [optimizers[number] for number in numbers], [step])
        assert method.in_sync == (step in (1, 6))
    with pytest.raises(UsageError, match="only some optimizers"):
        method.state_dict()
    with pytest.warns(match="only some optimizers"), mock.patch.object(polling, "stopping", True):
        method.state_dict()
    method.synchronize()
    assert_close(weights(model), simulate([together, in_turns, incomplete], entry))


def test_parameters_may_be_frozen_while_another_optimizer_steps():
    optimizers = pair(model := DDP(network(), find_unused_parameters=True))
    method = mt.register_synchronizer(model, optimizers, DILOCO)
    steps = [(step, [step % 2]) for step in range(6)]
    for step, (number,) in steps:
        for param in model.parameters():
            param.requires_grad = param.dim() == 2 - number
        train(model, [optimizers[number]], [step])
    method.synchronize()
    assert not model.module[0].weight.requires_grad
    assert_close(weights(model), simulate([steps[:4], steps[4:]]))


def test_an_overflow_counts_for_none_although_a_fused_optimizer_is_called(comm):
    optimizers = pair(model := network("ddp"), fused=True)
    scaler = torch.amp.GradScaler("cpu", init_scale=4)
    mt.register_synchronizer(model, optimizers, DILOCO, scaler=scaler)
    for step in range(3):
        model.zero_grad()
        scaler.scale(
            loss_of(model, step) * (math.inf if (step, comm.rank) == (1, 0) else 1)
        ).backward()
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()
    assert_close(weights(model), simulate([[(0, [0, 1]), (2, [0, 1])]]))


@pytest.mark.parametrize("synchronizer", ["bsp", mt.LocalSGD(every=2, start=3)])
def test_residuals_are_those_of_a_single_optimizer(synchronizer):
    one, many = network("ddp"), network("ddp")
    for model, groups in (one, [one.parameters()]), (many, [[p] for p in many.parameters()]):
        optimizers = [SGD(group, 0.3) for group in groups]
        if synchronizer == "bsp":
            mt.register_compression(model, "top_k", optimizer=optimizers)
        else:
            mt.register_synchronizer(model, optimizers, synchronizer, compressor="top_k")
        train(model, optimizers, range(5))
    assert_close(weights(many), weights(one), rtol=0, atol=0)


def test_an_optimizer_that_never_steps_is_refused(monkeypatch):
    monkeypatch.setattr(optimizer_steps, "UNMATCHED_STEPS", 3)
    optimizers = pair(model := network("ddp"))
    mt.register_synchronizer(model, optimizers, DILOCO)
    train(model, optimizers[:1], range(3))
    with pytest.raises(UsageError, match="AdamW not once"):
        train(model, optimizers[:1], range(1))


@pytest.mark.filterwarnings("error:.*differs between ranks")
@pytest.mark.parametrize("entry", ["ddp", FSDP, "wrappers"])
def test_checkpoints_resume_a_list_exactly(shared_path, entry, caplog):
    results = []
    for _ in range(2):
        optimizers, state = pair(model := network(entry)), {}
        method = {"synchronizer": DILOCO, "compressor": "top_k"}
        if entry == "wrappers":
            optimizers = [mt.DistributedOptimizer(each, model, **method) for each in optimizers]
        else:
            state["method"] = mt.register_synchronizer(model, optimizers, **method)
        schedulers = [torch.optim.lr_scheduler.StepLR(each, 2, 0.5) for each in optimizers]
        with mt.Checkpoints(shared_path) as checkpoints:
            if not checkpoints.load(model, optimizers, schedulers, state=state):
                train(model, optimizers, range(3), schedulers=schedulers)
                checkpoints.save(3, model, optimizers, schedulers, state=state)
        train(model, optimizers, range(3, 7), schedulers=schedulers)
        results.append(weights(model))
    assert_close(*results, rtol=0, atol=0)
    assert "differ" not in caplog.text


@pytest.mark.many_ranks
@pytest.mark.parametrize("in_state", [False, True])
def test_zero_resumes_as_a_plain_optimizer_and_back(comm, shared_path, in_state):
    for last in 2, 4, 6:
        model = network("ddp")
        optimizer = ZeroRedundancyOptimizer(model.parameters(), AdamW, lr=0.01)
        if last == 4 and not in_state:
            optimizer = AdamW(model.parameters(), 0.01)
        parts = {"state": {"zero": optimizer}} if in_state else {"optimizer": optimizer}
        with mt.Checkpoints(shared_path) as checkpoints:
            assert checkpoints.load(model, **parts) == last - 2
            train(model, [optimizer], range(last - 2, last))
            checkpoints.save(last, model, **parts)
    train(alone := network(), [AdamW(alone.parameters(), 0.01)], range(6), range(comm.size))
    assert_close(weights(model), weights(alone))


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("entry", ["loop", "ddp"])
@pytest.mark.parametrize(
    "method", ["lean_diloco", mt.OneBitDiLoCo(adjust_optimizer=False), mt.LocalSGD(start=5)]
)
def test_zero_is_refused_under_local_steps(entry, method):
    model = network(entry)
    zero = ZeroRedundancyOptimizer(model.parameters(), AdamW)
    with pytest.raises(UsageError, match="ZeroRedundancyOptimizer broadcasts parameters"):
        if entry == "ddp":
            mt.register_synchronizer(model, zero, method)
        else:
            mt.DistributedOptimizer(zero, model, synchronizer=method)


def test_zero_takes_a_synchronizer_that_averages_in_every_step(comm):
    zero = ZeroRedundancyOptimizer((model := network()).parameters(), AdamW, lr=0.01)
    with mt.DistributedOptimizer(zero, model, synchronizer=mt.LocalSGD(every=1)) as optimizer:
        train(model, [optimizer], range(2))
    train(alone := network(), [AdamW(alone.parameters(), 0.01)], range(2), range(comm.size))
    assert_close(weights(model), weights(alone))


@pytest.mark.parametrize("hooked_first", [True, False])
def test_a_wrapped_optimizer_per_parameter_may_step_in_backward(comm, hooked_first):
    model, optimizers = network(), {}

    def step(param):
        optimizers[param].step()
        optimizers[param].zero_grad()

    for param in model.parameters():
        if hooked_first:
            param.register_post_accumulate_grad_hook(step)
        optimizers[param] = mt.DistributedOptimizer(AdamW([param], 0.01), model)
        if not hooked_first:
            param.register_post_accumulate_grad_hook(step)
    train(model, [], range(3))
    for optimizer in optimizers.values():
        optimizer.close()
    train(alone := network(), [AdamW(alone.parameters(), 0.01)], range(3), range(comm.size))
    assert_close(weights(model), weights(alone))


@pytest.mark.mpi(min_size=2)
def test_torchs_private_optimizer_in_backward_is_refused():
    model = network()
    _apply_optimizer_in_backward(SGD, model.parameters(), {"lr": 0.1})
    with pytest.raises(UsageError, match="'0.weight' is updated during backward"):
        mt.DistributedOptimizer(SGD(model.parameters()), model)
    with pytest.raises(UsageError, match="'0.weight' is updated during backward"):
        mt.register_compression(DDP(model), "int8")


@pytest.mark.parametrize("entry", [FSDP])
def test_a_dict_with_an_optimizer_per_parameter_resumes(comm, shared_path, entry):
    for last in 2, 4:
        model = network(entry)
        optimizers = {name: AdamW([param], 0.01) for name, param in model.named_parameters()}
        with mt.Checkpoints(shared_path) as checkpoints:
            checkpoints.load(model, optimizers)
            train(model, optimizers.values(), range(last - 2, last))
            checkpoints.save(last, model, optimizers)
    train(alone := network(), [AdamW(alone.parameters(), 0.01)], range(4), range(comm.size))
    assert_close(weights(model), weights(alone))


def test_the_moments_inside_a_container_are_averaged_for_a_save(comm):
    class Container(torch.optim.Optimizer):
        def step(self):
            for optimizer in self.optimizers:
                optimizer.step()

    container = Container((model := network("ddp")).parameters(), {})
    container.optimizers = pair(model)
    method = mt.register_synchronizer(model, container, DILOCO)
    train(model, [container], range(2))
    momentum = container.optimizers[0].state[model.module[0].weight]["momentum_buffer"]
    mean = comm.all_gather(momentum).mean(0)
    method.full_state_dict()
    assert_close(momentum, mean)


@pytest.mark.fsdp
@pytest.mark.four_ranks
@pytest.mark.mpi(min_size=3)
def test_muon_takes_local_steps_only_on_a_1d_mesh(comm, shared_path, caplog):
    class Unknown(SGD):
        def step(self):
            pass

    def build(mesh, kind=torch.optim.Muon, **options):
        torch.manual_seed(0)
        model = fully_shard(nn.Linear(64, 256), mesh=mesh)
        optimizers = [kind([model.weight], 0.02), AdamW([model.bias])]
        return model, optimizers, mt.register_synchronizer(model, optimizers, DILOCO, **options)

    mesh, results = next(network("fsdp").parameters()).device_mesh, []
    with pytest.raises(UsageError, match="Muon multiplies matrices, .* use fully_shard"):
        build(mesh)
    with caplog.at_level("INFO", "mpitrain"):
        build(mesh, Unknown)
    assert "whether Unknown multiplies matrices" in caplog.text
    for seed in 1, 2:  # the first replica's data stays the same
        model, optimizers, method = build(mesh["shard"], replicas=mesh.get_group("replicate"))
        torch.manual_seed(seed * mesh.get_local_rank("replicate"))
        model(torch.randn(64, 64)).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()
        results.append(weights(model)[0].clone())
    assert torch.equal(*results) == (mesh.get_local_rank("replicate") == 0)
    with mt.Checkpoints(shared_path) as checkpoints:
        checkpoints.save(1, model, optimizers, state={"method": method})
        assert checkpoints.load(model, optimizers, state={"method": method}) == 1


def test_mistakes_are_refused(shared_path):
    optimizers = pair(model := network("ddp"))
    for wrong, text in (
        ([], "plain torch optimizer"),
        (optimizers[:1], "list of all its optimizers"),
    ):
        with pytest.raises(UsageError, match=text):
            mt.register_synchronizer(model, wrong, DILOCO)
    with mt.Checkpoints(shared_path) as checkpoints:
        for wrong, text in (
            ([1, 2], "list of torch"),
            (model, "list of"),
            (optimizers * 2, "share 4"),
        ):
            with pytest.raises(UsageError, match=text):
                checkpoints.save(1, model, wrong)
        checkpoints.save(1, model, optimizers)
        with pytest.raises(Mismatch, match=r"was SGD \+ AdamW and is AdamW \+ SGD"):
            checkpoints.load(model, optimizers[::-1])
