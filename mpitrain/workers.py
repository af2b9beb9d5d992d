"""Workers: let programs send worker processes what forked ones would have, such as a lambda.

Workers of a launched rank come from a forkserver, so what a DataLoader or a
Process is given travels as a pickle. What has no name to be found by goes by value, by cloudpickle.
"""

from __future__ import annotations

import importlib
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

from mpitrain import failing, leftovers
from mpitrain.errors import UsageError

LONGEST_FOLDER = 75  # bytes: a socket's path has 107, and what is appended takes 32
UNSENT = (pickle.PicklingError, AttributeError, TypeError)  # what pickling raises
_plain = reduction.dump


def prepare(launch_name: str | None) -> None:
    """Start the forkserver and make it the default start method. Local; call it before MPI_Init."""
    if launch_name:
        leftovers.name_semaphores(launch_name)
    usual = tempfile.gettempdir()
    if len(os.fsencode(usual)) > LONGEST_FOLDER:  # of a job's own on some sites
        tempfile.tempdir = "/tmp"
        multiprocessing.util.get_temp_dir()  # it is made once, for sockets
        tempfile.tempdir = usual
    # the default, as in Python 3.14: what is set, the program could not set again
    context: Any = multiprocessing.context
    context._default_context._default_context = multiprocessing.get_context("forkserver")
    multiprocessing.forkserver.ensure_running()
    multiprocessing.set_start_method(None, force=True)
    used: Any = reduction
    used.dump = _dump


def explain(error: BaseException) -> BaseException:
    """Return the error to report: a UsageError if loader workers ran the program again."""
    loaders = [frame.f_locals.get("self") for frame, _ in traceback.walk_tb(error.__traceback__)]
    if any(getattr(worker, "exitcode", None) == failing.AGAIN
           for loader in loaders for worker in getattr(loader, "_workers", None) or ()):
        return UsageError(failing.GUARD).with_traceback(error.__traceback__)
    return error


def _dump(value: Any, file: Any, protocol: int | None = None) -> None:
    """Pickle as multiprocessing does, and by value what that can't."""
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
        raise UsageError(f"{sent}; install cloudpickle (pip install cloudpickle), which can send "
                         "functions and classes from within others") from None

    class Pickler(cloudpickle.Pickler):
        dispatch_table = {**cloudpickle.Pickler.dispatch_table,
                          **reduction.ForkingPickler(io.BytesIO()).dispatch_table}

        def reducer_override(self, one: Any) -> Any:
            return NotImplemented if _has_name(one) else super().reducer_override(one)

    try:
        Pickler(file, protocol).dump(value)
    except UNSENT as other:
        raise UsageError(f"{sent if str(other) == str(error) else f'{sent}; {other}'}; let the "
                         "worker make that itself, when it needs it first") from other


def _has_name(value: Any) -> bool:
    """Say whether the worker finds a function or class where it was defined."""
    if not isinstance(value, (type, types.FunctionType)):
        return False
    found: Any = sys.modules.get(value.__module__)
    for part in value.__qualname__.split("."):
        found = getattr(found, part, None)
    return found is value
