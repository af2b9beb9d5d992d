"""A DDP program is traced, reported and advised on. One gloo rank, on a clock of the test."""

import contextlib
import copy
import gc
import json
import pickle
import time
import types
import weakref

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import mpitrain as mt
from mpitrain import trace
from mpitrain.backend import registration, tracing
from mpitrain.cli import main
from mpitrain.cli.advise import trace_profile
from mpitrain.cli.reports import read, steps
from mpitrain.comm import threaded
from mpitrain.utils.torch_compat import queue_callback

FORWARD, BACKWARD, WAIT, UPDATE, IDLE = 0.010, 0.020, 0.007, 0.003, 0.005  # layers: each of two
WIDTH = 512
NBYTES = 2 * 4 * WIDTH**2
clock = types.SimpleNamespace(now=1.0)


def spend(seconds):
    clock.now += seconds


class Cost(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        spend(FORWARD)
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        spend(BACKWARD)
        return gradient


class Layer(torch.nn.Linear):
    def forward(self, x):
        return Cost.apply(super().forward(x))


class Update(torch.optim.Optimizer):
    """Takes UPDATE seconds, itself or in the optimizer that it wraps."""

    def __init__(self, params, inner=None):
        super().__init__(params, {})
        self.inner = inner

    def step(self, closure=None):
        if closure:
            closure()
        return self.inner.step() if self.inner else spend(UPDATE)


def slow_hook(_, bucket):
    if bucket.is_last():
        queue_callback(lambda: spend(WAIT))  # where DDP waits for its buckets
    future = torch.futures.Future()
    future.set_result(bucket.buffer())
    return future


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv("MPITRAIN_TRACE", str(tmp_path / "trace"))
    monkeypatch.setattr(trace, "now", lambda: clock.now)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    handles = [registration._trace_ddp_models()]
    yield tmp_path
    for handle in handles + tracing._steps().handles:
        handle.remove()
    tracing._steps.cache_clear()
    registration._trace_ddp_models.cache_clear()
    trace.stop()
    dist.destroy_process_group()


def make_model():
    model = DistributedDataParallel(
        torch.nn.Sequential(*[Layer(WIDTH, WIDTH, False) for _ in "ab"])
    )
    model.register_comm_hook(None, slow_hook)
    return model


def train(model, optimizers, batches=1, no_sync=True, closure=False):
    def passes():
        for batch in range(1, batches + 1):
            with model.no_sync() if no_sync and batch < batches else contextlib.nullcontext():
                model(torch.ones(1, WIDTH)).sum().backward()

    for _ in range(5):
        spend(IDLE)
        if not closure:
            passes()
        for optimizer in optimizers:
            optimizer.step(passes if closure else None)
    trace.stop()


@pytest.mark.parametrize(
    "batches, count, wrapped, closure",
    [(1, 1, False, False), (3, 1, False, False), (1, 2, True, False), (1, 1, False, True)],
)
def test_each_step_is_counted_once_with_its_parts(run, batches, count, wrapped, closure):
    model = make_model()
    inner = Update(model.parameters()) if wrapped else None
    train(model, [Update(model.parameters(), inner) for _ in range(count)], batches, True, closure)
    found = steps.splits(read.ranks(run / "trace")[0])
    compute = 2 * batches * (FORWARD + BACKWARD) + count * UPDATE
    assert [split.step for split in found] == [1, 2, 3, 4, 5]
    for split in found[1:]:
        assert (split.compute, split.exposed, split.other) == pytest.approx(
            (compute, WAIT, IDLE), abs=1e-6
        )
    profile = trace_profile.from_trace(str(run))
    assert profile.nbytes == NBYTES
    assert profile.backward == pytest.approx(2 * BACKWARD, abs=1e-5)  # the last micro-batch
    assert profile.forward + profile.backward == pytest.approx(compute + IDLE, abs=1e-5)
    early = [n for at, n in zip(*profile.gradients()[:2], strict=True) if at < BACKWARD + 1e-5]
    assert sum(early) == NBYTES // 2


def test_a_distributed_optimizer_counts_the_steps_itself(run):
    model = make_model()
    threaded.run(
        1,
        lambda comm: train(
            model, [mt.DistributedOptimizer(Update(model.parameters()), model, comm)]
        ),
    )
    rank = read.ranks(run / "trace")[0]
    assert [split.step for split in steps.splits(rank)] == [1, 2, 3, 4, 5]
    assert not steps.ddp_gradients(rank)


def test_the_commands_say_what_was_measured_and_name_the_ddp_call(run, capsys):
    model = make_model()
    train(model, [Update(model.parameters())], batches=2, no_sync=False)
    assert main(["report", str(run)]) == 0
    said = capsys.readouterr().out
    row = next(line for line in said.splitlines() if line.startswith("rank 0"))
    assert row.split()[2:] == ["4", "142.00", "123.00", "14.00", "5.00"]
    assert "reduced 2 times per step" in said and 'trace.span("data")' in said
    advise = ["advise", "--profile", str(run), "--ranks", "2", "--links"]
    for links, method, advice in [
        ("10 Mbit/s, 1 us", "int8", "beats a single node"),
        ("50 Mbit/s, 1 us", "int8", 'mt.register_compression(ddp_model, compressor="int8")'),
        ("50 Mbit/s, 1 us", "local_sgd", "mt.register_synchronizer(ddp_model, optimizer, synch"),
        ("100 Gbit/s, 1 us", "int8", "keep plain DDP"),
    ]:
        assert main([*advise, links, "--methods", method]) == 0
        said = capsys.readouterr().out
        assert advice in said and "a step took 142 ms" in said and "dear" not in said
    assert main([*advise, "1 Gbit/s, 1 us", "--methods", "stale"]) == 2
    assert main(["advise", "--profile", "train.py"]) == 2
    assert "simulate measure mine.csv train.py" in capsys.readouterr().err

    path = run / "trace" / "rank-0.json"  # as over NCCL
    path.write_text(json.dumps(json.loads(path.read_text().replace('"timed":true', '"timed":0'))))
    assert main(["report", str(run)]) == 0
    assert "142.00\ncompute and communication were not measured" in capsys.readouterr().out
    assert main([*advise, "1 Gbit/s, 1 us"]) == 2


def test_checkpoints_and_marked_data_are_measured(run, monkeypatch):
    model, checkpoints = make_model(), mt.Checkpoints(run, comm=None)
    monkeypatch.setattr(checkpoints, "_save", lambda *_: spend(0.5))
    model(torch.ones(1, WIDTH)).sum().backward()
    checkpoints.save(1, blocking=False)
    with trace.span("data"):
        spend(0.25)
    train(model, [Update(model.parameters())])
    first = steps.splits(read.ranks(run / "trace")[0])[0]
    assert (first.checkpoint, first.data) == pytest.approx((0.5, 0.25), abs=1e-6)


def test_copies_have_no_hooks_and_a_dropped_model_is_freed(run):
    model = DistributedDataParallel(torch.nn.Linear(2, 2))
    assert model._forward_hooks
    assert b"mpitrain" not in pickle.dumps(model) and not copy.deepcopy(model)._forward_hooks
    module, dropped = model.module, weakref.ref(model)
    del model
    gc.collect()
    assert dropped() is None and not module.weight._post_accumulate_grad_hooks


class Net(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x).tanh()


def train_compiled(what):
    """Return the weights after three steps, and the number of operations that were compiled."""
    torch.compiler.reset()
    torch.manual_seed(0)
    calls = []

    def backend(graph, _):
        calls.extend(node for node in graph.graph.nodes if node.op.startswith("call"))
        return graph

    def compiled(name, function):
        return torch.compile(function, backend=backend) if name == what else function

    net = Net(4, 4)
    model = compiled("ddp", DistributedDataParallel(compiled("module", net)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def step():
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()

    step = compiled("step", step)
    for _ in range(3):
        step()
    return net.weight.tolist(), len(calls)


@pytest.mark.long
@pytest.mark.parametrize("what", ["module", "ddp", "step"])
def test_tracing_changes_nothing_that_is_compiled(run, monkeypatch, recwarn, what):
    monkeypatch.setattr(trace, "now", time.monotonic)
    with monkeypatch.context() as patch:
        patch.delenv("MPITRAIN_TRACE")
        untraced = train_compiled(what)
    assert untraced[1] and train_compiled(what) == untraced
    trace.stop()
    assert len(steps.splits(read.ranks(run / "trace")[0])) == 3
    assert not [warning for warning in recwarn if "monotonic" in str(warning.message)]


def test_a_directory_that_cannot_be_written_only_warns(run, caplog):
    (run / "trace").write_text("a file")
    model = make_model()
    train(model, [Update(model.parameters())])
    assert "not traced" in caplog.text
