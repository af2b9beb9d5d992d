"""Cases that start and end mt.init(device_backend=...): backend_cases.py FOLDER CASE..."""

import ctypes
import json
import os
import signal
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import overlap
import pytest
import torch

import mpitrain as mt
from mpitrain.comm.nccl_collectives import NcclCollectives
from mpitrain.comm.table import mpi_setup
from mpitrain.errors import Broken, Disagreement, Timeout, UsageError
from mpitrain.executors.devices import device
from mpitrain.runtime import exit_hooks
from mpitrain.runtime.launch import load_mpi

FOLDER, RANK, SIZE = Path(sys.argv[1]), int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
LIBRARY = ctypes.CDLL("libnccl.so.2")


def ones(count=4):
    return torch.ones(count, device="cuda")


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def assert_refused(message, backend="nccl"):
    with pytest.raises(UsageError, match=message):
        mt.init(device_backend=backend)
    assert not mt.is_initialized()


def unusable_setups_are_refused_on_all_ranks():
    assert_refused("did you mean 'nccl'", "ncl")
    assert_refused("'nccl' on rank 0 and 'mpi' on rank 1", "mpi" if RANK == 1 else "nccl")
    with mock.patch("torch.distributed.is_nccl_available", lambda: RANK != 1):
        assert_refused("rank 1 has torch .* without NCCL")
    with mock.patch.object(device, "_taken", torch.device("cuda", 0)):
        assert_refused("rank 1 shares a GPU with rank 0")


def reproducible_runs_use_mpi():
    comm, before = mt.init(device_backend="nccl", reproducible=True), LIBRARY.stand_in_nccl_calls()
    assert comm.all_reduce(ones()).tolist() == [SIZE] * 4
    assert comm.device_backend == "mpi" and LIBRARY.stand_in_nccl_calls() == before


def tuned_transports_are_off_beside_nccl():
    table = json.loads((Path(__file__).parents[2] / "pure/released/table.json").read_text())
    table |= {"aware": ["intra"], "aware_with": mpi_setup(), "mapped": True, "gates": True}
    (path := FOLDER / f"table.{RANK}").write_text(json.dumps(table))
    with mock.patch.dict(os.environ, MPITRAIN_TABLE=str(path)):
        comm = mt.init(device_backend="nccl", debug=True, trace=str(FOLDER / "trace"))
    for group in comm, comm.split(0):
        assert not (group.caller.aware or group.caller.mapped or group.caller.gates)
        assert group.all_reduce(ones(), algorithm="ring").tolist() == [SIZE] * 4


def host_staging_is_noted():
    for backend, notes in ("mpi", 0), (None, RANK == 0), (None, 0):
        with mock.patch("mpitrain.runtime.mpi_lifecycle.warn") as warn:
            comm = mt.init(device_backend=backend)
            comm.all_reduce(ones(3)), comm.all_reduce(ones(5))
        assert sum("DEVICE_BACKEND=nccl" in call.args[1] for call in warn.mock_calls) == notes
        mt.shutdown()


def with_short_timeout():
    comm = mt.init(device_backend="nccl")
    comm.barrier()
    comm.engine.timeout = 3.0  # not for the start, which a busy machine slows down
    return comm, LIBRARY.stand_in_nccl_aborts()


def different_calls_never_reach_nccl():
    comm = mt.init(device_backend="nccl")
    with pytest.raises(Disagreement, match="float32 x 4.*rank 1 in .*float32 x 5"):
        comm.all_reduce(ones(5 if RANK == 1 else 4))


def a_codecs_error_is_not_blamed_on_nccl():
    mt.init(device_backend="nccl")
    model = overlap.layers()
    plain = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = mt.DistributedOptimizer(plain, model, compressor="int8")
    full = mock.patch.object(mt.Int8, "encode_rows", side_effect=torch.OutOfMemoryError("full"))
    with mock.patch.object(exit_hooks, "fail") as fail:
        with full, pytest.raises(Broken, match=f"on rank {RANK}: OutOfMemoryError: full"):
            model(ones(overlap.WIDTH)).sum().backward()
            optimizer.step()
        wait_until(lambda: fail.called)


