"""Checkpoints across real ranks: what only separate processes can show."""

import contextlib
import gc
import json
import os
import random
import threading
import time

import h5py
import numpy
import pytest
import torch

import mpitrain as mt
from mpitrain.checkpoint.storage import files
from mpitrain.collectives import TABLE
from mpitrain.errors import Damaged, Disagreement, SaveFailed, UsageError

pytestmark = [pytest.mark.mpi, pytest.mark.many_ranks]


class Run:
    """A model with dropout trained by DistributedOptimizer: every rank's generator matters."""

    def __init__(self, comm, seed, schedule="wait_free"):
        torch.manual_seed(seed + comm.rank)
        self.model = torch.nn.Sequential(
            torch.nn.Linear(12, 16), torch.nn.Dropout(0.5), torch.nn.Linear(16, 1)
        ).double()
        self.optimizer = mt.DistributedOptimizer(
            torch.optim.AdamW(self.model.parameters(), lr=0.01),
            self.model,
            comm=comm,
            schedule=schedule,
            bucket_bytes=512,
        )
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 3)
        self.data = mt.Sampler(997, 4, seed=3, comm=comm)
        self.loader = torch.utils.data.DataLoader(torch.arange(997), batch_sampler=self.data)
        self.seen = []

    def parts(self):
        return {
            "model": self.model,
            "optimizer": self.optimizer,
            "scheduler": self.scheduler,
            "data": self.data,
        }

    def train(self, steps):
        while steps:
            for batch in self.loader:
                self.seen.append(batch.tolist())
                x = torch.sin(batch[:, None] * torch.arange(1.0, 13.0).double())
                self.optimizer.zero_grad()
                self.model(x).pow(2).mean().backward()
                self.optimizer.step()
                self.scheduler.step()
                steps -= 1
                if not steps:
                    break
        return self

    def digest(self):
        self.optimizer.synchronize()
        tensors = [*self.model.state_dict().values()]
        for _, slots in sorted(self.optimizer.full_state_dict()["state"].items()):
            tensors += [slots[key] for key in sorted(slots)]
        return [tensor.numpy().tobytes() for tensor in tensors] + [
            self.scheduler.get_last_lr(),
            self.data.state_dict(),
            torch.get_rng_state().tolist(),
        ]


SCHEDULES = ["at_end", "wait_free", "priority", "dear"]


@pytest.mark.few(3)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_resumed_run_ends_with_the_bits_of_an_unbroken_one(comm, shared_path, schedule):
    straight = Run(comm, 1, schedule).train(20)
    stopped = Run(comm, 1, schedule).train(12)
    mt.Checkpoints(shared_path, comm=comm).save(12, **stopped.parts())
    resumed = Run(comm, 50, schedule).train(3)  # what it has deferred must not come afterwards
    resumed.seen.clear()
    assert mt.Checkpoints(shared_path, comm=comm).load(**resumed.parts()) == 12
    resumed.train(8)
    assert stopped.seen + resumed.seen == straight.seen
    assert resumed.digest() == straight.digest()


@pytest.mark.few(5)
@pytest.mark.parametrize("before", SCHEDULES)
@pytest.mark.parametrize("after", SCHEDULES)
def test_every_schedule_continues_what_another_saved(comm, shared_path, before, after):
    stopped = Run(comm, 1, before).train(3)
    checkpoints = mt.Checkpoints(shared_path, comm=comm)
    checkpoints.save(3, **stopped.parts())
    resumed = Run(comm, 50, after)
    assert checkpoints.load(**resumed.parts()) == 3
    assert resumed.digest() == stopped.digest()


