"""Meeting: where ranks that are threads come together, see `mpitrain.comm.threaded`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch

from mpitrain.comm.turns import Call, Turns
from mpitrain.errors import Timeout


class Meeting:
    """Where the n-th call in one lane of every rank comes together.

    lazy: nothing arrives before a rank waits for it, and until then what is under way holds NaN: so
    that nobody reads it too early. turns: one rank at a time computes, see there.
    """

    def __init__(self, size: int, lazy: bool, seconds: int, turns: Turns | None = None) -> None:
        self.size = size
        self.turns = turns
        self.lazy = lazy
        self.seconds = seconds
        self.calls: dict[Hashable, Entry] = {}
        self.lock = threading.RLock()
        self.groups: dict[Hashable, Meeting] = {}
        self.gone: set[int] = set()  # ranks whose programs have ended: they will not come
        self.over = False  # a rank has failed: neither will it

    def group(self, key: Hashable, size: int) -> Meeting:
        """Return the Meeting of some of the ranks, the same for all that name it `key`."""
        with self.lock:
            return self.groups.setdefault(key, Meeting(size, self.lazy, self.seconds, self.turns))

    def submit(
        self,
        key: Hashable,
        rank: int,
        call: Any,
        value: Any,
        combine: Callable[[Sequence[Any]], None],
    ) -> Work:
        """Bring this rank's `value`; combine(values) is called once, with those of all ranks."""
        with self.lock:
            entry = self.calls.setdefault(key, Entry(call, combine, self.turns))
            if self.over:
                entry.complete.set()
            assert entry.call == call, f"{key}: rank {rank} calls {call}, others {entry.call}"
            entry.submit(rank, value, self.lazy)
            if self.gone - entry.values.keys():
                entry.complete.set()
            if len(entry.values) == self.size:
                del self.calls[key]
                entry.complete.set()
                if not self.lazy:
                    entry.end()
        return Work(self, entry, key)

    def leave(self, rank: int) -> None:
        """The program of `rank` has ended: let nobody wait for what it has not submitted."""
        with self.lock:
            self.gone.add(rank)
            for entry in self.calls.values():
                if rank not in entry.values:
                    entry.complete.set()

    def end(self) -> None:
        """A rank has failed: let nobody wait for it."""
        with self.lock:
            self.over = True
            for entry in self.calls.values():
                entry.complete.set()
            for group in self.groups.values():
                group.end()


class Entry:
    """One call of all ranks."""

    def __init__(
        self, call: Any, combine: Callable[[Sequence[Any]], None], turns: Turns | None
    ) -> None:
        self.call, self.combine = call, combine
        self.values: dict[int, Any] = {}
        self.kept: dict[int, torch.Tensor] = {}
        # one each: nobody wakes for the calls of others
        self.complete = Call(turns) if turns else threading.Event()
        self.done = False

    def submit(self, rank: int, value: Any, lazy: bool) -> None:
        """Note what a rank has brought."""
        self.values[rank] = value
        if lazy and torch.is_tensor(value) and value.is_floating_point():
            self.kept[rank] = value.clone()
            value.fill_(float("nan"))

    def end(self) -> None:
        """All are there: combine them."""
        for rank, value in self.kept.items():
            self.values[rank].copy_(value)
        self.combine([self.values[rank] for rank in sorted(self.values)])
        self.values, self.kept = dict.fromkeys(self.values), {}  # nobody's memory is held
        self.done = True


class Work:
    """What an asynchronous verb returns. value: the result, if it is not what was brought."""

    crossing = None  # no device is waited for
    ended = property(lambda self: self.entry.done)

    def __init__(self, meeting: Meeting, entry: Entry, key: Hashable, value: Any = None) -> None:
        self.meeting, self.entry, self.key, self.value = meeting, entry, key, value

    def done(self) -> bool:
        """Say whether it has ended."""
        return self.entry.done

    def wait(self, timeout: float | None = None, block: bool = False) -> None:
        """Return when it has ended. Raises Timeout."""
        for _ in range(self.meeting.seconds):  # one by one: while the process is stopped none ends
            if self.entry.complete.wait(1):
                break
        with self.meeting.lock:
            if len(self.entry.values) < self.meeting.size:
                ended = sorted(self.meeting.gone - self.entry.values.keys())
                raise Timeout(
                    f"{self.key}: only ranks {sorted(self.entry.values)} came"
                    + (f"; the programs of ranks {ended} have ended" if ended else "")
                )
            if not self.entry.done:
                self.entry.end()

    def result(self) -> Any:
        """Wait, and return the result."""
        self.wait()
        return self.value
