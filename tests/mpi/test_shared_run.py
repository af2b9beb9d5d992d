"""Shared runs with real models. Where there are two jobs, they divide the ranks."""

import contextlib
import errno
import gc
import math
import multiprocessing
import pickle
import random
import shutil
import signal
import sys
import warnings
from collections import defaultdict
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import count, islice, takewhile
from pathlib import Path

import numpy
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR
from torch.optim.swa_utils import AveragedModel
from torch.testing import assert_close
from torch.utils.data import DataLoader

import mpitrain as mt
import mpitrain.checkpoint.checkpoints  # for the fixture `quick_listing`  # noqa: F401
from mpitrain.cli import inspect
from mpitrain.cli.common.shared_run import read
from mpitrain.errors import Diverged, Mismatch, SaveFailed, UsageError
from mpitrain.shared_run import decisions, weights
from mpitrain.shared_run.store import STOPPED, Store
from mpitrain.shared_run.weights import CHUNK
from mpitrain.utils import refusals

pytestmark = [pytest.mark.mpi, pytest.mark.long]
DATA = torch.randn(101, 24, generator=torch.Generator().manual_seed(0))
LOCAL, DILOCO = mt.LocalSGD(every=3), mt.DiLoCo(every=3)
EXACT, CLOSE = {"rtol": 0, "atol": 0}, {"rtol": 0, "atol": 1e-4}


@pytest.fixture(autouse=True)
def own_stop_requests(comm, monkeypatch):
    monkeypatch.setattr(comm.control, "ending", None)  # that of another module would keep a stop
    monkeypatch.delenv("MPITRAIN_RUN_DIR", raising=False)  # or the launcher would stop the tests


@pytest.fixture(autouse=True)
def no_timeouts(monkeypatch):
    monkeypatch.setattr(decisions, "POLL_SECONDS", 60)
    monkeypatch.setattr(decisions, "FIRST_POLL_SECONDS", 0.005)
    monkeypatch.setattr(weights, "CHUNK", 512)


@pytest.fixture
def shared_path(shared_path):
    return Path(shared_path)


@pytest.fixture(scope="module")
def alone(comm):
    return comm.split(comm.rank)


@pytest.fixture(scope="module")
def half(comm):
    """Rank 0 is one job, and the other ranks are a second."""
    return comm.split(min(comm.rank, 1))


def network(seed=0, norm=nn.Identity):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(24, 33), nn.Tanh(), norm(33), nn.Linear(33, 24))


def step(model, optimizer, indices, factor=1):
    x = DATA[indices].to(next(model.parameters()).dtype)
    optimizer.zero_grad()
    (factor * (model(x) - x).square().mean()).backward()
    optimizer.step()


class Job:
    def __init__(self, comm, path, samples=60, method=LOCAL, model=None, kind=AdamW, **options):
        self.model = network() if model is None else model
        of_run = {key: options.pop(key, None) for key in ("experiment", "keep_every", "start_from")}
        self.run = mt.SharedRun(path, samples, **of_run)
        self.sampler = mt.Sampler(
            len(DATA), options.pop("batch", 4), options.pop("shuffle", False), comm=comm
        )
        self.loader = DataLoader(range(len(DATA)), batch_sampler=self.sampler)
        self.optimizer = kind(self.model.parameters(), options.pop("lr", 0.02))
        method = replace(method, between=self.run)
        if isinstance(model, DDP):
            mt.register_synchronizer(model, self.optimizer, method, **options)
        else:
            self.optimizer = mt.DistributedOptimizer(
                self.optimizer, self.model, comm, synchronizer=method, **options
            )

    def steps(self, meet=None, factor=lambda: 1):
        """Yield each batch after its step. The ranks of `meet` all join before the first."""
        for number, indices in enumerate(self.run.batches(self.sampler, self.loader)):
            if meet and not number:
                meet.barrier()
            step(self.model, self.optimizer, indices, factor())
            yield indices

    def join(self, **state):
        return self.run.join(self.sampler, state=state)

    def train(self, *args):
        return list(self.steps(*args))


def verdicts(path):
    return list(takewhile(bool, map(Store(path).verdict, count())))


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def assert_equal_on_all(comm, model):
    for other in comm.all_gather_object(model.state_dict()):
        assert_close(model.state_dict(), other, **EXACT)


