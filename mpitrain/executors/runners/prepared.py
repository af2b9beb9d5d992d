"""Builds the arguments of native/runner.c once, for a plan or shared-memory exchange run often."""

from __future__ import annotations

import ctypes
from ctypes import Structure, c_double, c_int64, c_void_p
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mpitrain.executors.runners.native import NativeRun, NativeRunner
    from mpitrain.executors.runners.plan import Plan

# How long a native call may block; see native/slots.h. PATIENTLY is up to `NativeCall.seconds`.
AT_ONCE, BRIEFLY, PATIENTLY = range(3)
NO_MEMORY = 2 ** (8 * ctypes.sizeof(c_void_p)) - 1  # MT_NO_MEMORY


class NativeCall(Structure):
    """struct mt_call. `left` points to the run that the last call left unfinished."""

    _fields_ = [
        *((name, c_void_p) for name in ("engine", "plan", "comm", "slots", "exchange")),
        ("seconds", c_double),
        ("spin", c_double),
        ("buffer", c_void_p),
        ("tag", c_int64),
        ("left", c_void_p),
    ]


class Prepared:
    """A reusable native call, for the driver thread only. `keep` owns what `call` points to."""

    def __init__(self, runner: NativeRunner, plan: Plan, keep: Any, call: NativeCall) -> None:
        self._runner, self._plan, self._keep, self._call = runner, plan, keep, call
        self._buffer = self._tag = 0  # comparing these is faster than writing to the struct
        self._pointer = ctypes.byref(call)
        library = runner.library
        # Releasing the GIL is worth its cost only if the call may block or yield the core.
        brief = library.held if plan.rests and runner.polite else library
        self._by_mode = brief.mt_begin, brief.mt_briefly, library.mt_again
        again = getattr(runner, "again", None)
        address = ctypes.addressof(call)
        self.entry = again and again.Entry(address, *library.entries, brief is not library)

    def start(self, buffer: int, mode: int, tag: int = 0) -> bool:
        """Start or resume the call on the buffer at that address; return whether it succeeded."""
        if buffer != self._buffer or self.entry:  # native/again.c may have set another buffer
            self._call.buffer = self._buffer = buffer
        if tag != self._tag:
            self._call.tag = self._tag = tag
        unfinished = self._by_mode[mode](self._pointer)
        if unfinished is None:
            return True
        if unfinished == NO_MEMORY:
            raise MemoryError("no memory for a collective")
        return False

    def resume(self, mode: int) -> bool:
        return self._by_mode[mode](self._pointer) is None

    @property
    def ended(self) -> bool:
        return self._call.left is None

    def run(self) -> NativeRun:
        """Hand the unfinished call to the runner, whose `advance` continues it."""
        unfinished, self._call.left = self._call.left, None
        return self._runner.left(unfinished, self._plan, self._keep[0])
