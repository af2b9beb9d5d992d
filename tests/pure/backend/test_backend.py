"""The backend for torch.distributed without ranks: when it offers itself, and its parts."""

import pickle
import queue
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch
from torch.distributed import ReduceOp

from mpitrain import config
from mpitrain.backend import p2p, work
from mpitrain.backend.ops import reduction
from mpitrain.errors import Timeout, UsageError
from mpitrain.horovod import operations
from mpitrain.runtime import launch


@pytest.mark.parametrize(
    "variables, ours",
    [
        ({}, False),
        ({"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "here"}, False),
        ({"MPITRAIN_LAUNCH": "name", "MASTER_ADDR": "here"}, True),
        ({"PMI_RANK": "0", "PMI_SIZE": "2"}, True),
        ({"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "2", "MASTER_ADDR": "here"}, True),
        ({"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "2"}, True),
        ({"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "2", "MASTER_ADDR": "here"}, False),
        ({"PMI_RANK": "0", "PMI_SIZE": "2", "TORCHELASTIC_RUN_ID": "1"}, False),
    ],
)
def test_who_is_brought_together_by_mpi(variables, ours):
    assert launch.by_mpi(variables) is ours


def test_the_variable_takes_two_values():
    assert config.backend_wanted({}) and not config.backend_wanted({"MPITRAIN_BACKEND": "0"})
    with pytest.raises(UsageError, match="MPITRAIN_BACKEND='no'"):
        config.backend_wanted({"MPITRAIN_BACKEND": "no"})


@pytest.mark.long
def test_registering_loads_no_mpi():
    code = (
        "import sys, torch, mpitrain.backend; mpitrain.backend.register(); "
        "print('mpi4py' in sys.modules, torch.distributed.is_backend_available('mpitrain'), "
        "torch.distributed.is_mpi_available())"
    )
    told = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert told.stdout.split() == ["False", "True", "False"]


def test_an_operator_is_brought_into_a_form_that_the_engine_has():
    plain = reduction(ReduceOp.SUM, torch.float32, 4)
    assert plain.plain and plain.op == "sum"
    mean = reduction(ReduceOp.AVG, torch.int64, 4)
    assert mean.op == "sum" and mean.after(torch.tensor([7, -7])).tolist() == [1, -1]
    wide = reduction(ReduceOp.PRODUCT, torch.uint16, 4).operand(torch.ones(1, dtype=torch.uint16))
    assert wide.dtype == torch.int32
    with pytest.raises(UsageError, match="convert to int64"):
        reduction(ReduceOp.MAX, torch.uint64, 4)


def test_errors_are_those_of_mpitrain_and_of_torch():
    error = work.as_torch(Timeout("rank 1 did not come"))
    assert isinstance(error, Timeout) and isinstance(error, torch.distributed.DistBackendError)
    assert "rank 1 did not come" in str(error) and work.as_torch(error) is error
    copy = pickle.loads(pickle.dumps(error))
    assert type(copy) is type(error) and str(copy) == str(error)


def test_a_callback_may_wait_for_another_future():
    first = work.Future()
    second = first.then(lambda future: future.value() + 1)
    third = second.then(
        lambda future: first.then(lambda again: again.value() * 10).wait() + future.value()
    )
    first.set_result(1)
    assert third.wait() == 12


def test_a_callback_that_fails_ends_its_future():
    first = work.Future()
    failed = first.then(lambda future: 1 // 0)
    first.set_result(None)
    with pytest.raises(ZeroDivisionError):
        failed.wait()


def test_a_message_in_pieces_is_there_when_all_of_them_are(monkeypatch):
    monkeypatch.setattr(p2p, "CHUNK_BYTES", 4)
    begun = []
    engine = SimpleNamespace(
        lanes=[], submit=lambda lane, operation: begun.append(operation.work), poll=lambda: None
    )
    mpi = SimpleNamespace(Get_attr=lambda _: 100)
    post = p2p.Messages(
        SimpleNamespace(
            engine=engine, duplicate=lambda name: mpi, size=2, name="world", job_ranks=None, mpi=mpi
        ),
        "messages",
    )
    message = post.recv(torch.zeros(10, dtype=torch.uint8), 1, 0)
    begun[-1].ended = True  # short, it overtakes the others between nodes
    assert len(begun) == 3 and not message.done()
    begun[0].ended = begun[1].ended = True
    message.wait()
    assert message.done() and message.error is None


def test_adasum_of_parallel_gradients_is_their_mean_in_any_memory_format():
    gradient = torch.rand(2, 3, 4, 5).contiguous(memory_format=torch.channels_last)
    torch.testing.assert_close(operations._adasum([gradient, gradient]), gradient)


def test_the_end_of_one_backward_does_not_hide_the_next_ones_wait():
    thread, gate, seen = work.CallbackThread(), queue.SimpleQueue(), queue.SimpleQueue()

    def report():
        seen.put(thread.blocks_program)

    thread.tasks.put(gate.get)  # the thread falls behind the program
    for _ in range(2):
        thread.tasks.put(report)
        thread.note_awaited()
    thread.tasks.put(report)
    gate.put(None)
    assert [seen.get(timeout=60) for _ in range(3)] == [True, True, False]
