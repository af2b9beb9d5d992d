"""Compressors and synchronizers for FSDP2, against one process that simulates the replicas.

4 ranks form a 2 x 2 mesh and 6 a 3 x 2 mesh. With another number, each rank is a replica.
"""

import copy
import dataclasses
import functools
import gc
import math
import random
import shutil
import weakref
from pathlib import Path

import h5py
import pytest
import torch
import torch.distributed as dist
import uneven_inputs
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

import mpitrain as mt
from mpitrain import backend, compressors
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.errors import Disagreement, UsageError
from mpitrain.optim.hooks import fsdp_hook, fsdp_internals

pytestmark = [pytest.mark.mpi, pytest.mark.long, pytest.mark.fsdp, pytest.mark.four_ranks]
STEPS, LR, MAX_NORM = 4, 0.05, 0.3
OUTER = {"lr": 0.7, "momentum": 0.9}
BOTH_BACKENDS = pytest.mark.parametrize("mesh", ["mpitrain", "gloo"], indirect=True)
GOLDEN = Path(__file__).parents[1] / "pure" / "released" / "fsdp" / "step-00000002.h5"


@pytest.fixture(scope="module")
def meshes(comm):
    if not hasattr(dist.Backend, "MPITRAIN"):
        backend.register()
    dist.init_process_group("mpitrain")

    @functools.cache
    def mesh_of(name="mpitrain", shards=2 if comm.size in (4, 6) else 1):
        ranks = torch.arange(comm.size).view(-1, shards)
        groups = [
            dist.new_subgroups_by_enumeration(rows.tolist(), backend=name)[0]
            for rows in (ranks.T, ranks)
        ]
        names = "replicate", "shard"
        return dist.DeviceMesh.from_group(groups, "cpu", ranks, mesh_dim_names=names)

    yield mesh_of
    dist.destroy_process_group()


@pytest.fixture
def mesh(meshes, request):
    return meshes(getattr(request, "param", "mpitrain"))


@pytest.fixture(autouse=True)
def buckets_per_unit(monkeypatch):
    monkeypatch.setattr(fsdp_hook, "SMALL_BYTES", 1024)


class Net(nn.Module):
    """Has nested units, uneven shards, a unit whose second shard is empty, and an unused weight."""

    def __init__(self, seed=0, reentrant=None):
        super().__init__()
        torch.manual_seed(seed)
        self.first, self.head, self.unused = nn.Linear(24, 33), nn.Linear(257, 1), nn.Linear(16, 16)
        self.block = nn.Sequential(nn.Linear(33, 33), nn.Tanh(), nn.Linear(33, 257), nn.Tanh())
        self.reentrant = reentrant

    def forward(self, x):
        y = self.first(x)
        for module in self.block, self.head:
            plain = self.reentrant is None
            y = module(y) if plain else checkpoint(module, y, use_reentrant=self.reentrant)
        return (y - x[:, :1]).square().mean()


def shard(model, mesh, **options):
    for module in model.block[0], model.block, model.head, model:
        fully_shard(module, mesh=mesh, **options)
    return model


def batch(step, rank=None):
    seed = 100 * step + (dist.get_rank() if rank is None else rank)
    return torch.randn(4, 24, generator=torch.Generator().manual_seed(seed))


def whole(tensor):
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).detach()


def weights(model):
    return torch.cat([whole(tensor).flatten() for tensor in model.state_dict().values()])


def sgd(model):
    return torch.optim.SGD(model.parameters(), LR)


def once(model, x):
    model(x).backward()


def train(model, optimizer, steps=range(STEPS), backward=once, clip=False):
    for step in steps:
        optimizer.zero_grad()
        backward(model, batch(step))
        if clip:
            nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
    return model


def build(mesh, compressor=None, synchronizer=None, seed=0, make_optimizer=sgd):
    model = shard(Net(seed), mesh)
    optimizer = make_optimizer(model)
    if synchronizer is None:
        return model, optimizer, mt.register_compression(model, compressor)
    state = mt.register_synchronizer(model, optimizer, synchronizer, compressor=compressor)
    return model, optimizer, state