@pytest.mark.parametrize(
    ("method", "dtype", "compressor"),
    [
        (DILOCO, torch.float32, None),
        (DILOCO, torch.bfloat16, mt.TopK(1.0)),
        (replace(DILOCO, nesterov=False), torch.float64, None),
    ],
)
def test_a_lone_job_equals_diloco(alone, tmp_path, method, dtype, compressor):
    job = Job(
        alone, tmp_path, 124, method, network().to(dtype), compressor=compressor, shuffle=True
    )
    model, sampler = network().to(dtype), mt.Sampler(len(DATA), 4, comm=alone)
    plain = AdamW(model.parameters(), 0.02)
    optimizer = mt.DistributedOptimizer(plain, model, alone, synchronizer=method)
    batches = (batch for _ in sampler.epochs() for _, batch in sampler.batches(sampler))
    for number, (indices, _) in enumerate(zip(islice(batches, 31), job.steps(), strict=True), 1):
        step(model, optimizer, indices)
        assert job.run.progress == number / 31
    optimizer.synchronize()
    assert_close(job.model.state_dict(), model.state_dict(), **EXACT)


@pytest.mark.many_ranks
@pytest.mark.parametrize("compressor", [None, mt.Int8("stochastic")])
def test_jobs_are_averaged_by_their_samples(comm, half, shared_path, compressor):
    options = {"kind": SGD, "batch": 5 if comm.rank else 2, "compressor": compressor}
    job = Job(half, shared_path, 150, DILOCO, **options)
    job.train(comm)
    model = network()
    start, anchor, velocity = flat(model), flat(model), 0
    for verdict in verdicts(shared_path):
        assert len(verdict.counted) == min(comm.size, 2)
        mean, total = 0, sum(work["samples"] for work in verdict.counted.values())
        for work in verdict.counted.values():
            nn.utils.vector_to_parameters(anchor.clone(), model.parameters())
            size = work["samples"] // work["steps"]
            for first, end in work["ranges"]:
                while first < end:
                    index = first % len(DATA)
                    if index + size <= len(DATA):
                        step(model, SGD(model.parameters(), 0.02), slice(index, index + size))
                    first += min(size, len(DATA) - index)
            mean += (flat(model) - anchor) * work["samples"] / total
        velocity = 0.9 * velocity + mean
        anchor += 0.7 * (mean + 0.9 * velocity)
    error = (flat(job.model) - anchor).norm() / (anchor - start).norm()
    assert 1e-4 < error < 4 / 127 if compressor else error < 1e-5
    assert_equal_on_all(comm, job.model)


@pytest.mark.many_ranks
def test_all_hold_the_same_buffers_and_frozen_weights_after_a_round(comm, half, shared_path):
    model = network(comm.rank, nn.BatchNorm1d)
    model.register_buffer("mask", torch.tensor([0, -math.inf, comm.rank]))
    model[0].requires_grad_(False)
    job, frozen = Job(half, shared_path, 36 * comm.size, DILOCO, model, compressor="top_k"), None
    for number, _ in enumerate(job.steps(comm), 1):
        frozen = flat(model[0]) if frozen is None else frozen
        if number % 3 == 0:
            assert_equal_on_all(comm, model)
        assert number < 3 or job.run.progress == pytest.approx(number / 9)
    assert model[2].num_batches_tracked == 9 and torch.equal(flat(model[0]), frozen)
    assert max(path.stat().st_size for path in shared_path.glob("work/*.mean.*")) < 2500


