"""Cases over init_process_group("nccl") on the simulated GPUs: torch_cases.py FOLDER CASE...

The references run on the CPU: plain torch in one process, or the same method over gloo.
"""

import ctypes
import os
import resource
import signal
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import overlap
import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

import mpitrain as mt
from mpitrain.comm.process_group import comm_of
from mpitrain.errors import UsageError
from mpitrain.gradients import arena
from mpitrain.optim.hooks.ddp_hook import BucketReducer
from mpitrain.optim.method import compression_tuner

FOLDER, RANK, SIZE = Path(sys.argv[1]), int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
STEPS, LR = 4, 0.5
DATA = torch.randn(STEPS, SIZE, 4, 16, generator=torch.Generator().manual_seed(1))
nccl_calls = ctypes.CDLL("libnccl.so.2").stand_in_nccl_calls
host_waits = ctypes.CDLL(None).stand_in_host_waits


class Model(torch.nn.Module):
    """Two matrices that are large enough to be compressed, and a bias that is not."""

    def __init__(self, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.first, self.second = torch.nn.Linear(16, 64), torch.nn.Linear(64, 16, bias=False)

    def forward(self, x):
        return {"loss": (self.second(self.first(x).tanh()) - x).square().mean()}


def flat(model):
    return torch.cat([param.detach().cpu().flatten() for param in model.parameters()])


def sgd(model):
    return torch.optim.SGD(model.parameters(), LR, momentum=0.5)


def run_steps(model, optimizer, batches):
    for batch in batches:
        optimizer.zero_grad()
        model(batch)["loss"].backward()
        optimizer.step()


def train_in_one_process():
    run_steps(model := Model(), sgd(model), DATA)
    return flat(model)


def train_ddp(device, compressor=None, synchronizer=None, save_at=None, group=None):
    group = group or (GLOO if device == "cpu" else None)
    model = DistributedDataParallel(Model().to(device), process_group=group, bucket_cap_mb=0.001)
    optimizer, state = sgd(model), None
    if synchronizer:
        state = mt.register_synchronizer(model, optimizer, synchronizer, compressor=compressor)
    elif compressor:
        state = mt.register_compression(model, compressor)
    for step, batch in enumerate(DATA[:, RANK], 1):
        run_steps(model, optimizer, [batch.to(device)])
        if step == save_at:
            state.full_state_dict()  # averages the residuals
    if state:
        state.close()
    return flat(model)


def assert_replicas_equal(values):
    dist.broadcast(first := values.clone(), 0, GLOO)
    assert torch.equal(values, first)


def assert_matches_gloo(**method):
    assert_replicas_equal(result := train_ddp("cuda", **method))
    assert_close(result, train_ddp("cpu", **method), msg=lambda text: f"{method}: {text}")
    assert not torch.allclose(result, train_in_one_process(), atol=1e-5), f"{method} is not active"


def request_stop():
    if RANK == SIZE - 1:
        signal.raise_signal(signal.SIGUSR1)


# -- DDP -----------------------------------------------------------------------------------------


def plain_ddp_matches_one_process():
    before = nccl_calls()
    assert_close(train_ddp("cuda"), train_in_one_process())
    assert nccl_calls() >= before + STEPS


def compressors_match_gloo():
    for compressor in mt.TopK(0.1), mt.PowerSGD(warmup=1):
        assert_matches_gloo(compressor=compressor)


def int8_matches_gloo():
    """For 2 ranks: with more, the order of a sum could change how a value is quantized."""
    assert_matches_gloo(compressor="int8")


def synchronizers_match_gloo():
    for synchronizer in mt.LocalSGD(every=2), mt.CoCoD(every=2), "gossip":
        assert_matches_gloo(synchronizer=synchronizer)
    assert_matches_gloo(synchronizer=mt.DiLoCo(every=2), compressor=mt.TopK(0.1))


def unequal_nodes_of_a_subgroup_match_gloo():
    """With a bound device, torch would split a communicator that rank 0 does not call."""
    groups = [dist.new_group([1, 2, 3], backend=backend) for backend in ("nccl", "gloo")]
    dist.all_reduce(torch.ones(1, device="cuda"))
    dist.group.WORLD.bound_device_id = torch.device("cuda", RANK)
    with mock.patch.dict(os.environ, GROUP_RANK=str(RANK // 2)):
        for method in [("int4", None), (mt.TopK(0.1), mt.CoCoD(every=2))] if RANK else []:
            result = train_ddp("cuda", *method, group=groups[0])
            assert_close(result, train_ddp("cpu", *method, group=groups[1]))
    dist.group.WORLD.bound_device_id = None


def shards_may_be_uneven_or_empty():
    channel, values = comm_of().lane("shards"), torch.arange(14.0)
    for bounds in (0, 4, 8, 12, 14), (0, 5, 10, 14, 14), (0, 1, 1, 14, 14):
        x = (values * RANK).cuda()
        channel.reduce_scatter(x, bounds=bounds).wait()
        assert channel.all_gather(x, bounds=bounds).result().cpu().equal(1.5 * values)
    channel.reduce_scatter(x := (1j * values * RANK).cuda()).wait()  # as DiLoCo's shard_state does
    assert channel.all_gather(x).result().cpu().equal(1.5j * values)


def nodes_reduce_scatter_and_save_as_over_gloo():
    nccl, gloo = dist.new_group(), dist.new_group(backend="gloo")
    with mock.patch.dict(os.environ, GROUP_RANK=str(RANK // 2)):
        for method in ("int4", None, 2), ("top_k", mt.DiLoCo(every=2, delay=1), 2):
            with overlap.gpu_collectives() as calls:
                result = train_ddp("cuda", *method, group=nccl)
            overlap.assert_ordered_with_reduce_scatter(calls)
            assert_close(result, train_ddp("cpu", *method, group=gloo))
        divided = None, mt.OneBitDiLoCo(2, between="nodes"), 2
        assert_close(train_ddp("cuda", *divided, nccl), train_ddp("cpu", *divided, gloo))
    model = DistributedDataParallel(torch.nn.Linear(51, 35).bfloat16().cuda(), process_group=nccl)
    mt.register_compression(model, "int8")
    with overlap.gpu_collectives() as calls:  # the shards differ in length
        model(torch.full((51,), RANK).bfloat16().cuda()).sum().backward()
    overlap.assert_ordered_with_reduce_scatter(calls)
    assert (model.module.weight.grad == 1.5).all()


def a_second_communicator_waits_for_the_first():
    first, second = comm_of(), comm_of(dist.new_group())
    x, y, other = torch.ones(2).cuda(), torch.ones(2).cuda(), torch.cuda.Stream()
    for follow in lambda: second.all_reduce(y), lambda: second.all_gather_object(0):
        torch.cuda.synchronize()
        before = host_waits()
        with torch.cuda.stream(other):
            torch.cuda._sleep(1_000_000_000)
            slept = other.record_event()
            work = first.lane("first").all_reduce(x)
        assert host_waits() == before
        follow()
        torch.cuda.current_stream().synchronize()
        assert slept.query()
        work.wait()


def all_phases_overlap_backward():
    """Flat on 2 ranks, and between two nodes on 4."""
    group = dist.new_group()
    model = DistributedDataParallel(overlap.layers(), process_group=group, bucket_cap_mb=0.001)
    one_each = mock.patch.object(arena, "cut", lambda kinds, *_: [[i] for i in range(len(kinds))])
    with mock.patch.dict(os.environ, GROUP_RANK=str(RANK // 2)), one_each:
        state = mt.register_compression(model, "int8")
        overlap.assert_only_the_last_bucket_waits_for_backward(model)
    assert bool(state.traffic.within_node) == (SIZE > 2)
    state.close()


def the_hooks_future_makes_another_stream_wait():
    model, seen, reduce = DistributedDataParallel(Model().cuda()), [], BucketReducer.reduce
    state = mt.register_compression(model, "int8")

    def late_write(buffers):
        torch.cuda._sleep(200_000_000)
        buffers[0].fill_(7)

    def reduce_and_read(reducer, bucket):
        reducer.finish = late_write
        future = reduce(reducer, bucket)
        with torch.cuda.stream(torch.cuda.Stream()):
            seen.append(future.wait()[0].item())
        return future

    with mock.patch.object(BucketReducer, "reduce", reduce_and_read):
        model(DATA[0, RANK].cuda())["loss"].backward()
    assert seen == [7]
    state.close()


def assert_refused_locally(model, message):
    before = nccl_calls()
    with pytest.raises(UsageError, match=message):
        mt.register_compression(model, "int8")
    with pytest.raises(UsageError, match=message):
        mt.register_synchronizer(model, sgd(model), mt.LocalSGD(start=2))
    assert nccl_calls() == before


def sparse_gradients_are_refused():
    def embedding(device, group):
        module = torch.nn.Embedding(4, 4, sparse=True).to(device)
        return DistributedDataParallel(module, process_group=group)

    both = dist.new_group(backend="cpu:gloo,cuda:nccl")
    for group in None, both:
        assert_refused_locally(embedding("cuda", group), "'weight' has sparse gradients.*NCCL")
    mt.register_compression(embedding("cpu", both), "int8").close()


def local_steps_take_sparse_gradients():
    module = torch.nn.Embedding.from_pretrained(torch.zeros(SIZE, 4), freeze=False, sparse=True)
    model = DistributedDataParallel(module.cuda())
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    state = mt.register_synchronizer(model, optimizer, mt.LocalSGD(every=2))
    model(torch.tensor([RANK]).cuda()).mul(2).sum().backward()
    optimizer.step()
    state.close()
    assert_close(flat(model), torch.full((SIZE * 4,), -2 / SIZE))


def the_python_reducer_is_refused():
    with torch._dynamo.config.patch(optimize_ddp="python_reducer"):
        model = DistributedDataParallel(Model().cuda())
    assert_refused_locally(model, "python_reducer")


def should_stop_does_not_touch_the_gpu():
    mt.should_stop(group := dist.new_group())
    before = nccl_calls(), host_waits()
    assert not any(mt.should_stop(group) for _ in range(3))
    assert (nccl_calls(), host_waits()) == before


def count_waits(method, compressor=None, group=None, mesh=None):
    sys.path.append(str(Path(__file__).parents[1] / "support"))
    import counted_steps
    from torch.distributed.fsdp import fully_shard

    model = counted_steps.with_batch_norm("cuda")
    if mesh:
        fully_shard(model, mesh=mesh)
    else:
        model = DistributedDataParallel(model, process_group=group)
        model.logger = mock.Mock()  # DDP's own waits for its timers in the first ten steps
    optimizer = sgd(model)
    state = mt.register_synchronizer(model, optimizer, method, compressor=compressor)
    waits = counted_steps.count(model, optimizer, RANK, host_waits)
    state.close()
    return waits


def steps_and_rounds_do_not_wait_for_the_gpu():
    waits = count_waits("bsp", "int8"), count_waits(mt.OneBitDiLoCo(2))
    assert waits == (0, 0), waits


def nodes_and_shards_do_not_wait_for_the_gpu():
    with mock.patch.dict(os.environ, GROUP_RANK=str(RANK // 2)):
        comm_of(group := dist.new_group())
    mesh = dist.init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard"))
    nodes = count_waits(mt.LeanDiLoCo(2, overlap=True), group=group)
    shards = count_waits(mt.LeanDiLoCo(2), mesh=mesh)
    assert nodes == shards == 0, (nodes, shards)


def the_hook_reads_its_replica_check_late():
    model = DistributedDataParallel(Model().cuda())
    state = mt.register_compression(model, "int8", optimizer=(optimizer := sgd(model)))
    model.module.first.bias.detach().add_(RANK)
    with pytest.raises(mt.errors.Disagreement, match="different models"):
        run_steps(model, optimizer, [*DATA[:, RANK].cuda()] * 2)
    state.close()


def flags_use_nccl_if_gloo_cannot_connect():
    wrong = mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME="missing0")
    with wrong, pytest.warns(match="GLOO_SOCKET_IFNAME") if RANK == 0 else nullcontext():
        comm = comm_of(dist.new_group())
    before = nccl_calls()
    assert comm.all_reduce(torch.ones(1)).item() == SIZE and nccl_calls() == before + 1


def auto_compresses_if_dense_steps_take_the_gpu_longer():
    model = DistributedDataParallel(Model().cuda())
    optimizer, all_reduce = sgd(model), dist.all_reduce

    def slow_if_dense(x, *args, **kwargs):
        if x.is_cuda and x.numel() >= 1024:
            torch.cuda._sleep(1_000_000_000)
        return all_reduce(x, *args, **kwargs)

    with mock.patch.multiple(compression_tuner, WARMUP_STEPS=1, TRIALS=2, TRIAL_STEPS=2):
        state = mt.register_compression(model, "auto")
        run_steps(model, optimizer, DATA[:2, RANK].cuda())
        with mock.patch.object(dist, "all_reduce", slow_if_dense):
            run_steps(model, optimizer, DATA[:3, RANK].cuda())
        before = state.traffic
        run_steps(model, optimizer, DATA[:1, RANK].cuda())
    assert state.traffic.sent - before.sent < 0.6 * (state.traffic.dense - before.dense)
    state.close()


def all_ranks_stop_in_the_same_step():
    assert not mt.should_stop()
    request_stop()
    answers = [mt.should_stop() for _ in range(3)]
    assert answers[-1]
    assert_replicas_equal(torch.tensor(answers))


# -- FSDP2 ---------------------------------------------------------------------------------------


def assert_fsdp_gradients_are_means(last_backward=True, **options):
    """Unsharded replicas with bf16 messages, against plain torch on the batches of all ranks."""
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh("cuda", (SIZE, 1), mesh_dim_names=("replicate", "shard"))
    model = Model()
    for module in model.second, model:
        fully_shard(module, mesh=mesh, **options)
    state = mt.register_compression(model, "bf16")
    model.set_is_last_backward(last_backward)
    for batches in *DATA, *DATA:
        model.zero_grad()
        model(batches[RANK].cuda())["loss"].backward()
        (plain := Model())(batches)["loss"].backward()
        for param, other in zip(model.parameters(), plain.parameters(), strict=True):
            error = param.grad.to_local().cpu() - other.grad
            assert error.norm() < 2**-6 * other.grad.norm()
    state.close()


def fsdp_offloads_gradients_asynchronously():
    """As before torch 2.13, which called the hooks while the copy to the host was in flight."""
    from torch.distributed.fsdp import CPUOffloadPolicy

    def to(tensor, *args, original=torch.Tensor.to, **options):
        if "non_blocking" in options:
            options["non_blocking"] = True
        return original(tensor, *args, **options)

    with mock.patch.object(torch.Tensor, "to", to):
        assert_fsdp_gradients_are_means(offload_policy=CPUOffloadPolicy())


def fsdp_does_not_wait_for_its_own_streams():
    assert_fsdp_gradients_are_means(last_backward=False)


# -- adapters ------------------------------------------------------------------------------------


def torchs_checkpoints_hold_the_state():
    import torch.distributed.checkpoint as dcp

    method = {"synchronizer": mt.DiLoCo(every=2), "compressor": mt.PowerSGD(warmup=0)}
    where = {"checkpoint_id": FOLDER / "dcp", "process_group": GLOO}
    results, batches = [], DATA[:, RANK].cuda()
    for steps, transfer in (2, dcp.save), (0, dcp.load):
        model = DistributedDataParallel(Model().cuda())
        optimizer = torch.optim.SGD(model.parameters(), LR)
        state = mt.register_synchronizer(model, optimizer, **method)
        run_steps(model, optimizer, batches[:steps])
        transfer({"method": state.stateful(), "model": model}, **where)
        run_steps(model, optimizer, batches[2:])
        results.append(flat(model))
    assert torch.equal(*results)


def lightning_stops_resumes_and_matches_gloo():
    import lightning

    from mpitrain.lightning import MPITrainStrategy, last_checkpoint

    steps = []

    class Module(Model, lightning.LightningModule):
        def training_step(self, batch, index):
            assert batch.device == torch.device("cuda", RANK)
            steps.append(index)
            if index == 0:
                request_stop()
            return self(batch)

        def configure_optimizers(self):
            return sgd(self)

    def fit():
        trainer = lightning.Trainer(
            accelerator="cuda",
            devices=SIZE,
            strategy=MPITrainStrategy(compressor=mt.TopK(0.1)),
            default_root_dir=FOLDER / "lightning",
            max_epochs=1,
            use_distributed_sampler=False,
            barebones=True,
        )
        loader = torch.utils.data.DataLoader(DATA[:, RANK])
        trainer.fit(module := Module(), loader, ckpt_path=last_checkpoint(trainer))
        return flat(module)

    assert_stops_and_resumes(fit, steps)


def transformers_stops_resumes_and_matches_gloo():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from mpitrain.transformers import train

    steps = []

    class Stop(TrainerCallback):
        def on_step_begin(self, args, state, control, model, **kwargs):
            assert model.first.weight.device == torch.device("cuda", RANK)
            steps.append(state.global_step)
            if state.global_step == 0:
                request_stop()

    def fit():
        arguments = TrainingArguments(
            FOLDER / "transformers",
            max_steps=STEPS,
            per_device_train_batch_size=1,
            train_sampling_strategy="sequential",
            max_grad_norm=0,
            lr_scheduler_type="constant",
            disable_tqdm=True,
        )
        model, data = Model(), [{"x": x} for x in DATA.flatten(0, 1)]
        trainer = Trainer(
            model, arguments, train_dataset=data, optimizers=(sgd(model), None), callbacks=[Stop]
        )
        train(trainer, compressor=mt.TopK(0.1))
        return flat(model)

    assert_stops_and_resumes(fit, steps)


def the_doctor_passes_the_adapters():
    from mpitrain.cli.doctor import training_loops

    for loop in "lightning", "transformers":
        verdict, reason = training_loops.check(mt.init(), loop, "dense", FOLDER / "doctor" / loop)
        assert verdict == "PASS", reason
    mt.shutdown()


def assert_stops_and_resumes(fit, steps):
    before = nccl_calls()
    with pytest.raises(SystemExit):
        fit()
    stopped_at = len(steps)
    dist.barrier(GLOO)
    assert_replicas_equal(result := fit())
    assert stopped_at < STEPS and steps == list(range(STEPS))
    assert_close(result, train_ddp("cpu", mt.TopK(0.1), save_at=stopped_at))
    assert nccl_calls() >= before + STEPS


def ranks_that_differ_in_count():
    """A wrong program, which ends the launch."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    dist.all_reduce(torch.ones(1 + RANK, device="cuda"))
    torch.cuda.synchronize()


# -- HSDP, on 4 ranks ----------------------------------------------------------------------------


def hsdp_resumes_and_matches_one_process():
    """The save is the first use of the default group, and only some ranks exchange shards."""
    from torch.distributed.fsdp import fully_shard

    mt.init()
    mesh = dist.init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard"))

    def build(seed):
        model = fully_shard(Model(seed), mesh=mesh)
        return {"model": model, "optimizer": sgd(model)}

    saved, loaded, batches = build(0), build(1), DATA[:, RANK].cuda()
    run_steps(**saved, batches=batches[:2])
    with mt.Checkpoints(FOLDER / "one_tensor") as checkpoints:  # one writer, and one sender
        checkpoints.save(2, model=saved["model"].second)
    with mt.Checkpoints(FOLDER / "hsdp") as checkpoints:
        checkpoints.save(2, **saved)
        assert checkpoints.load(**loaded) == 2
    run_steps(**loaded, batches=batches[2:])
    whole = [param.detach().full_tensor().cpu().flatten() for param in loaded["model"].parameters()]
    assert_close(torch.cat(whole), train_in_one_process())


def hsdp_methods_resume_and_match_gloo():
    from torch.distributed.fsdp import fully_shard

    names, ranks = ("replicate", "shard"), torch.arange(4).view(2, 2)
    rows = ranks.T.tolist(), ranks.tolist()
    groups = [dist.new_subgroups_by_enumeration(each, backend="gloo")[0] for each in rows]
    gloo = dist.DeviceMesh.from_group(groups, "cpu", ranks, mesh_dim_names=names)
    nccl = dist.init_device_mesh("cuda", (2, 2), mesh_dim_names=names)

    def train(mesh, compressor, synchronizer):
        with mt.Checkpoints(FOLDER / f"{compressor}-{mesh.device_type}") as checkpoints:
            for start in 0, 3:
                model = Model(start)
                for module in model.second, model:
                    fully_shard(module, mesh=mesh)
                parts = {"model": model, "optimizer": sgd(model)}
                state = mt.register_synchronizer(
                    *parts.values(), synchronizer, compressor=compressor
                )
                assert checkpoints.load(**parts, state={"method": state}) == start
                run_steps(**parts, batches=DATA[start : start + 3, RANK].to(mesh.device_type))
                checkpoints.save(start + 3, **parts, state={"method": state})
        return [param.detach().to_local().cpu() for param in model.parameters()]

    for method in ("int4", "bsp"), ("top_k", mt.DiLoCo(every=2)):
        assert_close(train(nccl, *method), train(gloo, *method))


def tensor_and_pipeline_parallelism_match_one_process():
    sys.path.append(str(Path(__file__).parents[2] / "support"))
    from parallel_model import OUTER, Run

    mesh = dist.init_device_mesh("cuda", (2, 1, 2), mesh_dim_names=("replicate", "shard", "inner"))
    for layout, method, every in [
        ("tensor", mt.DiLoCo(every=2, **OUTER), 2),
        ("ScheduleLoopedBFS", "bsp", 0),
    ]:
        run = Run(layout, mesh).register(method, mt.TopK(1.0))
        run.train(range(steps := every or 1), clip=True).method.close()
        run.assert_matches_one_process(steps, every)


if __name__ == "__main__":
    os.environ.pop("MPITRAIN_RUN_DIR", None)  # or the first stop would apply to all later cases
    torch.cuda.set_device(RANK)
    dist.init_process_group("nccl")
    GLOO = dist.new_group(backend="gloo")
    for case in sys.argv[2:]:
        globals()[case]()
        (FOLDER / f"{case}.{RANK}.passed").touch()
        dist.barrier(GLOO)
    dist.destroy_process_group()
