"""The tests that need a GPU. They run on several ranks, like those of tests/mpi.

They have run only on the simulated driver, and are skipped without a GPU. By default the
`by_nccl` cases run, which need a GPU per rank; with MPITRAIN_DEVICE_BACKEND=mpi all others.
"""

import ctypes
import os
from pathlib import Path

import pytest
import torch

pytest.register_assert_rewrite("device_training")  # several modules import it

SIMULATED = "CUDA_STAND_IN" in os.environ
if SIMULATED:
    from stand_in.kernels import everywhere

    everywhere()

SLOW = 50_000_000  # clock cycles: some 30 ms, longer than the call that must wait for it


class Gpu:
    """This rank's GPU, as device_verbs.py and device_training.py in ../support ask for it."""

    def __init__(self, where):
        self.where = where

    def on(self, tensor):
        """Return a copy of `tensor` in device memory."""
        return tensor.detach().to(self.where, copy=True)

    def read(self, tensor):
        """Return a copy in host memory, as a program gets it."""
        assert tensor.is_cuda
        return tensor.cpu()

    def later(self, x, value):
        """Let `x` get `value` on the current stream, a little later."""
        torch.cuda._sleep(SLOW)
        x.fill_(value)

    def now(self, tensor):
        """Return a copy of what lies there at this moment: on a stream that waits for none."""
        with torch.cuda.stream(torch.cuda.Stream(self.where)):
            return tensor.cpu()


WAYS = {
    "through_host_memory": None,
    "by_gates": "gates",
    "by_pointers": "aware",
    "by_mapping": "mapped",
    "by_nccl": None,
}  # what `mpitrain tune` calls them in its table


@pytest.fixture
def counters():
    """The simulated libraries, with stand_in_host_waits() and stand_in_nccl_calls()."""
    if not SIMULATED:
        pytest.skip("only the simulated driver counts calls")
    return ctypes.CDLL(None)


@pytest.fixture
def gloo():
    """For tests that give gloo CUDA tensors: its worker threads create a context on GPU 0."""


def available(transport):
    """Return whether the variables of this run allow the transport."""
    if os.environ.get("MPITRAIN_DEVICE_BACKEND") != "mpi":
        return transport == "by_nccl"
    if SIMULATED and (transport == "by_pointers") != ("STAND_IN_OPEN" in os.environ):
        return False
    return transport != "by_nccl"


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Keep this backend's tests. Those with gloo run last: its context would hide one of ours."""
    for item in [item for item in items if item.path.parent == Path(__file__).parent]:
        transport = item.callspec.params["device"]
        if transport == "by_nccl":
            item.add_marker("by_nccl")
        if any(transport in mark.args for mark in item.iter_markers("one_transport")):
            item.add_marker("each_transport")
        if not available(transport) or (SIMULATED and item.get_closest_marker("real_gpu")):
            items.remove(item)
    items.sort(key=lambda item: "gloo" in item.fixturenames)


@pytest.fixture(params=WAYS)
def device(request, monkeypatch):
    """This rank's GPU; skips without one, and what `mpitrain tune` has not found to be right."""
    if not torch.cuda.is_available():
        pytest.skip("no GPU: torch sees none")
    comm = request.getfixturevalue("comm")
    if request.param == "by_nccl" and not (SIMULATED or comm.engine.nccl):
        pytest.skip("NCCL is not in use here; set MPITRAIN_DEVICE_BACKEND=mpi")
    wanted, caller = WAYS[request.param], comm.caller
    if wanted and not (SIMULATED or getattr(comm.measured, wanted, False)):
        pytest.skip(f"not found to be right here: {request.param}; run `mpitrain tune`")
    for way in ("aware", "mapped"):
        monkeypatch.setattr(caller, way, way == wanted)
    monkeypatch.setattr(caller, "gates", wanted == "gates" and caller.engine.runner.library)
    caller._calls.clear()
    yield Gpu(comm.device)
    caller._calls.clear()
    if "gloo" in request.fixturenames:
        return
    contexts = [n for n in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(n)]
    assert contexts == [comm.device.index], "the rank has a CUDA context on another rank's GPU"