def simulate(mesh, every=0, encode=None, clip=False):
    """Return the weights after averaging encode(gradient, key), or after DiLoCo with `every`."""
    models, center = [Net() for _ in mesh.mesh], Net()
    outer = torch.optim.SGD(center.parameters(), nesterov=True, **OUTER)
    copies = list(zip(*(model.parameters() for model in models), strict=True))
    for step in range(STEPS):
        for model, ranks in zip(models, mesh.mesh.tolist(), strict=True):
            model.zero_grad()
            once(model, torch.cat([batch(step, rank) for rank in ranks]))
        for params in (params for params in copies if not every and params[0].grad is not None):
            sent = [encode(p.grad, p) if encode and p.dim() > 1 else p.grad for p in params]
            for param in params:
                param.grad = torch.stack(sent).mean(0)
        for model in models:
            nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM if clip else math.inf)
            sgd(model).step()
        if every and (step + 1) % every == 0:
            for param, params in zip(center.parameters(), copies, strict=True):
                param.grad = (param - torch.stack(params).mean(0)).detach()
            outer.step()
            for model in models:
                model.load_state_dict(center.state_dict())
    return weights(models[0])


def top_k(mesh, share):
    """Return an `encode` that sends the largest values of each shard, with error feedback."""
    residuals = {}

    def encode(gradient, key):
        total = gradient + residuals.get(key, 0)
        residuals[key] = total.clone()
        for part in residuals[key].chunk(mesh.size(1)):
            flat = part.view(-1)
            flat[flat.abs().topk(math.ceil(share * len(flat))).indices] = 0
        return total - residuals[key]

    return encode


def error(model, expected):
    """Return the distance from `expected`, relative to the distance that was trained."""
    return (weights(model) - expected).norm() / (expected - weights(Net())).norm()


@pytest.mark.many_ranks
@BOTH_BACKENDS
def test_top_k_with_clipping_matches_the_simulation(mesh):
    model, optimizer, state = build(mesh, mt.TopK(0.1))
    assert isinstance(state.comm, mt.Communicator) != (
        dist.get_backend(mesh.get_group(0)) == "gloo"
    )
    train(model, optimizer, clip=True)
    assert_close(weights(model), simulate(mesh, encode=top_k(mesh, 0.1), clip=True))


@pytest.mark.many_ranks
@BOTH_BACKENDS
def test_diloco_with_clipping_matches_the_simulation(mesh):
    model, optimizer, _ = build(mesh, None, mt.DiLoCo(every=2, **OUTER))
    train(model, optimizer, clip=True)
    assert_close(weights(model), simulate(mesh, every=2, clip=True))


def test_torchs_step_that_only_creates_optimizer_state_does_not_count(mesh):
    model, optimizer, _ = build(mesh, None, mt.DiLoCo(every=2, **OUTER))
    get_optimizer_state_dict(model, optimizer)
    assert_close(weights(train(model, optimizer)), simulate(mesh, every=2))


@pytest.mark.many_ranks
def test_a_1d_mesh_matches_the_simulation_also_after_close(mesh):
    model = shard(Net(seed=mesh.get_local_rank(0)), mesh["shard"])  # the first replica counts
    state = mt.register_compression(model, None, replicas=mesh.get_group(0))
    train(model, sgd(model), range(2))
    state.close()
    train(model, sgd(model), range(2, STEPS))
    assert_close(weights(model), simulate(mesh))


def in_halves(setter):
    def backward(model, x):
        for last, half in enumerate(x.chunk(2)):
            getattr(model, setter)(bool(last))
            (model(half) / 2).backward()

    return backward


@pytest.mark.parametrize(
    ("backward", "reentrant"),
    [
        (in_halves("set_requires_all_reduce"), False),
        (in_halves("set_requires_gradient_sync"), None),
        (once, True),
    ],
)
def test_accumulation_and_recomputation_compress_once(mesh, backward, reentrant):
    model = shard(Net(reentrant=reentrant), mesh)
    mt.register_compression(model, mt.TopK(0.1))
    train(model, sgd(model), backward=backward)
    assert_close(weights(model), simulate(mesh, encode=top_k(mesh, 0.1)))


@dataclasses.dataclass
class Output:
    loss: torch.Tensor


def test_a_backward_from_a_dataclass_ends_once(mesh):
    model = Net(reentrant=True)
    model.register_forward_hook(lambda module, args, loss: Output(loss))
    state = mt.register_compression(shard(model, mesh), "int4")
    model(batch(0)).loss.backward()
    assert state.state_dict()["kept"]["gradients"][":turn"] == 1


