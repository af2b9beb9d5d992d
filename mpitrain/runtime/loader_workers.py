"""Prepare a launched rank for worker processes, such as those of a DataLoader.

Where a fork after MPI_Init is safe, Python's start method is left alone. Elsewhere the default is a
forkserver. Its workers receive their arguments as a pickle; functions and classes that have no
importable name, such as lambdas, are then sent by value with cloudpickle.
"""

from __future__ import annotations

import importlib
import inspect
import io
import multiprocessing
import multiprocessing.forkserver
import multiprocessing.util
import os
import pickle
import sys
import tempfile
import traceback
import types
from multiprocessing import reduction
from typing import Any

from mpitrain.errors import UsageError
from mpitrain.runtime import cleanup, exit_hooks, launch, mpi_lifecycle
from mpitrain.utils import rdma

LONGEST_FOLDER = 75  # bytes: a socket's path has 107, and what is appended takes 32
UNSENT = (pickle.PicklingError, AttributeError, TypeError)  # what pickling raises
FUNCTIONS = (types.FunctionType, staticmethod, classmethod)
_plain = reduction.dump
_notice = ""  # printed when the first worker starts


def prepare(launch_name: str | None) -> None:
    """Choose how workers start on this node. Local; call it before MPI_Init."""
    global _notice
    if launch_name:
        cleanup.name_semaphores(launch_name)
    usual = tempfile.gettempdir()
    if len(os.fsencode(usual)) > LONGEST_FOLDER:  # of a job's own on some sites
        tempfile.tempdir = "/tmp"
        multiprocessing.util.get_temp_dir()  # it is made once, for sockets
        tempfile.tempdir = usual
    used: Any = reduction
    used.dump = _dump  # only spawn and forkserver call it, whoever has chosen them
    if hazard := rdma.fork_hazard():
        _default_to_forkserver()
        if launch.identity().rank == 0:
            _notice = (
                f"worker processes start from a forkserver, because fork() is unsafe here: "
                f"{hazard}. They import the program again and do not see its later state; "
                "torch.distributed is not initialized in them, so give the dataset its rank"
            )


def _default_to_forkserver() -> None:
    # Only the default: after set_start_method, the program's own call of it would fail.
    context: Any = multiprocessing.context
    context._default_context._default_context = multiprocessing.get_context("forkserver")
    multiprocessing.forkserver.ensure_running()
    multiprocessing.set_start_method(None, force=True)


def explain(error: BaseException) -> BaseException:
    """Return the error to report: a UsageError if loader workers ran the program again."""
    loaders = [frame.f_locals.get("self") for frame, _ in traceback.walk_tb(error.__traceback__)]
    if any(
        getattr(worker, "exitcode", None) == exit_hooks.UNGUARDED_EXIT_CODE
        for loader in loaders
        for worker in getattr(loader, "_workers", None) or ()
    ):
        return UsageError(exit_hooks.MAIN_GUARD_HINT).with_traceback(error.__traceback__)
    return error


def _dump(value: Any, file: Any, protocol: int | None = None) -> None:
    """Pickle as multiprocessing does, and by value what that can't."""
    global _notice
    if _notice:
        mpi_lifecycle.warn(0, _notice)
        _notice = ""
    buffer = io.BytesIO()
    try:
        _plain(value, buffer, protocol)
    except UNSENT as error:
        buffer = io.BytesIO()
        _by_value(value, buffer, protocol, error)
    file.write(buffer.getbuffer())


def _by_value(value: Any, file: Any, protocol: int | None, error: Exception) -> None:
    sent = f"a worker process (of a DataLoader, say) can't be sent what it needs: {error}"
    try:
        cloudpickle: Any = importlib.import_module("cloudpickle")
    except ImportError:
        raise UsageError(
            f"{sent}; install cloudpickle (pip install cloudpickle), which can send "
            "functions and classes from within others"
        ) from None

    class Pickler(cloudpickle.Pickler):
        dispatch_table = {
            **cloudpickle.Pickler.dispatch_table,
            **reduction.ForkingPickler(io.BytesIO()).dispatch_table,
        }

        def reducer_override(self, one: Any) -> Any:
            if _has_name(one):
                return NotImplemented
            if isinstance(one, types.FunctionType):
                name = one.__globals__.get("__name__", "")
                if getattr(sys.modules.get(name), "__dict__", None) is one.__globals__:
                    self.globals_ref.setdefault(id(one.__globals__), _ModuleGlobals(name))
            return super().reducer_override(one)

    try:
        Pickler(file, protocol).dump(value)
    except UNSENT as other:
        raise UsageError(
            f"{sent if str(other) == str(error) else f'{sent}; {other}'}; let the "
            "worker make that itself, when it needs it first"
        ) from other


class _ModuleGlobals:
    """Unpickles to a module's globals in the worker.

    With cloudpickle's private copy of them, a lambda would miss what `worker_init_fn` assigns, and
    all workers would draw from one state of a global random generator.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    def __reduce__(self) -> tuple[Any, ...]:
        return _globals_of, (self.name,)


def _globals_of(name: str) -> dict[str, Any]:
    """Return the globals that the functions of module `name` use."""
    module = importlib.import_module(name)
    if name == "__main__":  # multiprocessing's holds only a copy of the script's globals
        values = list(vars(module).values())
        members = [
            member for value in values if isinstance(value, type) for member in vars(value).values()
        ]
        for value in (*values, *members):
            function = inspect.unwrap(value) if type(value) in FUNCTIONS else None
            if isinstance(function, types.FunctionType) and function.__module__ == "__mp_main__":
                return function.__globals__
    return vars(module)


def _has_name(value: Any) -> bool:
    """Say whether the worker finds a function or class where it was defined."""
    if not isinstance(value, (type, types.FunctionType)):
        return False
    found: Any = sys.modules.get(value.__module__)
    for part in value.__qualname__.split("."):
        found = getattr(found, part, None)
    return found is value
