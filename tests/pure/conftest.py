"""For the tests without MPI."""

import ctypes
import os

import pytest

# The folders whose ranks or jobs are threads.
THREADED = {"compressors", "gradients", "optim", "shared_run", "synchronizers"}


@pytest.fixture(autouse=True)
def one_core(request):
    """Keep threaded ranks on the current core: passing the GIL between cores doubles their time."""
    cores = os.sched_getaffinity(0)
    if request.path.parent.name in THREADED:
        os.sched_setaffinity(0, [ctypes.CDLL(None).sched_getcpu()])
    yield
    os.sched_setaffinity(0, cores)


@pytest.fixture(params=["Python", "native/again.c"])
def either(request, monkeypatch):
    """Run the test with the engine's Python alone, and with the C that stands before it."""
    if request.param == "Python":
        return
    from gates import GateRunner

    from mpitrain.executors.runners import native

    library = native.load()
    if library is None or library.again is None:
        pytest.skip("native/again.c was not compiled")
    monkeypatch.setattr(GateRunner, "again", library.again)
