"""mpitrain's threads work in the CUDA context of the rank's GPU. Rank 1 has GPU 1 if there are two.

The `device` fixture checks after every test that the rank has no context on another GPU.
"""

import ctypes
import queue
import threading

import pytest
import torch

import mpitrain as mt
from mpitrain.backend.work import schedule
from mpitrain.checkpoint.reading.crew import share
from mpitrain.executors.watchdog.watch import Watch
from mpitrain.synchronizers.asynchronous.background import BackgroundThread

pytestmark = [
    pytest.mark.mpi(min_size=2),
    pytest.mark.parametrize("device", ["through_host_memory"], indirect=True),
    pytest.mark.each_transport,
]
SECONDS = 30


def context():
    """Return the calling thread's CUDA context as MPI finds it, or None."""
    found = ctypes.c_void_p()
    assert ctypes.CDLL("libcuda.so.1").cuCtxGetCurrent(ctypes.byref(found)) == 0
    return found.value


def contexts_in(monkeypatch, owner, method, thread):
    """Return a queue that receives the context whenever `thread` calls the method."""
    seen, original = queue.SimpleQueue(), getattr(owner, method)

    def recording(*args):
        if threading.current_thread().name == thread:
            seen.put(context())
        return original(*args)

    monkeypatch.setattr(owner, method, recording)
    return seen


def test_the_engine_thread_has_the_ranks_context(comm, device, monkeypatch):
    seen = contexts_in(monkeypatch, comm.engine.seat, "_drive", "mpitrain engine")
    work = comm.all_reduce(computed_late(device), async_op=True)
    found = seen.get(timeout=SECONDS)
    work.wait(block=True)
    assert found == context() is not None


def computed_late(device):
    x = device.on(torch.zeros(1 << 20))
    device.later(x, 1.0)
    return x


def test_the_watchdog_has_the_ranks_context(device, monkeypatch):
    seen = contexts_in(monkeypatch, Watch, "_write_page", "mpitrain watch")
    assert seen.get(timeout=SECONDS) == context() is not None


def test_the_callback_thread_has_the_ranks_context(device):
    seen = queue.SimpleQueue()
    schedule(lambda: seen.put(context()))
    assert seen.get(timeout=SECONDS) == context() is not None


def test_the_synchronizer_thread_has_the_ranks_context(device, monkeypatch):
    thread = "mpitrain synchronizer"
    seen = contexts_in(monkeypatch, BackgroundThread, "_poll_until_stopped", thread)
    net = torch.nn.Linear(4, 4).to(device.where)
    plain = torch.optim.SGD(net.parameters(), lr=0.1)
    optimizer = mt.DistributedOptimizer(plain, net, synchronizer="asp")
    net(device.on(torch.ones(4))).sum().backward()
    optimizer.step()
    optimizer.synchronize()
    assert seen.get(timeout=SECONDS) == context() is not None


def test_checkpoint_threads_have_the_ranks_context(device):
    seen, all_busy = [], threading.Barrier(3, timeout=SECONDS)
    share(range(3), lambda _: (seen.append(context()), all_busy.wait()), threads=3)
    assert seen == [context()] * 3


def test_checkpoint_threads_copy_on_the_callers_stream(device):
    seen, all_busy = [], threading.Barrier(2, timeout=SECONDS)
    with torch.cuda.stream(side := torch.cuda.Stream()):
        share(range(2), lambda _: (seen.append(torch.cuda.current_stream()), all_busy.wait()), 2)
    assert seen == [side] * 2


def test_tensors_in_objects_arrive_on_the_receivers_gpu(comm, device):
    mine = torch.nn.Parameter(device.on(torch.full((2,), float(comm.rank))))
    for rank, received in enumerate(comm.all_gather_object({"x": mine})):
        assert isinstance(x := received["x"], torch.nn.Parameter) and x.device == device.where
        assert device.read(x).tolist() == [rank] * 2


def test_a_thread_of_the_program_creates_no_context_by_communicating(comm, device):
    x = device.on(torch.ones(1000))
    thread = threading.Thread(target=lambda: comm.all_reduce(x, async_op=True).wait(block=True))
    thread.start()
    thread.join()
    assert (device.read(x) == comm.size).all()