def test_a_model_that_is_dropped_is_freed(mesh):
    model = weakref.ref(train(*build(mesh, "int4", mt.DiLoCo(every=2))[:2], range(2)))
    gc.collect()
    assert model() is None


def two_forwards(model, x):
    (sum(map(model, x.chunk(2))) / 2).backward()


@pytest.mark.parametrize("backward", [in_halves("train"), two_forwards])
def test_gradients_that_come_twice_are_both_averaged(mesh, backward):
    model, optimizer, _ = build(mesh, mt.TopK(1.0))
    assert_close(weights(train(model, optimizer, backward=backward)), simulate(mesh))


class HalfRecomputed(Net):
    def forward(self, x):
        losses = []
        for reentrant, half in zip([None, True], x.chunk(2), strict=True):
            self.reentrant = reentrant
            losses.append(super().forward(half))
        return sum(losses) / 2


def test_a_gradient_may_come_again_while_the_first_is_in_flight(mesh):
    """A reentrant checkpoint is a backward of its own, so its units reduce-scatter twice."""
    model = shard(HalfRecomputed(), mesh)
    mt.register_compression(model, mt.TopK(1.0))
    assert_close(weights(train(model, sgd(model))), simulate(mesh))


def test_a_replica_that_has_not_used_a_parameter_adds_zeros(mesh, monkeypatch):
    model, empty, is_first = Net(), torch.empty, mesh.get_local_rank(0) == 0
    if is_first:
        model.register_forward_hook(lambda net, _, loss: loss + net.unused.bias.sum())
    monkeypatch.setattr(fsdp_hook, "SMALL_BYTES", 1 << 20)  # one bucket, sent at the end
    mt.register_compression(shard(model, mesh), None)
    monkeypatch.setattr(torch, "empty", lambda *args, **keys: empty(*args, **keys).fill_(100))
    once(model, batch(0))
    assert_close(whole(model.unused.bias.grad), torch.full((16,), 1 / mesh.size(0)))


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(24, 24)
        self.experts = nn.ModuleList(nn.Linear(24, 24) for _ in range(4))

    def forward(self, x, seed):
        """Use none to two of the first three experts, in any order."""
        y, draw = self.first(x), random.Random(seed)
        for index in draw.sample(range(3), draw.randrange(3)):
            y = self.experts[index](y.tanh())
        return (y - x).square().mean()


@BOTH_BACKENDS
@pytest.mark.parametrize("passes", [1, 2])
def test_replicas_may_use_different_units_in_different_orders(mesh, passes):
    model, alone = Experts(), Experts()
    for module in *model.experts, model:
        fully_shard(module, mesh=mesh)
    state = mt.register_compression(model, mt.TopK(1.0))
    optimizers = [torch.optim.SGD(x.parameters(), LR, weight_decay=0.1) for x in (model, alone)]
    for step in range(8):
        model(batch(step), 10 * step + mesh.get_local_rank(0)).backward()
        for replica, ranks in enumerate(mesh.mesh.tolist()):
            x = torch.cat([batch(step, rank) for rank in ranks])
            (alone(x, 10 * step + replica) / mesh.size(0)).backward()
        for optimizer in optimizers if (step + 1) % passes == 0 else ():
            optimizer.step()
            optimizer.zero_grad()
    assert_close(weights(model), weights(alone))
    assert state.in_sync


@pytest.mark.parametrize("synchronizer", [None, "bsp"])
def test_replicas_that_drift_are_noticed(mesh, synchronizer):
    model, optimizer, state = build(mesh, "int8", synchronizer)
    if mesh.get_local_rank(0) == 1:
        model.first.weight.data.mul_(1.1)
    with pytest.raises(mt.errors.Disagreement, match="'first.weight' differs"):
        train(model, optimizer)
    assert not state.in_sync


def test_training_continues_after_a_backward_that_raised(mesh):
    def fail(*_):
        raise MemoryError

    model, optimizer, _ = build(mesh, mt.TopK(0.1))
    with model.first.register_full_backward_pre_hook(fail), pytest.raises(MemoryError):
        once(model, batch(9))
    getattr(model, "reset_iter_state", lambda: pytest.skip("this FSDP2 cannot recover"))()
    assert_close(weights(train(model, optimizer)), simulate(mesh, encode=top_k(mesh, 0.1)))


