"""`traffic` against the kernel's count of the bytes that the ranks write to gloo's sockets."""

import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn

import mpitrain as mt
from mpitrain.comm.process_group import comm_of
from mpitrain.gradients.bucket_assignment import prices

IO = Path("/proc/self/io")
pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.skipif(not IO.exists(), reason="no /proc")]


@pytest.fixture(autouse=True)
def no_bytecode(monkeypatch):
    """The kernel also counts the .pyc file that the first import of a module writes."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)


@pytest.fixture(scope="module")
def gloo():
    dist.init_process_group("mpitrain")
    yield dist.new_group(backend="gloo")
    dist.destroy_process_group()


def written(group):
    dist.barrier(group)
    return int(IO.read_text().split()[3])


def network(outputs):
    model = nn.Linear(1024, outputs)
    model.register_buffer("table", torch.randn(8192))
    return model


def train(model, optimizer, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(2, 1024) + dist.get_rank()).square().mean().backward()
        optimizer.step()


@pytest.mark.parametrize("kind", ["ddp", "overlap"])
def test_the_total_of_a_whole_run_is_what_the_kernel_counts(comm, gloo, kind):
    # With a smaller model, the uncounted control messages are over 5 % of lean_diloco's bytes.
    model = network(1024 if kind == "ddp" else 256)
    optimizer = torch.optim.AdamW(model.parameters())
    if kind == "ddp":
        model = nn.parallel.DistributedDataParallel(model, process_group=gloo)
    group = comm_of(gloo)
    before = written(gloo)
    if kind == "ddp":
        method = mt.register_synchronizer(model, optimizer, "lean_diloco")
    else:
        recipe = mt.OneBitDiLoCo(overlap=True)
        method = optimizer = mt.DistributedOptimizer(optimizer, model, group, synchronizer=recipe)
    for steps in 4, 2, 6:
        train(model, optimizer, steps)
        with method.averaged_model():
            pass
    method.full_state_dict()
    method.close()
    counts = torch.tensor([written(gloo) - before, method.traffic.total], dtype=torch.float64)
    measured, counted = comm.all_reduce(counts).tolist()
    assert counted == pytest.approx(measured, rel=0.05)


def test_training_sends_no_test_message(gloo):
    model = nn.parallel.DistributedDataParallel(nn.Linear(1024, 256), process_group=gloo)
    state = mt.register_compression(model, "int8")
    before = written(gloo)
    train(model, torch.optim.SGD(model.parameters()), steps=10)
    assert written(gloo) - before < 1.2 * state.traffic.sent


@pytest.mark.parametrize("compressor, share", [(None, 1), ("bf16", 0.5)])
def test_the_messages_that_autotuning_times_are_counted(comm, monkeypatch, compressor, share):
    timed, measured = [], prices.measured

    def watched(start, *args, **options):
        def noted(part):
            timed.append(part.span.nbytes)
            return start(part)

        return measured(noted, *args, **options)

    monkeypatch.setattr(prices, "measured", watched)
    model = nn.Linear(1024, 256)
    inner = torch.optim.SGD(model.parameters())
    with mt.DistributedOptimizer(inner, model, compressor=compressor) as optimizer:
        before = optimizer.traffic.other
        train(model, optimizer, steps=10)
    expected = share * 2 * (comm.size - 1) / comm.size * sum(timed)
    assert timed and optimizer.traffic.other - before == pytest.approx(expected, rel=0.05)


def test_gathering_sharded_moments_is_counted(comm):
    model = nn.Linear(1024, 256, bias=False)
    inner = torch.optim.AdamW(model.parameters())
    with mt.DistributedOptimizer(inner, model, schedule="dear", bucket_bytes=1 << 20) as optimizer:
        train(model, optimizer, steps=2)
        before = optimizer.traffic.other
        optimizer.full_state_dict()
        expected = 2 * (comm.size - 1) / comm.size * model.weight.nbytes
        assert optimizer.traffic.other - before == pytest.approx(expected, rel=0.01)
