"""The trace of a DDP program over mpitrain's backend."""

import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import mpitrain as mt
from mpitrain import trace
from mpitrain.backend import registration, tracing
from mpitrain.cli.reports import read, steps
from mpitrain.cli.reports.traffic import traffic

STEPS, WIDTH, LATE = 6, 256, 0.05
NBYTES = 4 * WIDTH**2


@pytest.fixture
def folder(comm, tmp_path):
    trace.start(tmp_path / str(comm.rank), comm.rank, comm.size)
    dist.init_process_group("mpitrain")
    yield tmp_path / str(comm.rank)
    for handle in [registration._trace_ddp_models(), *tracing._steps().handles]:
        handle.remove()
    tracing._steps.cache_clear()
    registration._trace_ddp_models.cache_clear()
    trace.stop()
    dist.destroy_process_group()


@pytest.mark.long
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("kind", ["plain", "zero", "bf16"])
def test_steps_bytes_and_the_wait_for_a_late_rank_are_recorded(comm, folder, kind):
    model = DistributedDataParallel(torch.nn.Linear(WIDTH, WIDTH, bias=False))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    if kind == "zero":
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
    if kind == "bf16":
        mt.register_compression(model, "bf16")
    for _ in range(STEPS):
        loss = model(torch.ones(1, WIDTH)).sum()
        time.sleep(LATE * (comm.rank == 0))
        loss.backward()
        optimizer.step()
    trace.stop()

    (rank,) = read.ranks(folder)
    found = steps.splits(rank)
    assert [split.step for split in found] == list(range(1, STEPS + 1))
    assert steps.ddp_gradients(rank)["nbytes"] == NBYTES
    if comm.rank:
        assert sum(split.exposed for split in found[1:]) > LATE * (STEPS - 1) / 4
    if kind == "bf16":
        dense = STEPS * 2 * (comm.size - 1) / comm.size * NBYTES
        assert rank.facts["traffic"]["nbytes"] == pytest.approx([dense / 2, dense], rel=0.02)
        assert rank.facts["traffic"]["other"] == 0
    else:
        reduced = [row for row in traffic(rank, 1) if row.collective == "all_reduce"]
        assert reduced[0].nbytes == STEPS * NBYTES