@pytest.mark.mpi(min_size=2)
def test_a_save_between_two_steps_sends_no_gradient(comm, shared_path):
    checkpoints = mt.Checkpoints(shared_path, comm=comm)
    for step, schedule in enumerate(SCHEDULES, 1):
        run = Run(comm, 1, schedule).train(2)
        lane = run.optimizer.gradients.lane.lane
        sent = lane.place
        checkpoints.save(step, **run.parts())
        run.optimizer.zero_grad()
        checkpoints.save(step + 10, **run.parts())
        assert lane.place == sent, schedule
    checkpoints.close()  # the last one is written beside the program


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("schedule", [*SCHEDULES, "auto"])
def test_the_file_says_how_gradients_travelled(comm, shared_path, schedule):
    run = Run(comm, 1, schedule).train(2)
    path = mt.Checkpoints(shared_path, comm=comm).save(2, **run.parts())
    with h5py.File(path) as file:
        plan = json.loads(file["documents/communication"][()])["plan"]
    assert plan["schedule"] == run.optimizer.layout["schedule"]
    assert len(plan["buckets"]) == run.optimizer.layout["buckets"] > 1
    names = [name for bucket in plan["buckets"] for name in bucket["parameters"]]
    assert sorted(names) == sorted(name for name, _ in run.model.named_parameters())
    collectives = ["reduce_scatter", "all_gather"] if schedule == "dear" else ["all_reduce"]
    for bucket in plan["buckets"]:
        assert list(bucket["algorithms"]) == collectives
        assert all(
            name in {"node", "library", *TABLE[collective]}
            for collective, name in bucket["algorithms"].items()
        )
        assert bucket["nbytes"] >= 8 * sum(
            run.model.get_parameter(name).numel() for name in bucket["parameters"]
        )


@pytest.mark.long
@pytest.mark.parametrize("mode", ["shared", "sharded"])
def test_a_run_continues_from_a_save_that_did_not_wait(comm, shared_path, mode):
    straight = Run(comm, seed=1).train(9)
    stopped = Run(comm, seed=1).train(5)
    with mt.Checkpoints(shared_path, mode=mode, comm=comm) as checkpoints:
        checkpoints.save(5, **stopped.parts(), blocking=False)
        stopped.train(3)  # what happens meanwhile is not in the checkpoint
    resumed = Run(comm, seed=50)
    assert mt.Checkpoints(shared_path, comm=comm).load(**resumed.parts()) == 5
    assert resumed.train(4).digest() == straight.digest()


def test_every_rank_gets_its_own_generators_back(comm, shared_path):
    for seeded in (torch.manual_seed, numpy.random.seed, random.seed):
        seeded(100 + comm.rank)
    checkpoints = mt.Checkpoints(shared_path, comm=comm)
    checkpoints.save(1, extra={}, data=mt.Sampler(100, 1, comm=comm))
    drawn = [float(torch.rand(())), numpy.random.rand(), random.random()]
    for seeded in (torch.manual_seed, numpy.random.seed, random.seed):
        seeded(0)
    checkpoints.load(data=mt.Sampler(100, 1, comm=comm))
    assert [float(torch.rand(())), numpy.random.rand(), random.random()] == drawn
    assert len({tuple(each) for each in comm.all_gather_object(drawn)}) == comm.size


def test_every_rank_writes_its_share(comm, shared_path, monkeypatch):
    written = []
    real = files.write_at
    monkeypatch.setattr(
        files,
        "write_at",
        lambda descriptor, data, offset: (
            written.append(len(data)),
            real(descriptor, data, offset),
        ),
    )
    torch.manual_seed(1)
    model = torch.nn.Linear(2048, 2048, bias=False)  # 16 MiB, 16 blocks
    path = mt.Checkpoints(shared_path, comm=comm).save(1, model=model)
    shares = comm.all_gather_object(sum(size for size in written if size >= 1 << 20))
    assert sum(shares) == 16 << 20
    assert max(shares) - min(shares) <= 1 << 20
    if comm.rank == 0:
        with h5py.File(path, "r") as file:
            assert file["model/weight"][()].tobytes() == model.weight.detach().numpy().tobytes()


def test_buffers_are_those_of_rank_0(comm, shared_path):
    model = torch.nn.BatchNorm1d(5)
    model.running_mean.fill_(comm.rank + 1.0)
    checkpoints = mt.Checkpoints(shared_path, comm=comm)
    checkpoints.save(1, model=model)
    checkpoints.load(model=model)
    assert model.running_mean.tolist() == [1.0] * 5


