"""Prepared: a plan, or an exchange through shared slots, done many times by native/runner.c."""

from __future__ import annotations

import ctypes
from ctypes import Structure, c_double, c_int64, c_void_p
from typing import Any

AT_ONCE, BRIEFLY, PATIENTLY = range(3)  # how long a call takes at most: see slots.h
NO_MEMORY = 2 ** (8 * ctypes.sizeof(c_void_p)) - 1  # MT_NO_MEMORY


class Call(Structure):
    """struct mt_call."""

    _fields_ = [
        ("engine", c_void_p),
        ("plan", c_void_p),
        ("comm", c_void_p),
        ("slots", c_void_p),
        ("exchange", c_void_p),
        ("seconds", c_double),
        ("spin", c_double),
        ("buffer", c_void_p),
        ("tag", c_int64),
        ("left", c_void_p),
    ]


class Prepared:
    """A Plan or an Exchange whose arguments are put together once. Only the driver uses it.

    What a call has not brought to an end has no Run before somebody asks for it.
    kept: what `call` points to; the first of it is for the Run.
    """

    __slots__ = (
        "_buffer",
        "_call",
        "_kept",
        "_plan",
        "_runner",
        "_tag",
        "_ways",
        "_where",
        "entry",
    )

    def __init__(self, runner: Any, plan: Any, kept: tuple[Any, ...], call: Call) -> None:
        self._runner, self._plan, self._kept, self._call = runner, plan, kept, call
        self._buffer = self._tag = 0  # of `call`: to write there takes longer than to look here
        self._where = ctypes.byref(call)
        library = runner.library
        # to let go of Python's lock pays only where the call may last, or offer its core to others
        brief = library.held if plan.rests and runner.polite else library
        self._ways = brief.mt_begin, brief.mt_briefly, library.mt_again
        again = getattr(runner, "again", None)  # native/again.c begins it there
        self.entry = again and again.Entry(
            ctypes.addressof(call), *library.entries, brief is not library
        )

    def start(self, buffer: int, way: int, tag: int = 0) -> bool:
        """Do it on the buffer at that address, or go on with that; say whether it has ended well.

        way: AT_ONCE, BRIEFLY, or PATIENTLY: for the seconds that it was prepared with.
        tag: of the messages of a Plan.
        """
        if buffer != self._buffer or self.entry:  # which may have written another one
            self._call.buffer = self._buffer = buffer
        if tag != self._tag:
            self._call.tag = self._tag = tag
        left = self._ways[way](self._where)
        if left is None:
            return True
        if left == NO_MEMORY:
            raise MemoryError("no memory for a collective")
        return False

    def go_on(self, way: int) -> bool:
        """Go on with what the last call has left; return whether it has ended well."""
        return self._ways[way](self._where) is None

    @property
    def ended(self) -> bool:
        """Whether the last call has left nothing."""
        return self._call.left is None

    def run(self) -> Any:
        """Return the Run of what the last call has left; `advance` moves it on from here."""
        left, self._call.left = self._call.left, None
        return self._runner.left(left, self._plan, self._kept[0])
