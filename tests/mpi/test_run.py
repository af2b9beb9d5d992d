"""`mt.Run` on several ranks: with DistributedOptimizer, DDP over gloo, FSDP2, and methods."""

import random
from functools import partial
from pathlib import Path

import numpy
import pytest
import torch
import torch.distributed as dist
from run_programs import (
    BATCH,
    EPOCH,
    Program,
    global_batches,
    make_data,
    make_model,
    nan_at,
    plain_torch,
    rows,
    saved_steps,
    skip_at,
    warn,
    weights_of,
)
from torch.nn.parallel import DistributedDataParallel as DDP

import mpitrain as mt
from mpitrain.errors import Disagreement, Diverged, UsageError
from mpitrain.run import left, requests, saves
from mpitrain.runtime.preemption import timing

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.long,
    pytest.mark.filterwarnings("error::mpitrain.errors.MPITrainWarning"),
]


@pytest.fixture(scope="module", autouse=True)
def gloo(comm):
    dist.init_process_group("mpitrain")
    yield dist.new_group(backend="gloo")
    dist.destroy_process_group()


@pytest.fixture(autouse=True)
def own_process(monkeypatch):
    monkeypatch.setattr("os.fsync", lambda descriptor: None)
    monkeypatch.delenv("MPITRAIN_RUN_DIR", raising=False)  # a stop would hold for all later tests
    yield
    if loop := getattr(left._thread, "left", None):
        loop.forget()


@pytest.fixture
def shared_path(shared_path):
    return Path(shared_path)


def shard(model):
    from torch.distributed.fsdp import fully_shard

    mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
    fully_shard(model[0], mesh=mesh)
    return fully_shard(model, mesh=mesh)


def own_optimizer(**options):
    return {"distribute": partial(mt.DistributedOptimizer, **options)}


def registered(group, **options):
    def register(optimizer, model):
        mt.register_synchronizer(model, optimizer, **options)
        return optimizer

    return {"wrap": partial(DDP, process_group=group), "distribute": register, "comm": group}


@pytest.fixture(params=["optimizer", "dear", "ddp", "fsdp"])
def dense(request, gloo):
    """The options of a Program whose result is that of plain torch."""
    return {
        "optimizer": own_optimizer(),
        "dear": own_optimizer(schedule="dear"),
        "ddp": {"wrap": partial(DDP, process_group=gloo), "comm": gloo},
        "fsdp": {"wrap": shard},
    }[request.param]


def on_last_rank(comm, spoil):
    return spoil if comm.rank == comm.size - 1 else None


def until_stopped(comm, program, epochs, place, **options):
    def after(*now):
        if now == place and comm.rank == comm.size - 1:
            warn()

    with pytest.raises(SystemExit, match="75"):
        program.train(epochs, after=after, **options)
    return program.run.step