@pytest.mark.parametrize("operation", ["write_at", "sync"])
def test_one_ranks_failure_is_every_ranks(comm, shared_path, monkeypatch, operation):
    checkpoints = mt.Checkpoints(shared_path, comm=comm)
    model = torch.nn.Linear(1024, 1024)
    checkpoints.save(1, model=model)
    last = comm.size - 1
    if comm.rank == last:

        def fails(*arguments):
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(files, operation, fails)
    with pytest.raises(SaveFailed) as error:
        checkpoints.save(2, model=model)
    monkeypatch.undo()
    where = f"rank {last} of {comm.size}: " if comm.size > 1 else ""
    assert str(error.value).startswith(f"{where}no space left on device; the save has failed")
    comm.barrier()
    assert sorted(os.listdir(shared_path)) == ["history.jsonl", "latest", "step-00000001.h5"]
    assert checkpoints.save(2, model=model).endswith("step-00000002.h5")
    assert checkpoints.load(model=model) == 2


@pytest.mark.mpi(min_size=2)
def test_a_rank_at_another_position_is_named(comm, shared_path):
    data = mt.Sampler(100, 2, comm=comm)
    if comm.rank == 1:
        next(iter(data))
    with pytest.raises(Disagreement, match="on rank 1"):
        mt.Checkpoints(shared_path, comm=comm).save(1, data=data)


@pytest.mark.long
def test_a_damaged_block_is_found_whichever_rank_reads_it(comm, shared_path):
    checkpoints = mt.Checkpoints(shared_path, comm=comm)
    model = torch.nn.Linear(1024, 1024, bias=False)  # 4 MiB, 4 blocks
    path = checkpoints.save(1, model=model)
    if comm.rank == 0:
        with h5py.File(path, "r") as file:
            start = file["model/weight"].id.get_offset()
        damage = start + 5, start + 5 + (3 << 20)  # the first and the last
    else:
        damage = range(2)
    for at in damage:
        if comm.rank == 0:
            flip(path, at)
        comm.barrier()
        with pytest.raises(Damaged, match="/model/weight"):
            checkpoints.load(model=model)
        comm.barrier()
        if comm.rank == 0:
            flip(path, at)
    comm.barrier()
    assert checkpoints.load(model=model) == 1


def test_an_unusable_directory_fails_at_construction_on_all_ranks(comm, shared_path):
    name = os.path.join(shared_path, "file")
    if comm.rank == 0:
        with open(name, "w"):
            pass
    comm.barrier()
    with pytest.raises(UsageError, match="cannot be written") as error:
        mt.Checkpoints(os.path.join(name, "sub"), comm=comm)
    assert len(set(comm.all_gather_object(str(error.value)))) == 1


def test_a_save_leaves_no_thread_and_no_open_file(comm, shared_path):
    checkpoints = mt.Checkpoints(shared_path, comm=comm)
    checkpoints.save(1, model=torch.nn.Linear(3, 3))
    gc.collect()  # what earlier tests left closes its files now, or it does in between
    before, most = held(), time.monotonic() + 60
    checkpoints.save(2, model=torch.nn.Linear(3, 3))
    checkpoints.load(model=torch.nn.Linear(3, 3))
    while not held() <= before:  # the watch opens files briefly
        assert time.monotonic() < most, (held(), before)
        time.sleep(0.01)


def held():
    """Return which threads and open files there are."""
    files = set()
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # that of this list
            files.add((name, os.readlink(f"/proc/self/fd/{name}")))
    return {*threading.enumerate(), *files}


def flip(path, at):
    with open(path, "r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 1]))


@pytest.mark.skipif(not h5py.get_config().mpi, reason="this h5py was built without MPI")
def test_the_collective_path_leaves_the_bytes_of_the_shared_one(comm, shared_path, monkeypatch):
    monkeypatch.setattr("mpitrain.checkpoint.contents.state.provenance", lambda size: {})
    run = Run(comm, 1).train(3)
    large = torch.arange(3 << 20).reshape(3, 1 << 10, -1)
    paths = [
        mt.Checkpoints(os.path.join(shared_path, mode), mode=mode, comm=comm).save(
            3, **run.parts(), extra={"large": large}
        )
        for mode in ("shared", "collective")
    ]
    if comm.rank == 0:
        with open(paths[0], "rb") as one, open(paths[1], "rb") as other:
            assert one.read() == other.read()
    resumed, extra = Run(comm, 50), {}
    checkpoints = mt.Checkpoints(os.path.join(shared_path, "collective"), comm=comm)
    assert checkpoints.load(**resumed.parts(), extra=extra) == 3
    assert torch.equal(extra["large"], large)
    assert resumed.digest() == run.digest()
