"""Methods with tensor, expert and pipeline parallelism, on 8 ranks. See parallel_model.py."""

import copy
import functools
import math
import runpy
import warnings
from collections import OrderedDict
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from parallel_model import OUTER, STAGES, WIDTH, Run, batch
from torch import nn
from torch.distributed import fsdp
from torch.distributed.tensor import Replicate, Shard, distribute_module, distribute_tensor
from torch.testing import assert_close

import mpitrain as mt
from mpitrain.comm.process_group import comm_of
from mpitrain.errors import UsageError
from mpitrain.optim.hooks import fsdp_hook

pytestmark = [
    pytest.mark.mpi(min_size=8),
    pytest.mark.long,
    pytest.mark.fsdp,
    pytest.mark.filterwarnings("ignore::FutureWarning"),
]
NAMES = "replicate", "shard", "inner"
EXAMPLE = Path(__file__).parents[2] / "jobs" / "examples" / "custom_compressor.py"
NEW_TORCH = pytest.mark.skipif(torch.__version__ < "2.13", reason="needs a newer FSDP2")
LAYOUTS = ["tensor", "experts", pytest.param("experts in one unit", marks=NEW_TORCH), *STAGES]
DILOCO = mt.DiLoCo(every=2, **OUTER)
assert_equal = functools.partial(assert_close, rtol=0, atol=0)


@pytest.fixture(scope="module")
def mesh_of():
    dist.init_process_group("mpitrain")

    @functools.cache
    def make(*shape, names=NAMES):
        return dist.init_device_mesh("cpu", shape, mesh_dim_names=names[: len(shape)])

    yield make
    dist.destroy_process_group()