def test_an_overflow_in_one_shard_leaves_no_residual_in_the_others(mesh):
    def overflow_in_row_0(module, args, output):
        output.register_hook(lambda grad: grad.index_fill(1, torch.tensor(0), math.inf))

    model, optimizer, _ = build(mesh, mt.TopK(0.1))
    with model.first.register_forward_hook(overflow_in_row_0):
        once(model, batch(9))
    assert_close(weights(train(model, optimizer)), simulate(mesh, encode=top_k(mesh, 0.1)))


def test_a_divide_factor_and_offloading_keep_their_meaning_until_after_close(mesh):
    model = shard(Net(), mesh, offload_policy=CPUOffloadPolicy(pin_memory=False))
    for module in (model.block[0], model.block, model.head, model) if mesh.size(1) > 1 else ():
        module.set_gradient_divide_factor(mesh.size())
        module.set_force_sum_reduction_for_comms(True)
    state = mt.register_compression(model, None)
    train(model, sgd(model), range(2))
    state.close()
    assert_close(weights(train(model, sgd(model), range(2, STEPS))), simulate(mesh))


@pytest.mark.parametrize("force_sum", [False, True])
def test_a_divide_factor_is_applied_once_with_one_shard(meshes, force_sum):
    mesh, seen = meshes(shards=1), []
    model = fully_shard(Net(), mesh=mesh)
    model.set_gradient_divide_factor(3 * mesh.size())
    model.set_force_sum_reduction_for_comms(force_sum)
    model.set_all_reduce_hook(seen.append)
    mt.register_compression(model, None)
    train(model, sgd(model), backward=lambda model, x: (3 * model(x)).backward())
    assert_close(weights(model), simulate(mesh))
    assert len(seen) == STEPS
    model.set_all_reduce_hook(print)
    with pytest.raises(UsageError, match="set_all_reduce_hook"):
        once(model, batch(0))


def test_a_loss_with_its_own_backward_leaves_the_overlap(mesh):
    model, sent = Net(), []
    model.forward = lambda x: model.block(model.first(x))
    state = mt.register_compression(shard(model, mesh), "int8")
    model.first.register_full_backward_pre_hook(lambda *_: sent.append(state.traffic.sent))
    for step in range(3):
        model.zero_grad()
        hidden = model(batch(step))
        model.head(leaf := hidden.detach().requires_grad_()).sum().backward()
        before = state.traffic.sent
        hidden.backward(leaf.grad)
    assert sent[-1] > before


