"""Turns: of ranks that are threads one computes at a time, until it must wait for another.

Threads that all want to compute take Python from each other at every operation. For ranks that wait
for nothing but each other's calls, see `Meeting`. What they compute is the same with and without.
"""

from __future__ import annotations

import threading
from collections import deque


class Turns:
    """Whose turn it is, of `size` threads: first come, first served."""

    def __init__(self, size: int) -> None:
        self.lock = threading.Lock()
        self.gates = [shut() for _ in range(size)]  # at which the threads begin
        self.ready = deque(self.gates)
        self.waiting: set[Call] = set()
        self.hand_on()

    def take(self, rank: int) -> None:
        """Begin a thread: return when it is its turn."""
        self.gates[rank].acquire()

    def give(self) -> None:
        """End it: let the next go on."""
        with self.lock:
            self.hand_on()

    def hand_on(self) -> None:
        """Let the next go on. With `lock` held."""
        if not self.ready:  # nobody is left who could bring what the others wait for
            for call in list(self.waiting):
                call.open()
        if self.ready:
            self.ready.popleft().release()


class Call:
    """What threads wait for: a threading.Event that hands on the turn meanwhile."""

    def __init__(self, turns: Turns) -> None:
        self._turns = turns
        self._gates: list[threading.Lock] = []
        self._open = False

    def set(self) -> None:
        """Let all go on that wait, when it is their turn."""
        with self._turns.lock:
            self.open()

    def open(self) -> None:
        """Do so with the lock of the turns held."""
        self._open = True
        self._turns.ready.extend(self._gates)
        self._gates.clear()
        self._turns.waiting.discard(self)

    def wait(self, seconds: float) -> bool:
        """Return when it is set, or when nobody is left who could set it."""
        with self._turns.lock:
            if self._open:
                return True
            gate = shut()
            self._gates.append(gate)
            self._turns.waiting.add(self)
            self._turns.hand_on()
        gate.acquire()
        return True


def shut() -> threading.Lock:
    """Return a lock that is taken."""
    lock = threading.Lock()
    lock.acquire()
    return lock