@pytest.fixture
def build(mesh_of, monkeypatch):
    monkeypatch.setattr(fsdp_hook, "SMALL_BYTES", 1024)

    def make(layout, replicas=2, **options):
        mesh = mesh_of(replicas, 4 // replicas, 2)
        if layout in STAGES:
            mesh = mesh_of(2, 2, 2, names=("inner", "replicate", "shard"))
        elif layout != "tensor":
            options["dense"] = mesh_of(replicas, 8 // replicas)
        return Run(layout, mesh, **options)

    return make


@pytest.mark.parametrize("layout", LAYOUTS)
def test_averaged_gradients_match_one_process_also_after_close(build, layout):
    run = build(layout).register("bsp", mt.TopK(1.0)).train([0], clip=True)
    run.method.close()
    run.train([1], clip=True)
    for bias in run.model.buffers():
        run.method.comm.all_reduce(bias, "mean")
    run.assert_matches_one_process(2)


@pytest.mark.parametrize("layout", ["tensor", "experts", "ScheduleZBVZeroBubble"])
def test_diloco_and_its_averaged_model_match_one_process(build, layout):
    run = build(layout, replicas=4 if layout == "experts" else 2)  # experts with one shard
    with run.register(DILOCO).train([0], clip=True).method.averaged_model():
        run.assert_matches_one_process(1, every=2)
    run.train([1], clip=True).assert_matches_one_process(2, every=2)


@pytest.mark.parametrize("layout", ["tensor", "experts", "ScheduleLoopedBFS"])
def test_each_gradient_is_sent_once_in_a_quarter_of_the_bytes(build, layout):
    run = build(layout)
    method = mt.register_compression(run.stages, "int8")
    run.train([0])
    dense = sum(param.to_local().nbytes for param in run.model.parameters())
    assert method.traffic.dense == dense
    assert 0.25 < method.traffic.sent / dense < 0.3  # with scales, padding and dense biases


@pytest.mark.parametrize("layout", ["experts", "ScheduleZBVZeroBubble"])
def test_a_save_within_an_evaluation_resumes_exactly(build, shared_path, layout):
    saved, loaded = (build(layout, seed=seed).register(DILOCO, "top_k") for seed in (0, 1))
    stages = [[0, 1, 2, 3], [4, 5, 6, 7]]
    ranks = dist.new_subgroups_by_enumeration(stages)[0] if saved.schedule else None
    with mt.Checkpoints(f"{shared_path}/{saved.indices[0]}", comm=ranks) as checkpoints:
        with saved.train([0]).method.averaged_model():
            checkpoints.save(1, model=saved.model, state={"method": saved.method})
        checkpoints.load(model=loaded.model, state={"method": loaded.method})
    for run in saved, loaded:
        run.train([1]).method.close()
    assert_equal(loaded.weights(), saved.weights())


def test_the_stages_may_share_a_key_in_torchs_checkpoint(build, shared_path):
    runs = [build("ScheduleLoopedBFS", seed=seed).register(DILOCO, "top_k") for seed in range(3)]
    parts = [{"model": run.model, "method": run.method.stateful()} for run in runs]
    runs[0].train([0]).method.synchronize()
    dcp.save(parts[0], checkpoint_id=shared_path)
    dcp.load(parts[1], checkpoint_id=shared_path)
    runs[2].model.load_state_dict(runs[1].model.state_dict())
    parts[2]["method"].load(shared_path, "method")
    for run in runs:
        run.train([1]).method.close()
    for run in runs[1:]:
        assert_equal(run.weights(), runs[0].weights())


def test_the_state_of_other_layers_is_not_loaded_silently(mesh_of, recwarn, comm):
    def register(*names):
        model = nn.Sequential(OrderedDict({name: nn.Linear(2, 2, bias=False) for name in names}))
        fsdp.fully_shard(model, mesh=mesh_of(2, 2, 2)["replicate", "shard"])
        optimizer = torch.optim.SGD(model.parameters(), 1)
        method = mt.register_synchronizer(model, optimizer, mt.DiLoCo(every=1))
        for number, param in enumerate(model.parameters()):
            param.grad = torch.full_like(param, number)
        optimizer.step()
        return method.stateful()

    def warns(method, state):
        recwarn.clear()
        warnings.simplefilter("always")
        method.load_state_dict(state)
        return any("assigned by position" in str(x.message) for x in recwarn)

    both, last = register("a", "b"), register("b")
    state = both.state_dict()
    assert not warns(last, state)
    assert_close(
        last.state_dict()["kept"]["outer momentum"]["b.weight"].to_local(), -torch.ones(1, 2)
    )
    assert warns(register("b", "c"), state) == (comm.rank < 2)
    one_key = state | {"names": comm.broadcast_object(state["names"])}
    assert warns(both, one_key) == (comm.rank == 1)


def test_a_checkpoint_loads_in_another_layout_without_its_factors(build, shared_path, recwarn):
    method = DILOCO, mt.PowerSGD(1, warmup=0)
    saved, loaded = (build(layout).register(*method) for layout in ("plain", "tensor"))
    with mt.Checkpoints(shared_path) as checkpoints:
        checkpoints.save(1, model=saved.train([0]).model, state={"method": saved.method})
        checkpoints.load(model=loaded.model, state={"method": loaded.method})
    states = [run.method.full_state_dict()["kept"] for run in (saved, loaded)]
    for kind in "moves", "outer momentum":
        assert_equal(*(state[kind]["0.up.weight"].full_tensor() for state in states))
    assert not any("factors start anew" in str(x.message) for x in recwarn)


@pytest.fixture(scope="module")
def over_gloo(mesh_of):
    """Four replicas. The order in which gloo sums an element depends on its place."""
    override = {"replicate": "gloo"}
    return dist.init_device_mesh("cpu", (4, 1, 2), mesh_dim_names=NAMES, backend_override=override)


@NEW_TORCH
@pytest.mark.parametrize(
    ("synchronizer", "compressor"),
    [
        (mt.DiLoCo(every=2, fragments=2), "qsgd"),
        (mt.DiLoCo(every=1, shard_state=True), None),
        ("gossip", "one scale"),
    ],
)
def test_copies_stay_equal_beside_uneven_shards(comm, over_gloo, synchronizer, compressor):
    if compressor == "one scale":  # for all tensors of a message
        compressor = runpy.run_path(EXAMPLE)["Int16"]()
    run = Run("tensor", over_gloo, make_optimizer=torch.optim.Adam)
    with run.register(synchronizer, compressor).train([0]).method.averaged_model():
        evaluated = run.weights()
    run.method.full_state_dict()  # averages the moments
    run.train([1]).method.close()
    own = evaluated, run.weights()
    for other in comm.all_gather_object(own):
        assert_equal(other, own)


@NEW_TORCH
def test_copies_of_a_buffer_stay_equal_beside_a_sharded_one(comm, over_gloo):
    run = Run("tensor", over_gloo)
    layer, replica = run.model["0"], over_gloo.get_local_rank("replicate")
    uneven = distribute_tensor(torch.zeros(3, 100), over_gloo["inner"], [Shard(0)])
    layer.register_buffer("sharded", uneven)
    layer.register_buffer("copied", batch(0, 0))
    run.register(DILOCO)
    layer.copied.copy_(batch(0, replica))
    run.method.synchronize()
    assert_close(layer.copied, sum(batch(0, each) for each in range(4)) / 4)
    for other in comm.all_gather_object(layer.copied):
        assert_equal(other, layer.copied)


@NEW_TORCH
@pytest.mark.parametrize(
    "dims", [{"shard": "a", "replicate": "b"}, {"replicate": ("a", "b")}], ids=["hsdp", "no shards"]
)
def test_the_replicate_dimension_may_stand_anywhere(mesh_of, dims):
    torch.manual_seed(0)
    mesh, plain = mesh_of(2, 2, 2, names=("inner", "a", "b")), nn.Linear(WIDTH, 8)
    model = distribute_module(copy.deepcopy(plain), mesh)
    fsdp.fully_shard(model, mesh=mesh, dp_mesh_dims=fsdp.DataParallelMeshDims(**dims))
    model.set_gradient_divide_factor(1)
    method = mt.register_compression(model, mt.TopK(1.0))
    x = distribute_tensor(batch(0, 0), mesh, [Replicate(), Shard(0), Shard(0)])
    model(x).to_local().square().sum().backward()
    plain(batch(0, 0)).square().sum().backward()
    assert_close(model.weight.grad.full_tensor(), plain.weight.grad)
    assert method.comm.size == (2 if "shard" in dims else 4)
    assert len(method.full_state_dict()["per_shard"]) == 8 // method.comm.size


def test_an_overflow_in_one_tensor_parallel_rank_leaves_no_residual(build):
    run = build("tensor").register("bsp", "top_k")
    loss = run.stages[0](batch(0, 0)).sum()
    run.stages[0][0].unshard()
    factor = math.inf if dist.get_rank() == 0 else 1
    run.stages[0][0].up.bias.register_hook(lambda grad: grad * factor)
    loss.backward()
    assert run.method.traffic.residual == 0


def test_replicas_that_drift_are_noticed(build, shared_path):
    run = build("tensor").register("bsp")
    run.model["0"].up.weight.detach().to_local().mul_(1 + run.method.comm.rank)
    with pytest.raises(mt.errors.Disagreement, match="'0.up.weight' differs"):
        run.train(range(3))
    assert not run.method.in_sync
    with mt.Checkpoints(shared_path) as checkpoints:
        with pytest.raises(UsageError, match="step 1 is saved, but the replicas differ"):
            checkpoints.save(1, model=run.model["0"].up)
        assert checkpoints.load(model=run.model["0"].up) == 1


def test_what_cannot_be_right_is_refused_on_all_ranks(build, mesh_of):
    across_replicas = Run("experts", mesh_of(2, 2, 2), dense=mesh_of(8, 1))
    run, plain = build("tensor"), nn.Linear(2, 2)
    register = functools.partial(mt.register_synchronizer, optimizer=run.optimizers)
    for call, message in [
        (lambda: run.register("bsp", "auto"), "decides by timing"),
        (lambda: across_replicas.register(DILOCO), "divide the experts within a replica"),
        (lambda: mt.register_compression([*run.stages, plain], "int8"), "fully_shard to each"),
        (lambda: register(run.stages, synchronizer=DILOCO, buffers="sum"), "buffers='sum'"),
        (lambda: register(plain, synchronizer=DILOCO, buffers="mean"), "is for FSDP2"),
    ]:
        with pytest.raises(UsageError, match=message):
            call()
    build("experts").register("bsp", "auto")  # it has no copies


@NEW_TORCH
def test_copies_whose_replicas_share_other_nodes_are_refused(over_gloo, monkeypatch):
    group = over_gloo.get_group("replicate")
    nodes = [rank // 3 for rank in dist.get_process_group_ranks(group)]
    monkeypatch.setattr(comm_of(group), "nodes", nodes)
    with pytest.raises(UsageError, match="number of ranks per node"):
        Run("tensor", over_gloo).register(DILOCO)


def test_a_stage_without_gradients_does_not_silently_hold_back_the_others(build):
    run = build("Schedule1F1B")
    idle = fsdp.fully_shard(nn.Linear(WIDTH, 2), mesh=run.mesh)
    mt.register_compression([*run.stages, idle], "int8")
    idle(batch(0, 0))
    with pytest.raises(UsageError, match="none were averaged"):
        run.train([0]).stages[0](batch(0, 0))