def test_int8_in_mixed_precision_is_sent_during_backward(mesh):
    model = shard(Net(), mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    state, sent = mt.register_compression(model, "int8"), []
    model.first.register_full_backward_pre_hook(lambda *_: sent.append(state.traffic.sent))
    train(model, sgd(model))
    assert sent[0] > 0
    assert state.traffic.sent < state.traffic.dense / 2
    assert error(model, simulate(mesh)) < 8 * 2**-8  # some roundings to 8 bits


@pytest.mark.parametrize("synchronizer", [None, "bsp"])  # without and with the optimizer's hooks
@pytest.mark.parametrize("factor", [1e6, math.inf])
def test_a_discarded_gradient_leaves_no_residual(mesh, synchronizer, factor):
    model, optimizer, _ = build(mesh, mt.TopK(0.1), synchronizer)
    optimizer.step()
    (model(batch(9)) * factor).backward()
    assert_close(weights(train(model, optimizer)), simulate(mesh, encode=top_k(mesh, 0.1)))


def test_repeated_resets_of_the_residuals_get_a_warning(mesh, monkeypatch):
    monkeypatch.setattr("mpitrain.compressors.error_feedback.WARN_RESETS", 2)
    model, _, _ = build(mesh, "top_k", "bsp")
    with pytest.warns(UserWarning, match="discarded 2 times"):
        for step in range(3):
            model.zero_grad()
            once(model, batch(step))


def test_an_overflow_in_one_replica_skips_the_local_step_in_all(mesh):
    model, scaler = shard(Net(), mesh), torch.amp.GradScaler("cpu")
    mt.register_synchronizer(model, opt := sgd(model), mt.DiLoCo(every=2, **OUTER), scaler=scaler)
    for step in 0, 9, 1, 2, 3:
        opt.zero_grad()
        factor = math.inf if (step, dist.get_rank()) == (9, 0) else 1
        scaler.scale(model(batch(step)) * factor).backward()
        scaler.step(opt)
        scaler.update()
    assert_close(weights(model), simulate(mesh, every=2))


def test_evaluation_sees_the_mean_and_leaves_the_round_alone(comm, mesh):
    expected = weights(train(*build(mesh, "int4", mt.DiLoCo(every=2))[:2]))
    model, optimizer, state = build(mesh, "int4", mt.DiLoCo(every=2))
    train(model, optimizer, range(1))
    mean = Net()
    nn.utils.vector_to_parameters(comm.all_reduce(weights(model), "mean"), mean.parameters())
    with torch.no_grad():
        model(batch(9))  # FSDP2 keeps the root's gathered parameters
        with state.averaged_model():
            assert_close(model(batch(9)), mean(batch(9)))
    assert torch.equal(weights(train(model, optimizer, range(1, STEPS))), expected)


def adam(model):
    return torch.optim.Adam(model.parameters(), 0.01, betas=(0.0, 0.9))


def parts(model, optimizer, state):
    return {"model": model, "optimizer": optimizer, "state": {"method": state}}


METHODS = [
    (mt.PowerSGD(warmup=1), None),
    ("dgc", None),
    ("int4", mt.DiLoCo(every=2)),
    ("top_k", mt.DiLoCo(every=4, start=1, fragments=2, delay=1)),
    (None, mt.DiLoCo(every=2, shard_state=True)),
    (None, mt.LocalSGD(every=2, moments=1)),
    (None, mt.SparseLoCo(every=2)),
    (None, mt.OneBitDiLoCo(every=2)),
    (None, mt.LeanDiLoCo(every=2)),
    (None, mt.LeanDiLoCo(every=2, overlap=True)),
    (None, mt.CoCoD(every=2)),
    (None, mt.EASGD(every=2)),
    ("int8", "gossip"),
]


@pytest.mark.parametrize("method", METHODS, ids=lambda pair: f"{pair[0]!s:.8}-{pair[1]!s:.8}")
def test_a_checkpoint_resumes_exactly(mesh, shared_path, method):
    saved, loaded = (build(mesh, *method, seed, adam) for seed in (0, 1))
    train(*saved[:2], range(3))
    with mt.Checkpoints(shared_path) as checkpoints:
        with saved[2].averaged_model():
            checkpoints.save(3, **parts(*saved))
        checkpoints.load(**parts(*loaded))
    for model, optimizer, state in saved, loaded:
        train(model, optimizer, range(3, 5))
        state.close()
    assert torch.equal(weights(saved[0]), weights(loaded[0]))


@pytest.mark.parametrize("method", ["lean_diloco", "diloco"])
def test_a_write_after_synchronize_is_kept(mesh, method):
    model, optimizer, state = build(mesh, None, mt.synchronizers.TABLE[method](every=2))
    train(model, optimizer, range(2))
    state.synchronize()
    with torch.no_grad():
        model.unused.weight.fill_(0.5)  # no gradient moves it
    train(model, optimizer, range(2, 4))
    assert (whole(model.unused.weight) == 0.5).all()


def test_all_shards_of_all_replicas_measure_the_same_noise(mesh):
    model, optimizer, state = build(mesh, None, mt.LeanDiLoCo(every=2), make_optimizer=adam)
    train(model, optimizer, range(4))
    ratios = [None] * dist.get_world_size()
    dist.all_gather_object(ratios, state.state_dict()["rounds"]["way"]["noise"]["ratio"])
    assert len(set(ratios)) == 1 and ratios[0] > 1


def test_a_write_to_one_shard_in_averaged_model_ends_the_round_of_all(mesh):
    model, optimizer, state = build(mesh, None, mt.LeanDiLoCo(every=2))
    train(model, optimizer, [0])
    with state.averaged_model(), torch.no_grad():
        model.head.weight.fill_(0.5)  # its second shard is empty
    assert state.in_sync
    assert (whole(model.head.weight) == 0.5).all()


def test_the_mesh_decides_the_replicas_of_lean_diloco_also_on_several_nodes(meshes, monkeypatch):
    monkeypatch.setenv("GROUP_RANK", str(dist.get_rank() // 2))
    mesh = meshes.__wrapped__("gloo", shards=1)  # new groups, which find these nodes
    model, optimizer, state = build(mesh, None, "lean_diloco")
    # That would count a node as one replica's batch.
    assert not state.method.communication.between_nodes

    def count_models():
        return len(torch.stack(state.comm.all_gather_object(weights(model))).unique(dim=0))

    train(model, optimizer, [0])
    assert count_models() == state.comm.size
    train(model, optimizer, range(1, 4))
    assert count_models() == 1 and state.comm.node_count == (state.comm.size + 1) // 2


def test_a_second_save_averages_only_the_state_that_has_changed(mesh):
    model, optimizer, state = build(mesh, synchronizer="one_bit_diloco", make_optimizer=adam)
    train(model, optimizer)
    state.full_state_dict()
    moment = next(iter(optimizer.state.values()))["exp_avg"].to_local()
    moment.fill_(state.comm.rank)
    state.full_state_dict()
    assert_close(moment, torch.full_like(moment, (state.comm.size - 1) / 2))
    before = state.traffic.total
    state.close()
    assert state.traffic.total - before < 100  # checksums


def test_a_save_within_a_round_needs_no_method_and_mixes_no_replicas(mesh, shared_path):
    saved, loaded = (build(mesh, None, mt.DiLoCo(every=2), seed) for seed in (0, 1))
    with mt.Checkpoints(shared_path) as checkpoints:
        checkpoints.save(1, model=train(*saved[:2], [0]))
        checkpoints.save(2, model=train(*saved[:2], [1]), optimizer=saved[1])
        checkpoints.load(model=loaded[0], optimizer=loaded[1])
        for run in saved, loaded:
            train(*run[:2], [2, 3])
        for ours, theirs in zip(loaded[0].parameters(), saved[0].parameters(), strict=True):
            assert torch.equal(ours.to_local(), theirs.to_local())
        if dist.get_rank() == 0:
            next(saved[0].parameters()).detach().to_local().fill_(torch.nan)
        with pytest.raises(mt.errors.Diverged):
            checkpoints.save(3, model=train(*saved[:2], [4]), optimizer=saved[1])


def test_a_ranks_own_state_dict_resumes_within_a_round(mesh):
    saved, loaded = (build(mesh, "top_k", mt.DiLoCo(every=2), seed) for seed in (0, 1))
    train(*saved[:2], range(3))
    for source, target in zip(saved, loaded, strict=True):
        target.load_state_dict(copy.deepcopy(source.state_dict()))
    assert torch.equal(*(weights(train(*run[:2], [3])) for run in (saved, loaded)))


@pytest.mark.parametrize("name", [*compressors.TABLE, "auto"])
def test_every_compressor_keeps_the_replicas_equal(comm, mesh, name):
    result = weights(train(*build(mesh, name)[:2], range(1)))
    assert not torch.equal(result, weights(Net()))
    assert torch.equal(result, comm.broadcast(result.clone()))


def method_tensors(state):
    kept = state.full_state_dict()["kept"]
    return {(kind, key): whole(x) for kind in kept for key, x in kept[kind].items()}


def test_a_checkpoint_loads_on_another_mesh_and_in_ddp(meshes, shared_path, monkeypatch):
    method, read, tensor = ("top_k", mt.DiLoCo(every=2)), [], Reader.tensor
    saved, other = build(meshes(), *method), build(meshes(shards=1), *method, seed=1)
    ddp = nn.parallel.DistributedDataParallel(Net(1))
    state = mt.register_synchronizer(ddp, optimizer := sgd(ddp), method[1], compressor=method[0])
    again = build(meshes(), *method, seed=1)
    train(*saved[:2])
    expected = method_tensors(saved[2])
    assert expected["moves", "head.weight"].any() and expected["outer momentum", "head.bias"].any()
    monkeypatch.setattr(Reader, "tensor", lambda *args: read.append(x := tensor(*args)) or x)
    with mt.Checkpoints(shared_path) as checkpoints:
        checkpoints.save(0, **parts(*saved))
        for step, run in enumerate([other, (ddp, optimizer, state), again], 1):
            read.clear()
            checkpoints.load(**parts(*run))
            assert run[0] is ddp or all(x.numel() == 1 for x in read)  # none is read whole
            assert_close(method_tensors(run[2]), expected)
            assert torch.equal(weights(run[0]), weights(saved[0]))
            checkpoints.save(step, **parts(*run))


def golden_run(mesh):
    """GOLDEN holds two steps of this on a 2 x 2 mesh."""
    model = fully_shard(nn.Linear(24, 17, bias=False), mesh=mesh)
    method = {"synchronizer": mt.DiLoCo(every=2), "compressor": mt.PowerSGD(1, warmup=0)}
    return model, (optimizer := sgd(model)), mt.register_synchronizer(model, optimizer, **method)


def test_the_golden_checkpoint_loads(comm, mesh, shared_path):
    if comm.rank == 0:
        shutil.copy(GOLDEN, shared_path)
    with mt.Checkpoints(shared_path) as checkpoints:
        assert checkpoints.load(**parts(*(run := golden_run(mesh)))) == 2
    assert (":factor:weight" in run[2].state_dict()["kept"]["moves"]) == (mesh.size(1) == 2)
    tensors = method_tensors(run[2])
    with h5py.File(GOLDEN, locking=False) as file:
        for kind in "moves", "outer momentum":
            stored = file[f"state/method/kept/{kind}/weight"][()]
            assert stored.any() and (tensors[kind, "weight"].numpy() == stored).all()


def test_residuals_are_applied_after_a_change_of_the_compressor(mesh):
    model, optimizer, state = build(mesh, "top_k")
    train(model, optimizer, [0])
    saved = state.full_state_dict()
    state.close()
    mt.register_compression(model, mt.BF16()).load_state_dict(saved)
    train(model, optimizer, [0], lambda model, x: (model(x) * 0).backward())
    dense = shard(Net(), mesh)
    assert error(model, weights(train(dense, sgd(dense), [0]))) < 2 * 2**-8


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda net: net.load_state_dict(net.state_dict(), assign=True), "was replaced"),
        (lambda net: net.requires_grad_(True), "was unfrozen"),
        (lambda net: net.set_gradient_divide_factor(1), "set_gradient_divide_factor"),
        (lambda net: net.head.bias.register_post_accumulate_grad_hook(print), "hooks were changed"),
    ],
)
def test_no_gradient_bypasses_the_method(mesh, change, message):
    model = shard(Net(), mesh)
    model.first.requires_grad_(False)
    mt.register_compression(model, "int8")
    change(model)
    with pytest.raises(UsageError, match=message):
        train(model, sgd(model))


