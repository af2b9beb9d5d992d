"""Cores: a clock on which the thread that trains and the messages of a rank share its cores.

    thread      computes, or waits: for layers on a GPU, or for a message
    messages    one at a time; each takes its time on the links, and some work of the processor

Where the cores do not do for both, each gets half, or what the other one leaves.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import NamedTuple

LEAST = 1e-12  # seconds: less is what rounding has left over


class Message(NamedTuple):
    """What travels in so many seconds if nothing else needs the cores.

    work: seconds of one core in them.
    """

    seconds: float
    work: float = 0.0
    nbytes: int = 0


class Clock:
    """Of one rank, where all are alike: `now` is that of the thread that trains.

    cores: what the rank has for both.
    """

    def __init__(self, cores: float = inf) -> None:
        self.now = 0.0
        self._cores = cores
        self._under_way: deque[Arrival] = deque()

    def compute(self, seconds: float) -> None:
        """Let the thread do what takes so long on a core of its own."""
        while seconds > LEAST:
            thread, travel = shared(self._cores, self._load())
            seconds -= thread * self._pass(seconds / thread, travel)

    def wait_until(self, moment: float) -> None:
        """Let the thread wait."""
        while self.now < moment - LEAST:
            self._pass(moment - self.now, 1.0)

    def wait_for(self, sent: Arrival) -> None:
        """Let the thread wait for a message."""
        while not sent.done():
            self._pass(inf, 1.0)

    def all_reduce(self, message: Message, op: str, what: str) -> Arrival:
        """Let a message travel behind those that have left; return its Work."""
        sent = Arrival(self, message)
        if not sent.done():
            self._under_way.append(sent)
        return sent

    def _load(self) -> float:
        """Return how many cores the message under way keeps busy, if it can."""
        if not self._under_way:
            return 0.0
        message = self._under_way[0].message
        return message.work / message.seconds

    def _pass(self, seconds: float, travel: float) -> float:
        """Let so many pass, or until a message arrives; return how many did."""
        if self._under_way:
            first = self._under_way[0]
            seconds = min(seconds, first.left / travel)
            first.left -= seconds * travel
            if first.done():
                self._under_way.popleft()
        self.now += seconds
        return seconds


class Arrival:
    """The Work of a message. left: the seconds that it still needs at full speed."""

    def __init__(self, clock: Clock, message: Message) -> None:
        self.message, self.left = message, message.seconds
        self._clock = clock

    def done(self) -> bool:
        """Say whether it has arrived."""
        return self.left <= LEAST

    def wait(self, timeout: float | None, block: bool) -> None:
        """Return when it has."""
        self._clock.wait_for(self)

    def result(self) -> None:
        """Nothing is in it."""


def shared(cores: float, load: float) -> tuple[float, float]:
    """Return how fast a thread computes beside messages, and how fast these travel: 1 at best.

    load: the cores that messages keep busy by themselves.
    """
    alone = min(1.0, cores)
    if alone + load <= cores:
        return alone, 1.0
    load = min(load, cores)
    thread = min(alone, max(cores - load, cores / 2))
    return thread, min(1.0, (cores - thread) / load)