@pytest.mark.parametrize("entry", ["optimizer", "mpitrain", "gloo"])
def test_later_jobs_continue_as_one_process(comm, shared_path, entry):
    size, lengths = 4 * comm.size, []
    with contextlib.ExitStack() as stack:
        if entry != "optimizer":
            store = {"init_method": f"file://{shared_path}/store"} if entry == "gloo" else {}
            dist.init_process_group(entry, rank=comm.rank, world_size=comm.size, **store)
            stack.callback(dist.destroy_process_group)
        for start in range(3):
            model = network(start) if entry == "optimizer" else DDP(network(start))
            job = Job(comm, shared_path, 8 * size, mt.LocalSGD(every=4), model)
            lengths.append(0)
            for _ in job.steps():
                lengths[-1] += 1
                if lengths == [5] and comm.rank == comm.size - 1:
                    signal.raise_signal(signal.SIGUSR1)
            assert job.run.finished == (start > 0)
            saved = network()
            assert mt.Checkpoints(shared_path, comm=comm).load(model=saved) == job.run.round
            assert torch.equal(flat(saved), flat(model))
    assert lengths in ([5, 3, 0], [6, 2, 0])
    optimizer = AdamW((expected := network()).parameters(), 0.02)
    for number in range(8):
        first = number % (len(DATA) // size) * size
        step(expected, optimizer, slice(first, first + size))
    assert_close(flat(model), flat(expected), rtol=0, atol=1e-4)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("fault", ["not finite", "damaged"])
def test_a_bad_delta_is_left_out_and_its_job_recovers(
    comm, half, shared_path, fault, monkeypatch, caplog
):
    def link(store, source, target, durable=True):
        if "1.delta" in target:
            data = bytearray((shared_path / source).read_bytes())
            data[-50] ^= 1
            (shared_path / source).write_bytes(data)
        if "merger" not in target:  # a job that merges has its own delta in memory
            original(store, source, target, durable)

    job, original = Job(half, shared_path, 48 * comm.size, compressor="int4"), Store.link
    if comm.rank and fault == "damaged":
        monkeypatch.setattr(Store, "link", link)
    diverges = comm.rank and fault == "not finite"
    job.train(comm, lambda: math.nan if diverges and job.run.round == 1 else 1)
    name = comm.broadcast_object(job.run.job, 1)
    assert [x.left_out for x in verdicts(shared_path)[:3]] == [{}, {name: f"it is {fault}"}, {}]
    assert half.rank or f"round 1 leaves out the delta of job {name}: it is {fault}" in caplog.text
    assert_equal_on_all(comm, job.model)


def test_a_job_that_always_diverges_fails_on_all_ranks(comm, shared_path):
    with pytest.raises(Diverged, match=r"5 deltas in a row .* not finite"):
        Job(comm, shared_path).train(None, lambda: math.inf)
    assert comm.rank or not Store(shared_path).look().members


@pytest.mark.parametrize("stopped", [False, True])
def test_the_last_delta_includes_the_residual(alone, tmp_path, monkeypatch, stopped):
    monkeypatch.setattr(decisions, "POLL_SECONDS", 0)
    job = Job(alone, tmp_path, kind=SGD, compressor="top_k")
    start, steps = flat(job.model), job.steps()
    expected = 0
    for _ in islice(steps, 7):
        if stopped and job.run.round == 2:
            (tmp_path / STOPPED).touch()
        expected -= 0.02 * torch.cat([param.grad.flatten() for param in job.model.parameters()])
    steps.close()
    job.optimizer.synchronize()
    assert job.run.round == 3
    assert (flat(job.model) - start - expected).norm() < 2 / 127 * expected.norm()


def test_an_evaluation_sees_the_runs_model_and_changes_nothing(comm, shared_path):
    plain, job = (
        Job(comm, shared_path / name, 28 * comm.size, DILOCO, network(0, nn.BatchNorm1d))
        for name in "ab"
    )
    by_round = {0: {name: x.clone() for name, x in job.model.state_dict().items()}}
    for _ in job.steps():
        state = {name: x.clone() for name, x in job.model.state_dict().items()}
        with job.optimizer.averaged_model():
            assert_close(job.model.state_dict(), by_round.setdefault(job.run.round, state), **EXACT)
    plain.train()
    assert_close(job.model.state_dict(), plain.model.state_dict())


def test_newcomers_have_random_numbers_and_a_learning_rate_of_their_own(alone, tmp_path):
    draws = []
    for number in range(1, 4):
        job = Job(alone, tmp_path)
        job.optimizer.param_groups[0]["lr"] = number / 100
        random.seed(0)
        numpy.random.seed(0)
        next(job.steps())
        draws += [torch.rand(()).item(), random.random(), numpy.random.rand()]
        assert job.optimizer.param_groups[0]["lr"] == number / 100
    assert len(set(draws)) == 9 and job.run.round == 2


def test_master_weights_follow_the_outer_step(comm, shared_path):
    class MasterSGD(SGD):
        @torch.no_grad()
        def step(self, closure=None):
            for param in self.param_groups[0]["params"]:
                master = self.state[param].setdefault("master", param.clone())
                param.copy_(master.add_(param.grad, alpha=-0.02))

    kinds = SGD, MasterSGD
    jobs = [Job(comm, shared_path / x.__name__, 36 * comm.size, DILOCO, kind=x) for x in kinds]
    for job in jobs:
        job.train()
    assert_close(*(flat(job.model) for job in jobs))


def test_accumulation_counts_all_batches_and_workers_start_once(alone, tmp_path):
    class Prefetcher:
        num_workers, prefetch_factor, starts = 2, 2, 0

        def __iter__(self):
            self.starts += 1
            queue = list(islice(source := iter(job.loader), 4))
            while queue:
                queue += islice(source, 1)
                yield queue.pop(0)

    job, loader, seen = Job(alone, tmp_path, 200), Prefetcher(), []
    for number, indices in enumerate(job.run.batches(job.sampler, loader)):
        seen += indices.tolist()
        if number % 2:
            step(job.model, job.optimizer, indices)
    assert seen == 2 * list(range(100)) and loader.starts == 1 and job.run.round == 9


def test_a_stopped_run_trains_nothing_until_the_request_is_removed(comm, half, shared_path):
    job = Job(half, shared_path, 48 * comm.size)
    for _ in job.steps(comm):
        (shared_path / STOPPED).touch()
    assert (job.run.round, job.run.finished) == (1, False)
    assert not Job(comm, shared_path, 48 * comm.size).train()
    (shared_path / STOPPED).unlink(missing_ok=True)
    assert len(Job(comm, shared_path, 48 * comm.size).train()) == 9


def test_a_full_disk_loses_no_finished_round(alone, tmp_path, monkeypatch):
    def no_space(*args):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(decisions, "POLL_SECONDS", 0.001)
    whole, job = (Job(alone, tmp_path / name, method=DILOCO) for name in "ab")
    list(islice(whole.steps(), 12))
    list(islice(steps := job.steps(), 9))
    with monkeypatch.context() as patch, pytest.raises(SaveFailed, match="no space left"):
        patch.setattr("mpitrain.checkpoint.storage.files.sync", no_space)
        list(steps)
    assert not list(tmp_path.rglob("*partial*"))
    later = Job(alone, tmp_path / "b", method=DILOCO)
    next(later.run.batches(later.sampler, later.loader))
    assert later.run.round == 4 and torch.equal(flat(later.model), flat(whole.model))


def test_a_job_of_another_run_is_refused_before_it_changes_anything(comm, shared_path):
    Job(comm, shared_path).train()
    names = sorted(shared_path.rglob("*"))
    for text, options in {
        "experiment was": {"experiment": 2},
        "samples was 60 and is 61": {"samples": 61},
        "every was 3 and is 4": {"method": mt.LocalSGD(every=4)},
        "synchronizer was": {"method": DILOCO},
        "compressor was": {"compressor": "int8"},
        "optimizer was 'AdamW'": {"kind": SGD},
        "optimizer.lr was": {"lr": 0.5},
        "model.2.bias was": {"model": network(0, nn.LayerNorm)},
        "sampler.shuffle was": {"shuffle": True},
    }.items():
        with pytest.raises(Mismatch, match=text):
            Job(comm, shared_path, **options).train()
    assert sorted(shared_path.rglob("*")) == names
    with warnings.catch_warnings():
        warnings.simplefilter("error", mt.errors.MPITrainWarning)
        Job(comm, shared_path, lr=0.5, batch=8).train()


def test_mistakes_are_named(alone, tmp_path, monkeypatch):
    monkeypatch.setattr(decisions, "POLL_SECONDS", 0.001)
    monkeypatch.setattr("mpitrain.shared_run.rounds.MAX_BATCHES_PER_STEP", 10)
    run, job = mt.SharedRun(tmp_path, 1), Job(alone, tmp_path / "run")
    for text, mistake in {
        "samples=1000.0": lambda: mt.SharedRun(tmp_path, 1e3),
        "fragments=2": lambda: mt.DiLoCo(fragments=2, between=run),
        "start=2": lambda: mt.LocalSGD(start=2, between=run),
        "has no optimizer": lambda: run.batches(job.sampler, job.loader),
        "needs collectives": lambda: Job(alone, tmp_path, compressor="power_sgd"),
        "lazy": lambda: Job(alone, tmp_path, model=nn.LazyLinear(3)),
        "steps only inside": job.optimizer.step,
        "leave out join": job.optimizer.join().__enter__,
        "give an mt.Sampler": lambda: next(job.run.batches(job.loader, job.sampler)),
        "batch_sampler=sampler": lambda: next(job.run.batches(job.sampler, DataLoader(DATA))),
        "no step in 10 batches": lambda: list(job.run.batches(job.sampler, job.loader)),
    }.items():
        with pytest.raises(UsageError, match=text):
            mistake()
    with pytest.raises(SaveFailed, match="belongs to a SharedRun"):
        mt.Checkpoints(tmp_path / "run", comm="self").save(100, model=network())
    with pytest.raises(UsageError, match="'late' is new"):
        for _ in job.steps():
            job.model.register_buffer("late", torch.ones(1))
    mt.Checkpoints(tmp_path, comm="self").save(1, model=network())
    with pytest.raises(Mismatch, match="checkpoints of another run"):
        Job(alone, tmp_path).train()


def test_a_stored_run_continues(alone, tmp_path, monkeypatch):
    """It has a state, the int8 mean of the round after it, and the delta of a job that left."""
    monkeypatch.setattr(weights, "CHUNK", CHUNK)
    shutil.copytree(Path(__file__).parents[1] / "pure/released/shared-run", tmp_path / "run")
    job = Job(alone, tmp_path / "run", method=DILOCO, kind=SGD, compressor="int8")
    assert torch.cat(job.train()).tolist() == list(range(28, 60))
    assert not any(verdict.left_out for verdict in verdicts(tmp_path / "run"))


@pytest.mark.parametrize("release", ["ee8f207", "af840808"])
def test_a_released_pickle_trains(alone, tmp_path, release):
    path = Path(__file__).parents[1] / f"pure/released/shared-run-{release}.pickle"
    method = pickle.loads(path.read_bytes())  # LocalSGD(5, between=SharedRun("/run", 40))
    job = Job(alone, tmp_path)
    job.run, method.between.directory = method.between, str(tmp_path)
    job.model = network()
    inner = SGD(job.model.parameters())
    job.optimizer = mt.DistributedOptimizer(inner, job.model, alone, synchronizer=method)
    assert torch.cat(job.train()).tolist() == list(range(40))


@pytest.mark.parametrize("follows_run", [False, True])
def test_a_scheduler_that_restarts_is_refused(comm, shared_path, follows_run):
    def train(directory, **options):
        job = Job(comm, shared_path / directory, 400 * comm.size, **options)
        with job.join():
            if follows_run:
                scheduler = LambdaLR(job.optimizer, lambda _: 1 - job.run.progress)
            else:
                scheduler = CosineAnnealingLR(job.optimizer, 100)
            for _ in islice(job.steps(), 3):
                scheduler.step()

    train("a")
    train("b", start_from=shared_path / "a")
    refused = pytest.raises(UsageError, match="schedule has started again.*inexact_resume")
    with nullcontext() if follows_run else refused:
        train("a")


def test_all_ranks_end_a_round_that_another_job_has_marked(comm, shared_path, monkeypatch):
    monkeypatch.setattr(decisions, "POLL_SECONDS", 0)
    job = Job(comm, shared_path, 16 * comm.size)
    for number, _ in enumerate(job.steps()):
        if number == comm.rank == 0:
            (shared_path / "work/0.due.all").touch()
    assert [x.counted[job.run.job]["steps"] for x in verdicts(shared_path)] == [2, 2]


def test_a_diverged_job_beside_a_dead_one_leaves_a_sound_checkpoint(alone, tmp_path):
    job = Job(alone, tmp_path)
    list(islice(steps := job.steps(None, lambda: math.nan if job.run.round == 2 else 1), 7))
    (tmp_path / "work/member.dead").touch()
    steps.close()
    optimizer = AdamW((model := network()).parameters())
    assert mt.Checkpoints(tmp_path, comm="self").load(model, optimizer) == 2
    step(model, optimizer, slice(4))
    assert flat(model).isfinite().all()


@pytest.mark.parametrize("done", [6, 7])
def test_a_loop_that_is_left_has_saved_and_keeps_the_ranks_equal(comm, shared_path, done):
    job = Job(comm, shared_path, 1000, DILOCO)
    list(islice(steps := job.steps(), done))
    before = flat(job.model)
    steps.close()
    assert torch.equal(flat(job.model), before)
    comm.barrier()
    saved = network(1)
    assert mt.Checkpoints(shared_path, comm="self").load(saved) == math.ceil(done / 3)
    job.optimizer.synchronize()
    assert torch.equal(flat(job.model), flat(saved))


def test_an_outer_step_that_gives_nan_costs_no_checkpoint(alone, tmp_path, monkeypatch):
    job = Job(alone, tmp_path, 1000, DILOCO, keep_every=1)
    with pytest.raises(Diverged), job.join():
        for _ in job.steps():
            if job.run.round == 2:
                monkeypatch.setattr(weights.Weights, "_outer_step", lambda *_: math.nan)
    assert Store(tmp_path).states() and max(Store(tmp_path).states()) == 2


def test_a_measured_program_takes_no_part_in_the_run(alone, tmp_path, monkeypatch):
    monkeypatch.setenv("MPITRAIN_MEASURING", "1")
    assert len(Job(alone, tmp_path / "run", 24).train()) == 6
    assert not (tmp_path / "run").exists()


def test_the_last_step_saves_the_model(alone, tmp_path):
    job = Job(alone, tmp_path, 12, DILOCO)
    next(steps := job.steps())
    with torch.inference_mode():
        job.optimizer.synchronize()
    list(islice(steps, 2))
    assert (tmp_path / "finished").exists() and Store(tmp_path).look().states == [1, 2]


def test_a_job_does_not_write_into_a_new_run_at_the_same_path(alone, tmp_path):
    next(steps := Job(alone, tmp_path).steps())
    shutil.rmtree(tmp_path)
    Job(alone, tmp_path).train()
    with pytest.raises(Mismatch, match="removed or replaced"):
        list(steps)


def plain_training(batches, size, rate=lambda _: 0.02, decay=lambda _: 0.01):
    """Return the weights after each step of one process."""
    optimizer, history = AdamW((model := network()).parameters()), []
    for number in range(batches):
        first = number % (len(DATA) // size) * size
        optimizer.param_groups[0].update(lr=rate(number), weight_decay=decay(number))
        step(model, optimizer, slice(first, first + size))
        history.append(flat(model))
    return torch.stack(history)


def test_later_jobs_continue_the_state_and_the_schedule(comm, shared_path):
    expected, done = plain_training(8, 4 * comm.size, lambda number: 0.02 * (1 - number / 8)), 0
    for seed, length in enumerate([3, 2, 3, 0]):  # they end with a round, in one, and with the run
        job = Job(comm, shared_path, 32 * comm.size, model=network(seed))
        mean, notes = AveragedModel(job.model), {"rates": defaultdict(list), "n": numpy.zeros(1)}
        with contextlib.suppress(SystemExit), job.join(mean=mean, notes=notes):
            assert job.run.progress == done / 8 and notes["n"] == len(notes["rates"]) == done
            if done:
                assert_close(flat(job.model), expected[done - 1], **CLOSE)
                assert_close(flat(mean), expected[:done].mean(0), **CLOSE)
            scheduler = LambdaLR(job.optimizer, lambda _, run=job.run: 1 - run.progress)
            for _ in islice(job.steps(), length):
                scheduler.step()
                mean.update_parameters(job.model)
                notes["rates"][done].append(scheduler.get_last_lr())
                notes["n"] += 1
                done += 1
            if seed == 1:
                sys.exit(0)
    assert job.run.finished and done == 8
    with pytest.raises(Mismatch, match=r"state \['notes'\], which .* lose"), job.join(mean=mean):
        pass


def test_an_exception_hands_in_nothing_and_the_job_may_try_again(comm, shared_path):
    job, notes = Job(comm, shared_path, 1000), {"steps": 0}
    with pytest.raises(FloatingPointError), job.join(notes=notes):
        for _ in islice(job.steps(), 5):
            notes["steps"] += 1
        raise FloatingPointError
    job.optimizer.synchronize()
    assert comm.rank or not Store(shared_path).look().members
    with job.join(notes=notes):
        assert (job.run.round, job.run.progress) == (1, 12 * comm.size / 1000)
        assert notes["steps"] == job.optimizer.state[job.model[0].bias]["step"] == 3
        assert_close(flat(job.model), plain_training(3, 4 * comm.size)[-1], **CLOSE)


def test_a_diverged_job_does_not_save_its_state(alone, tmp_path):
    job = Job(alone, tmp_path)
    with job.join(mean=(mean := AveragedModel(job.model))):
        for _ in islice(job.steps(None, lambda: math.nan if job.run.round == 2 else 1), 7):
            mean.update_parameters(job.model)
        (tmp_path / "work/member.dead").touch()
    assert mt.Checkpoints(tmp_path, comm="self").load(state={"mean": mean}) == 2
    assert flat(mean).isfinite().all()


@pytest.mark.parametrize("blocks", ["none", "one", "one per epoch"])
def test_an_epoch_loop_continues(comm, shared_path, blocks):
    job = Job(comm, shared_path, 48 * comm.size)
    with job.join() if blocks == "one" else contextlib.nullcontext():
        for _ in range(3):
            assert job.run.active == (blocks == "one")
            with job.join() if blocks == "one per epoch" else contextlib.nullcontext():
                list(islice(job.steps(), 4))
        assert not job.run.active and job.run.round == (4 if blocks == "one" else 6)
    assert_close(flat(job.model), plain_training(12, 4 * comm.size)[-1], **CLOSE)


@pytest.mark.parametrize("block", [False, True])
def test_a_request_to_stop_ends_the_next_loop_and_all_later_blocks(comm, shared_path, block):
    job, lengths = Job(comm, shared_path, 1000), []
    for epoch in range(3):
        with job.join() if block else contextlib.nullcontext():
            lengths.append(len(list(islice(steps := job.steps(), 2))))
            if epoch == 0 and comm.rank == comm.size - 1:
                signal.raise_signal(signal.SIGUSR1)
            steps.close()
    assert lengths == [2, 0, 0 if block else 2]


def test_the_workers_of_an_epoch_end_with_it(alone, tmp_path, request):
    request.addfinalizer(gc.enable)
    gc.disable()
    job, before = Job(alone, tmp_path), set(multiprocessing.active_children())
    job.loader = DataLoader(range(len(DATA)), batch_sampler=job.sampler, num_workers=1)
    with job.join():
        for _ in range(2):
            next(job.steps())
            assert len(set(multiprocessing.active_children()) - before) == 1
    assert set(multiprocessing.active_children()) <= before


def test_one_iterator_serves_several_blocks(alone, tmp_path):
    steps, seen = (job := Job(alone, tmp_path)).steps(), []
    for _ in range(2):
        with job.join():
            seen += islice(steps, 2)
    assert torch.cat(seen).tolist() == list(range(16))


def test_a_request_to_stop_while_joining_ends_all_loops(comm, shared_path, monkeypatch):
    def make_directory(store, name, original=Store.make_directory):
        if name == "work":
            signal.raise_signal(signal.SIGUSR1)
        original(store, name)

    monkeypatch.setattr(Store, "make_directory", make_directory)
    with (job := Job(comm, shared_path)).join():
        assert job.train() == job.train() == [] and not (job.run.active or job.run.finished)


def test_one_job_finishes_the_run_for_all(comm, half, shared_path):
    with (job := Job(half, shared_path, 10**6)).join():
        for number, _ in enumerate(job.steps(comm), 1):
            assert number <= 6
            if number == 4 and comm.rank == 0:
                with job.optimizer.averaged_model():
                    job.run.finish()
                assert not job.run.active
    assert job.run.finished and (shared_path / "finished").exists()
    assert verdicts(shared_path)[-1].counted[job.run.job]["steps"] == (3 if comm.rank else 1)
    assert not (later := Job(comm, shared_path, 10**6)).train()
    assert later.run.finished and torch.equal(flat(later.model), flat(job.model))


def test_a_load_that_is_behind_says_so(alone, tmp_path, caplog):
    def warnings_of(function):
        caplog.clear()
        function()
        return caplog.text

    job = Job(alone, tmp_path / "a")
    list(islice(job.steps(), 6))
    (tmp_path / "a/step-00000002.h5").unlink()  # as if the job had been killed before its save
    load = mt.Checkpoints(tmp_path / "a", comm="self").load
    export = partial(inspect.export, [f"{tmp_path}/a", f"--torch={tmp_path}/model.pt"])
    assert "after 1 of the shared run's 2 rounds" in warnings_of(export)
    assert not warnings_of(partial(load, job.model))
    assert not warnings_of(lambda: next(job.steps()))
    job.run.finish()
    assert job.run.finished and not warnings_of(lambda: (load(job.model), job.train()))


def test_a_load_that_joining_would_undo_is_refused(comm, shared_path, monkeypatch):
    old = Job(comm, shared_path / "a", 10**6, keep_every=1)
    list(islice(old.steps(), 6))
    comm.barrier()
    for name, effect in ("a", "replaces those weights"), ("b", "reads the data from its start"):
        job = Job(comm, shared_path / name, 10**6, keep_every=1)
        load = partial(mt.Checkpoints(shared_path / "a", comm=comm).load, job.model, step=1)
        load()
        with pytest.raises(UsageError, match=f"{effect}.*dropped_state"), job.join():
            pass
    monkeypatch.setattr(refusals, "_allowed", {"dropped_state"})
    load()
    with job.join():
        next(job.steps())


@pytest.mark.parametrize(("name", "done"), [("", 12), ("step-00000002.h5", 6)])
def test_a_new_run_extends_or_rolls_back_another(comm, shared_path, name, done):
    def files():
        return {path: path.stat().st_mtime_ns for path in (shared_path / "old").rglob("*")}

    size, old = 4 * comm.size, Job(comm, shared_path / "old", 48 * comm.size, keep_every=1)
    with old.join(notes=(notes := {"steps": 0})):
        LambdaLR(old.optimizer, lambda _: 1)
        for _ in old.steps():
            notes["steps"] += 1
    before, options = files(), {"lr": 0.005, "kind": partial(AdamW, weight_decay=0.5)}
    for number, start in enumerate([shared_path / "old" / name, None]):
        job = Job(
            comm, shared_path / "new", 14 * size, model=network(1), start_from=start, **options
        )
        with job.join(notes=(notes := {})):
            assert job.run.progress == (done + number) / 14 and notes == {"steps": done}
            LambdaLR(job.optimizer, lambda _: 1)
            next(job.steps())
    expected = plain_training(
        done + 2, size, lambda n: 0.02 if n < done else 0.005, lambda n: 0.01 if n < done else 0.5
    )
    assert_close(flat(job.model), expected[-1], **CLOSE)
    assert files() == before


def test_a_new_run_starts_from_a_stored_one(alone, tmp_path, caplog):
    caplog.set_level("INFO", "mpitrain")
    old = Path(__file__).parents[1] / "pure/released/shared-run"
    job = Job(alone, tmp_path / "a", 20, DILOCO, kind=SGD, start_from=old)
    with job.join(new={"n": 1}):
        assert torch.cat(job.train()).tolist() == list(range(12, 20))
    assert "state['new'] is not loaded" in caplog.text
    assert "lost      0 samples" in read(tmp_path / "a")[0][-1]
    Job(alone, tmp_path / "b", 20, kind=SGD, start_from=old, shuffle=True).train()
    assert verdicts(tmp_path / "b")[0].ranges == [(0, 8)] and "from its start" in caplog.text
    copy = shutil.copy(old / "step-00000001.h5", tmp_path)  # without the old run's settings
    job = Job(alone, tmp_path / "c", 20, kind=partial(SGD, weight_decay=0.5), start_from=copy)
    assert job.train() and job.optimizer.param_groups[0]["weight_decay"] == 0.5


def test_mistakes_in_joining_are_named(alone, tmp_path):
    job, new = Job(alone, tmp_path / "old", 12), partial(Job, alone, tmp_path / "new")
    with pytest.raises(UsageError, match=r"finish\(\) inside"):
        job.run.finish()
    with pytest.raises(UsageError, match=r"finish\(\) inside"):
        for _ in job.steps():
            job.run.finish()
    job.join()
    with pytest.raises(UsageError, match="was called without `with`"):
        job.train()
    with job.join():
        with pytest.raises(UsageError, match="use its sampler"):
            next(job.run.batches(new().sampler, job.loader))
        job.train()
    plain = mt.Checkpoints(tmp_path / "plain", comm="self").save(1, model=network())
    for text, mistake in {
        "keep_every=0": lambda: new(keep_every=0),
        "start_from=8": lambda: new(start_from=8),
        "cannot be loaded in place": job.join(best=1.0).__enter__,
        "rank 0 saves alone": job.join(optimizer=job.optimizer).__enter__,
        "counts only one job's": job.join(rate=LambdaLR(job.optimizer, lambda _: 1)).__enter__,
        "has no checkpoint": new(start_from=tmp_path / "typo").train,
        "not of a SharedRun": new(start_from=plain).train,
        "samples=12 includes the 12": new(12, start_from=tmp_path / "old").train,
        "leave out start_from": Job(alone, tmp_path / "old", 12, start_from=tmp_path / "old").train,
    }.items():
        with pytest.raises((UsageError, Mismatch), match=text):
            mistake()
    assert not (tmp_path / "new").exists()


@pytest.mark.parametrize("written_after", [4, 7], ids=["within a round", "at the end"])
def test_diloco_refuses_a_write_before_it_reaches_the_run(comm, shared_path, written_after):
    job = Job(comm, shared_path, samples=10_000, method=DILOCO)
    with pytest.raises(UsageError, match="written to trained weights.*allow.'repeated_write'"):
        with job.run.join(job.sampler):
            for number, _ in enumerate(islice(job.steps(), 7), 1):
                job.model[0].weight.data += 100 * (number == written_after)
    later = Job(comm, shared_path, samples=10_000, method=DILOCO)
    with later.run.join(later.sampler):
        assert later.run.round > 0 and later.model[0].weight.max() < 10


def test_diloco_leaves_weights_without_a_rate_still(comm, shared_path):
    job = Job(comm, shared_path, samples=10_000, method=DILOCO)
    with job.run.join(job.sampler):
        for number, _ in enumerate(islice(job.steps(), 9), 1):
            if number == 3:
                job.optimizer.param_groups[0]["lr"] = 0.0
                frozen = job.model[0].weight.detach().clone()
    assert job.model[0].weight.equal(frozen)