@pytest.mark.many_ranks
def test_a_run_is_stopped_goes_back_and_evaluates_as_one_process(comm, shared_path, dense):
    def evaluate(_):
        for length in 1, comm.size + 1, 25:
            data, run = make_data(length), program.run
            x, y, _ = data.tensors
            model = make_model()
            torch.nn.utils.vector_to_parameters(weights_of(program.model), model.parameters())
            errors = (model(x) - y).square().detach()
            values = run.evaluate(data, program.errors, per_sample=True, global_batch=comm.size)
            torch.testing.assert_close(values["error"], errors)
            assert run.evaluate(data, program.errors)["error"] == pytest.approx(
                errors.mean().item()
            )

    spoil = on_last_rank(comm, nan_at((0, 2), (3, 0)))
    program = Program(shared_path, retries=2, **dense)
    assert 1 < until_stopped(comm, program, 4, (0, 1), spoil=spoil) < 15
    program = Program(shared_path, retries=2, **dense)
    weights = program.train(4, spoil=spoil, tail=evaluate)
    torch.testing.assert_close(weights, plain_torch(4, skipped=[(0, 2), (3, 0)]))

    comm.barrier()
    first = rows(shared_path, "rollback")[0]
    samples = global_batches(1)[0][2][-BATCH // comm.size :]
    assert (first["bad_step"], first["ranks"], first["samples"]) == (3, [comm.size - 1], samples)


def test_a_run_continues_on_one_rank(comm, shared_path):
    until_stopped(comm, Program(shared_path, **own_optimizer()), 3, (0, 1))
    if comm.rank == 0:
        torch.testing.assert_close(Program(shared_path, comm="self").train(3), plain_torch(3))
    with pytest.raises(UsageError, match=f"global_batch=7 does not divide among {comm.size} ranks"):
        Program(shared_path / "other", **own_optimizer()).train(1, global_batch=7)


METHODS = {
    "top_k": {"compressor": mt.TopK(0.1), "bucket_bytes": 1 << 20, "schedule": "wait_free"},
    "lean_diloco": {"synchronizer": mt.LeanDiLoCo(every=3)},
    "overlap": {"synchronizer": mt.LeanDiLoCo(every=3, overlap=True)},
    "ddp": {"synchronizer": mt.DiLoCo(every=3)},
}


@pytest.fixture(params=METHODS)
def method(request, gloo):
    options = METHODS[request.param]
    ways = registered(gloo, **options) if request.param == "ddp" else own_optimizer(**options)
    return {**ways, "width": 2048, "save_every": 4}


def test_with_a_method_a_rollback_and_evaluations_change_no_bit(comm, shared_path, method):
    def evaluate(*_):
        error = program.run.evaluate(program.data, program.errors)["error"]
        if program.run.keep_best(error):
            errors.append(error)

    expected = Program(shared_path / "skips", **method).train(3, spoil=skip_at((1, 3)))
    program, errors = Program(shared_path, retries=1, **method), []
    spoil = on_last_rank(comm, nan_at((1, 3)))
    assert torch.equal(program.train(3, spoil=spoil, tail=evaluate), expected)
    assert all(torch.equal(expected, other) for other in comm.all_gather_object(expected))

    best, (x, y, _) = make_model(width=2048), program.data.tensors
    mt.Checkpoints(shared_path / "best").load(model=best)
    assert (best(x) - y).square().mean().item() == pytest.approx(min(errors))


def test_local_steps_save_and_stop_at_the_end_of_a_round(comm, shared_path, monkeypatch):
    monkeypatch.setattr(requests, "MOST_STEPS", 1)
    method = own_optimizer(synchronizer=mt.LocalSGD(every=4))
    checkpoints = mt.Checkpoints(shared_path, keep=None)
    program = Program(shared_path, **method, save_every=3, checkpoints=checkpoints)
    assert until_stopped(comm, program, 4, (1, 3)) == 12
    assert saved_steps(shared_path) == [4, 8, 12]

    monkeypatch.setattr("mpitrain.run.loop.ROUND_SECONDS", 0)  # as if the rounds were long
    assert until_stopped(comm, Program(shared_path, **method), 4, (2, 2)) < 16


def test_the_clock_saves_a_method_only_every_so_many_steps(comm, shared_path, monkeypatch):
    monkeypatch.setattr(requests, "MOST_STEPS", 1)
    monkeypatch.setattr(saves, "METHOD_STEPS", 6)
    monkeypatch.setattr(timing, "MIN_INTERVAL", 0)
    monkeypatch.setattr(timing, "save_interval", lambda *_: 0)
    checkpoints = mt.Checkpoints(shared_path, keep=None)
    method = own_optimizer(synchronizer=mt.LocalSGD(every=2))
    Program(shared_path, **method, checkpoints=checkpoints).train(4)
    assert saved_steps(shared_path) == [8, 16, 20]


def test_a_replica_that_diverges_is_named_without_a_log(comm, shared_path):
    program = Program(shared_path, **own_optimizer(synchronizer=mt.LocalSGD(every=100)))
    program.run.log = lambda **values: None
    with pytest.raises(Diverged, match=f"^step 2 has .* weights of rank {comm.size - 1}, in batch"):
        program.train(3, spoil=on_last_rank(comm, nan_at((0, 1))))


def test_log_averages_over_the_ranks_and_most_steps_send_nothing(comm, shared_path, monkeypatch):
    monkeypatch.setattr(requests, "SHORT_SECONDS", 100)
    monkeypatch.setattr(requests, "LONG_SECONDS", 200)
    model, logged, calls = make_model(), [], []
    optimizer = torch.optim.SGD(model.parameters())
    run = mt.Run(shared_path, model=model, optimizer=optimizer, steps=100)
    run.add_logger(lambda means, step: logged.append((step, means)))
    for _ in run.batches(make_data(6000), BATCH):
        optimizer.step()
        run.log(rank=comm.rank + torch.zeros(()), **({"own": run.step} if comm.rank else {}))
        calls.append(tuple(lane.digest for lane in comm.engine.lanes))
    assert len(set(calls[52:92])) == 1 + 40 // 8
    mean = (comm.size - 1) / 2
    expected = [(50, {"rank": mean, "own": 25.5}), (100, {"rank": mean, "own": 75.5})]
    assert logged == (expected if comm.rank == 0 else [])


def test_ranks_are_seeded_apart_unless_the_program_has_done_that(comm, shared_path):
    def draws(name, seed):
        run = Program(shared_path / name, **own_optimizer()).run
        for generator in torch.manual_seed, numpy.random.seed, random.seed:
            generator(seed)
        for _ in run.epochs(1):
            drawn = torch.rand(()).item(), numpy.random.rand(), random.random()
        return drawn

    first = draws("first", 5)
    assert len(set(numpy.ravel(comm.all_gather_object(first)))) == 3 * comm.size
    assert draws("again", 5) == first != draws("other", 6)
    assert draws("own", comm.rank)[2] == random.Random(comm.rank).random()


def average_by_hand(optimizer, model):
    def average(*_):
        for param in model[0].parameters():  # the last layer is each rank's own
            mt.init().all_reduce(param.grad, "mean")

    optimizer.register_step_pre_hook(average)
    return optimizer


def test_gradients_that_nothing_averages_are_refused_by_their_values(shared_path, gloo):
    with pytest.raises(UsageError, match="nothing averages the gradients, so each of the"):
        (program := Program(shared_path)).train(1)
    assert program.run.step == 2 and not saved_steps(shared_path)
    Program(shared_path, distribute=average_by_hand).train(2)

    bypassed = Program(shared_path / "ddp", wrap=partial(DDP, process_group=gloo))
    bypassed.forward = bypassed.model
    with pytest.raises(UsageError, match="nothing averages"):
        bypassed.train(1)


def test_what_run_cannot_train_rightly_is_refused(comm, shared_path):
    from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

    def divide_tensors(model):
        mesh = dist.device_mesh.init_device_mesh("cpu", (comm.size,))
        return parallelize_module(model, mesh, {"0": ColwiseParallel()})

    with pytest.raises(UsageError, match="its own samples, but FSDP2 averages .* over 1;"):
        Program(shared_path, wrap=divide_tensors).train(1)
    with pytest.raises(UsageError, match="ranks that step together, unlike Backup"):
        Program(shared_path, **own_optimizer(synchronizer=mt.Backup()))
    with pytest.raises(UsageError, match=f"run has {comm.size} ranks, and its Checkpoints 1"):
        Program(shared_path, checkpoints=mt.Checkpoints(shared_path / "own", comm="self"))
    program = Program(shared_path, wrap=DDP)
    program.data = torch.utils.data.Subset(program.data, range(comm.rank, EPOCH * BATCH))
    with pytest.raises(Disagreement, match="does not train on the data of rank 0"):
        program.train(1)


class DividedMomentum(torch.optim.Optimizer):
    """Each rank keeps the momentum of some parameters, and sends their update."""

    @torch.no_grad()
    def step(self):
        comm = mt.init()
        for number, param in enumerate(self.param_groups[0]["params"]):
            update, owner = comm.all_reduce(param.grad, "mean"), number % comm.size
            if comm.rank == owner:
                update = self.state[param].setdefault("momentum", 0 * update).lerp_(update, 0.1)
            param -= 0.1 * comm.broadcast(update, owner)


def test_an_optimizer_in_state_is_saved_for_each_rank(comm, shared_path):
    def train(name, steps):
        model = make_model()
        optimizer = DividedMomentum(model.parameters(), {})
        parts = {"model": model, "optimizer": optimizer, "state": {"divided": optimizer}}
        run = mt.Run(shared_path / name, **parts, steps=steps)
        for x, y, _ in run.batches(make_data(), BATCH):
            optimizer.zero_grad()
            (model(x) - y).square().mean().backward()
            optimizer.step()
        return weights_of(model)

    assert not torch.equal(train("twice", 3), whole := train("once", 7))
    assert torch.equal(train("twice", 7), whole)
