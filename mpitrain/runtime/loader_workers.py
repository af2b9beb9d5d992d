"""Prepares a launched rank for worker processes, such as those of a DataLoader.

Python starts them from a forkserver. They receive their arguments as a pickle; functions and
classes that have no importable name, such as lambdas, are sent by value with cloudpickle.
"""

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
import types
from multiprocessing import reduction
from typing import Any

from mpitrain.errors import UsageError
from mpitrain.runtime import cleanup
from mpitrain.utils import rdma

MAX_TEMP_DIR = 75  # bytes: a socket's path may have 107, and multiprocessing appends 32
PICKLING_ERRORS = (pickle.PicklingError, AttributeError, TypeError)
FUNCTIONS = (types.FunctionType, staticmethod, classmethod)
_standard_dump = reduction.dump


def prepare(launch_name: str | None) -> None:
    """Prepare for workers on this node. Local; call it before MPI_Init."""
    if launch_name:
        cleanup.name_semaphores(launch_name)
    temp_dir = tempfile.gettempdir()
    if len(os.fsencode(temp_dir)) > MAX_TEMP_DIR:  # some sites give each job a long one
        tempfile.tempdir = "/tmp"
        multiprocessing.util.get_temp_dir()  # created once, and then cached
        tempfile.tempdir = temp_dir
    vars(reduction)["dump"] = _dump  # only spawn and forkserver call it
    if rdma.fork_hazard():  # starting the forkserver takes a fork
        multiprocessing.forkserver.ensure_running()


def _dump(value: Any, file: Any, protocol: int | None = None) -> None:
    """Pickle as multiprocessing does, and fall back to cloudpickle."""
    buffer = io.BytesIO()
    try:
        _standard_dump(value, buffer, protocol)
    except PICKLING_ERRORS as error:
        buffer = io.BytesIO()
        _dump_by_value(value, buffer, protocol, error)
    file.write(buffer.getbuffer())


def _dump_by_value(value: Any, file: Any, protocol: int | None, error: Exception) -> None:
    problem = f"cannot pickle the arguments of a worker process (such as a DataLoader's): {error}"
    try:
        cloudpickle: Any = importlib.import_module("cloudpickle")
    except ImportError:
        remedy = "install cloudpickle (pip install cloudpickle) to send local functions and classes"
        raise UsageError(f"{problem}; {remedy}") from None

    class Pickler(cloudpickle.Pickler):
        dispatch_table = {
            **cloudpickle.Pickler.dispatch_table,
            **reduction.ForkingPickler(io.BytesIO()).dispatch_table,
        }

        def reducer_override(self, obj: Any) -> Any:
            if _is_importable(obj):
                return NotImplemented
            if isinstance(obj, types.FunctionType):
                name = obj.__globals__.get("__name__", "")
                if getattr(sys.modules.get(name), "__dict__", None) is obj.__globals__:
                    self.globals_ref.setdefault(id(obj.__globals__), _ModuleGlobals(name))
            return super().reducer_override(obj)

    try:
        Pickler(file, protocol).dump(value)
    except PICKLING_ERRORS as other:
        problem += "" if str(other) == str(error) else f"; {other}"
        raise UsageError(f"{problem}; create that object in the worker, on first use") from other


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
        values += [item for cls in values if isinstance(cls, type) for item in vars(cls).values()]
        for value in values:
            function = inspect.unwrap(value) if type(value) in FUNCTIONS else None
            if isinstance(function, types.FunctionType) and function.__module__ == "__mp_main__":
                return function.__globals__
    return vars(module)


def _is_importable(value: Any) -> bool:
    if not isinstance(value, (type, types.FunctionType)):
        return False
    found: Any = sys.modules.get(value.__module__)
    for part in value.__qualname__.split("."):
        found = getattr(found, part, None)
    return found is value
