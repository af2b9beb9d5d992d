"""Place: where the main thread is, for the status page.

sys._current_frames() hands out frames that the other thread goes on to use while they are looked
at, which can crash. faulthandler reads them in one go, and writes what it has read.
"""

import faulthandler
import os
import re
import threading
import weakref

from mpitrain.utils import memfile
from mpitrain.utils.user_code import is_library

_FRAME = re.compile(r'  File "(.*)", line (\d+) in (.*)')
# faulthandler stops with this line at a C thread that is entering or leaving Python.
_CUT_SHORT = "<freed thread state>\n"
END = "the end of its program"
SAVE_STATE = "accelerator.save_state()"
# What a program calls, by the end of the file's path: as people write it.
CALLS = {"/mpitrain/comm/communicator.py": "comm.{}()",
         "/mpitrain/optim/optimizer.py": "optimizer.{}()",
         "/mpitrain/optim/joining.py": "optimizer.join()",
         "/mpitrain/comm/world.py": "mpitrain.{}()",
         "/mpitrain/comm/replicas.py": "mpitrain.{}()", "/mpitrain/batch_norm.py": "SyncBatchNorm",
         "/mpitrain/checkpoint/checkpoints.py": "checkpoints.{}()",
         "/mpitrain/executors/engine/lane.py": "work.{}()", "/torch/_tensor.py": "loss.{}()",
         "/torch/autograd/__init__.py": "autograd.{}()",
         "/torch/distributed/distributed_c10d.py": "dist.{}()"}
MADE = {"/mpitrain/optim/optimizer.py": "DistributedOptimizer()",
        "/mpitrain/checkpoint/checkpoints.py": "Checkpoints()"}
reducers = weakref.WeakSet()  # of gradients; each is `open` from a backward's beginning to its end


class Place:
    """Says where the main thread is."""

    def __init__(self):
        self._file = memfile.create("stacks")
        self._lock = threading.Lock()
        self._last = "", ""

    def __call__(self):
        """Return "train.py:12 in step", the program's innermost frame, and the call it is in.

        Either is '' where there is none. Of a program that an exception has ended: its last ones.
        """
        with self._lock:
            os.lseek(self._file, 0, os.SEEK_SET)
            faulthandler.dump_traceback(self._file)
            told = os.pread(self._file, os.lseek(self._file, 0, os.SEEK_CUR), 0)
        told, thread = told.decode(errors="replace"), threading.main_thread().ident
        if not (told.endswith(_CUT_SHORT) or has_failed(told, thread)):
            self._last = innermost(told, thread), called(told, thread)
        return self._last

    def close(self):
        """Give the memory back."""
        os.close(self._file)


def innermost(told, thread):
    """Return the place in faulthandler's text that `thread`, an ident, is at. Pure."""
    first = ""
    for path, line, function in _frames(told, thread):
        place = f"{os.path.basename(path)}:{line} in {function}"
        if not is_library(path):
            return place
        first = first or place
    return "" if called(told, thread) == END else first


def called(told, thread):
    """Return the call in which the program waits there, as it is written: "comm.barrier()". Pure.

    Of ours and torch's frames below the program's own the outermost that people know counts.
    """
    call = ""
    for path, _, function in _frames(told, thread):
        if not is_library(path):
            break
        known = next((end for end in CALLS if path.endswith(end)), None)
        if known and function == "_at_exit":
            return END
        if path.endswith("/accelerate/accelerator.py") and function == "save_state":
            call = SAVE_STATE
        elif known and function == "__init__":
            call = MADE.get(known, call)
        elif known and not function.startswith(("_", "<")):  # "<module>": it is imported
            call = CALLS[known].format(function)
    return call


def has_failed(told, thread):
    """Say whether `thread` reports there what has ended the program: its frames are gone. Pure."""
    return any(path.endswith("/mpitrain/start.py") and function in ("_end", "_fail")
               for path, _, function in _frames(told, thread))


def _frames(told, thread):
    """Yield (path, line, function) of the frames of `thread`, the innermost first."""
    for line in told.partition(f"hread 0x{thread:016x} ")[2].splitlines()[1:]:
        match = _FRAME.fullmatch(line)
        if match is None:
            return
        yield match.groups()