def a_late_rank_is_named():
    comm, aborts = with_short_timeout()
    if RANK == 1:
        wait_until((FOLDER / "timed out").exists)
        comm.engine.nccl.abort(Broken("the other ranks have given up"))
        return
    with pytest.raises(Timeout, match="not arrived: rank 1"):
        comm.all_reduce(ones())
    wait_until(lambda: LIBRARY.stand_in_nccl_aborts() > aborts)
    (FOLDER / "timed out").touch()


def a_communicator_behind_a_stuck_one_is_aborted():
    comm = mt.init(device_backend="nccl")
    second = comm.split(0, key=-RANK)
    second.all_reduce(ones()).cpu()
    x, y = ones(5), ones(6)  # new sizes: a repeated call is cached, and would miss the patch
    with mock.patch.object(NcclCollectives, "all_reduce") if RANK == 1 else nullcontext():
        second.all_reduce(x)
        comm.all_reduce(y)
    comm.engine.nccl.abort(Broken("rank 1 has launched nothing"))  # ends the process if it hangs
    torch.cuda.synchronize()


def a_rank_lost_inside_nccl_is_named():
    """Rank 1 stops after the vote, so the others wait in the driver, where nothing raises."""
    comm, aborts = with_short_timeout()
    pid = comm.broadcast_object(os.getpid(), 1)
    if RANK == 1:
        NcclCollectives.all_reduce = lambda *args, **kwargs: os.kill(pid, signal.SIGSTOP)

    def fail_after_abort(*args, fail=exit_hooks.fail):
        if LIBRARY.stand_in_nccl_aborts() > aborts:
            (FOLDER / "released").touch()
        fail(*args)

    exit_hooks.fail = fail_after_abort
    comm.all_reduce(ones()).cpu()
    sys.exit(0)  # the job must fail although the program calls nothing that could raise


def all_phases_overlap_backward():
    mt.init(device_backend="nccl")
    model, options = overlap.layers(), {"compressor": "int8", "bucket_bytes": overlap.BUCKET_BYTES}
    with mt.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, **options):
        overlap.assert_only_the_last_bucket_waits_for_backward(model)


def methods_for_several_nodes_match_the_cpu():
    comm = mt.init(device_backend="nccl")
    assert 1 < comm.node_count < comm.size

    def train(where, **options):
        torch.manual_seed(RANK)
        model, batches = torch.nn.Linear(64, 64).to(where), torch.randn(2, 4, 64).to(where)
        plain = torch.optim.SGD(model.parameters(), 0.1)
        with mt.DistributedOptimizer(plain, model, **options) as optimizer:
            for batch in batches:
                optimizer.zero_grad()
                model(batch).square().mean().backward()
                optimizer.step()
                if options.get("compressor") in ("int4", "int1"):
                    optimizer.full_state_dict()
        return model.weight.detach().cpu()

    divided = {"synchronizer": mt.DiLoCo(2, between="nodes")}
    for options in {"compressor": "int8"}, divided, {**divided, "compressor": "int1"}:
        torch.testing.assert_close(train("cuda", **options), train("cpu", **options))
    with overlap.gpu_collectives() as calls:  # one rank has no shard, and so no residuals
        result = train("cuda", compressor="int4")
    torch.testing.assert_close(result, train("cpu", compressor="int4"))
    assert len({stream for *_, stream in calls}) == 1


if __name__ == "__main__":
    device.take(RANK)
    for case in sys.argv[2:]:
        globals()[case]()
        (FOLDER / f"{case}.{RANK}.passed").touch()
        load_mpi().COMM_WORLD.Barrier()
        mt.shutdown()
