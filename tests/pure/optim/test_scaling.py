"""The Python work of a rank is linear in the tensors, and in a step independent of the ranks."""

import gc
from types import SimpleNamespace

import pytest
import torch
from gates import GateRunner, opened
from line_counts import count_lines, superlinear

import mpitrain as mt
from mpitrain.backend.process_group import RankSetGroup
from mpitrain.comm import threaded
from mpitrain.comm.lanes import GroupLane
from mpitrain.executors.engine.caller import Caller
from mpitrain.executors.engine.control import Control
from mpitrain.executors.engine.engine import Engine
from mpitrain.executors.engine.lane import Lane
from mpitrain.optim.deferred import shards


class Layers(torch.nn.Module):
    def __init__(self, count):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.ones(4, 4) for _ in range(count))
        for index in range(count):
            self.register_buffer(f"buffer{index}", torch.zeros(1))

    def forward(self):
        return torch.stack(list(self.weights)).square().sum()


def lines_of_a_run(count, groups, options):
    def train(comm):
        model = Layers(count)
        params = [{"params": [p]} for p in model.parameters()] if groups else None
        inner = torch.optim.SGD(params or model.named_parameters(), lr=0.01, momentum=0.9)
        with mt.DistributedOptimizer(inner, model, comm, **options) as optimizer:
            for _ in range(2):
                optimizer.zero_grad()
                model().backward()
                optimizer.step()
                optimizer.load_state_dict(optimizer.full_state_dict())

    def program(comm):
        if comm.rank > 0:
            return train(comm)
        with count_lines() as counts:
            train(comm)
        return counts

    return threaded.run(2, program, turns=True)[0]


@pytest.mark.long
@pytest.mark.parametrize(
    ("groups", "options"),
    [
        (False, {"schedule": "dear", "bucket_bytes": 256}),
        pytest.param(False, {"schedule": "priority", "bucket_bytes": 256}, marks=pytest.mark.long),
        pytest.param(True, {"schedule": "priority"}, marks=pytest.mark.long),
        pytest.param(True, {"schedule": "dear"}, marks=pytest.mark.rare),
        pytest.param(False, {"bucket_bytes": 256}, marks=pytest.mark.rare),
    ],
)
def test_ten_times_the_tensors_run_no_line_twenty_times_as_often(groups, options, monkeypatch):
    if not groups:  # many parcels of state; otherwise one large parcel
        monkeypatch.setattr(shards, "TOGETHER", 256)
    small, large = (lines_of_a_run(count, groups, options) for count in (12, 120))
    assert large.total() > 2 * small.total()
    assert superlinear(small, large, 10) == {}


class InstantRunner(GateRunner):
    """Ends every plan at once, without moving data."""

    def start(self, plan, address, comm, tag):
        run = super().start(opened(), address, comm, tag)
        run.plan = plan
        return run


class FirstRank(threaded.Comm):
    """Rank 0 of `size` equal ranks, with the real engine and ring plans."""

    def __init__(self, size):
        super().__init__(threaded.Rendezvous(size, False, 1), 0, range(size))
        self.engine = Engine(InstantRunner(), 10, background=False)
        self.caller = Caller(self.engine, 0, size, self.nodes, lambda *_: "ring")
        self.control = Control(self.lane("control"), [])

    def lane(self, name):
        self.engine.lanes.append(Lane(self.engine, name, name))
        return GroupLane(self, self.engine.lanes[-1], name)

    def broadcast(self, x, root=0):
        return x

    def all_gather_object(self, o):
        return [o] * self.size

    def all_gather_v(self, x):
        return x.repeat(self.size)


def training_step(comm, schedule):
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
    model = mt.SyncBatchNorm.convert(model, comm)
    inner = torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer = mt.DistributedOptimizer(inner, model, comm, schedule, bucket_bytes=1 << 20)
    sampler = mt.Sampler(1 << 20, 2, comm=comm)
    batches = iter(sampler)

    def step():
        optimizer.zero_grad()
        model(torch.eye(len(next(batches)), 4)).sum().backward()
        optimizer.clip_grad_norm_(1.0)
        optimizer.step()

    return step


def backend_step(comm, _):
    members = SimpleNamespace(comm=comm, messages=None, internal=None, callback_channel=None)
    members.channel = comm.lane("group").lane
    members.barriers = SimpleNamespace(start_group=lambda: None)
    group = RankSetGroup(members, "mpitrain")
    return lambda: group.allreduce([torch.ones(8)]).wait()


@pytest.mark.long
@pytest.mark.parametrize(
    ("make", "schedule"),
    [(training_step, "wait_free"), (training_step, "dear"), (backend_step, None)],
)
def test_a_step_runs_no_more_lines_on_4096_ranks_than_on_4(make, schedule):
    totals = []
    for size in (4, 4096):
        step = make(FirstRank(size), schedule)
        for _ in range(4):  # plans are made, and dear's trial runs in steps 1, 2, 4, 8
            step()
        gc.collect()  # the finalizers of an earlier optimizer are not part of a step
        with count_lines() as counts:
            step()
        totals.append(counts.total())
    assert 0 < totals[1] <= totals[0]