@pytest.mark.parametrize("stop", [lambda unit: None, lambda unit: unit.renamed_by_torch])
def test_a_torch_with_other_internals_is_refused(mesh, monkeypatch, stop):
    monkeypatch.setattr(fsdp_internals.Unit, "stop_all_reduce", stop)
    with pytest.raises(UsageError, match="cannot replace FSDP2's all-reduce in torch 2"):
        build(mesh, "int8")


class WholeMatrices(mt.PowerSGD):
    supports_shards = False


def test_mistakes_are_refused(mesh):
    frozen = shard(Net().requires_grad_(False), mesh)
    with torch.device("meta"):
        empty = Net()
    model, _, state = build(mesh, "int8")
    foreign = {**state.state_dict(), "shard": [7, 8]}
    for call, message in [
        (lambda: build(mesh["shard"], "int8"), "replicas=None with a mesh of shape"),
        (lambda: build(mesh, WholeMatrices()), "needs whole tensors"),
        (lambda: build(mesh, None, "stale"), "replaces optimizer.step"),
        (lambda: build(mesh, None, mt.LocalSGD(waiting=0.1)), "leave out between, waits, waiting"),
        (lambda: build(mesh, None, mt.DiLoCo(between="nodes")), "leave out between"),
        (lambda: build(mesh, None, mt.DiLoCo(between=mt.SharedRun("x", 1))), "work with FSDP2"),
        (lambda: mt.register_compression(shard(empty, mesh), "int8"), "to_empty"),
        (lambda: mt.register_compression(frozen, "int8"), "unfreeze first"),
        (lambda: mt.register_compression(model, "int8"), "has a method already"),
        (lambda: state.load_state_dict(foreign), "shard 7 of 8"),
    ]:
        with pytest.raises(UsageError, match=message):
            call()
    flat = shard(Net(), init_device_mesh("cpu", (mesh.size(),)))
    with pytest.raises(Disagreement, match="the ranks with the same shard"):
        mt.register_compression(flat, "int8", replicas=dist.group.WORLD)


def test_int8_keeps_the_gradients_of_small_columns(comm, mesh):
    model = fully_shard(uneven_inputs.layer(), mesh=mesh)
    state = mt.register_compression(model, "int8")

    uneven_inputs.loss_of(model, 0, comm.rank, comm.size).backward()

    error = uneven_inputs.error_of_small_columns(model.weight.grad.full_tensor())
    state.close()
    assert error < uneven_inputs.MAX_ERROR
