"""Talking: talks between real ranks, each an order of collectives with computing between them.

Phase number i of every talk travels in lane number i, in the order in which the talks began, which
is the same on all ranks: so lanes agree without a word, whichever message arrives first, and the
second phase of one bucket travels beside the first of the next. What is computed between two phases
runs in the thread that trains, when it next comes by: another bucket is full, or somebody waits.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from typing import Any

from mpitrain.compressors import ExchangeSteps, Request
from mpitrain.compressors.stats import Meter


class ExchangeWork:
    """A talk under way: the Work of what it works on."""

    crossing = None  # who waits for it has waited for the device, too

    def __init__(self, talks: Pipeline, talk: ExchangeSteps, what: str, metered: bool) -> None:
        self.what = what
        self.metered = metered  # in `Traffic`
        self.phase = -1  # the number of asks that have been submitted, less one
        self.work: Any = None  # of the last one
        self.ended = False
        self._talks = talks
        self._talk = talk

    def done(self) -> bool:
        """Say whether it has ended; it goes on as far as it can without waiting."""
        self._talks.advance()
        return self.ended

    def wait(self, timeout: float | None = None, block: bool = False) -> None:
        """Return when it has ended. Raises what the wait for a collective does."""
        self._talks.finish(self, timeout, block)

    def resume(self) -> Request | None:
        """Compute what comes after the last answer; return the next ask, None at the end."""
        try:
            return next(self._talk) if self.work is None else self._talk.send(self.work.result())
        except StopIteration:
            self.ended, self.work = True, None
            return None


class Pipeline:
    """The talks of one optimizer, in `lanes`: as many as a talk has phases.

    meter: counts bytes, and seconds of computing. lockstep: a phase begins where the program waits
    or calls `turn`, and not as soon as it could: for what may still be under way when the program
    ends, where a phase that only some ranks have begun would never end.
    """

    def __init__(self, lanes: Sequence[Any], meter: Meter, lockstep: bool = False) -> None:
        self._lanes = lanes
        self._meter = meter
        self._lockstep = lockstep
        self._under_way: deque[ExchangeWork] = deque()

    def begin(self, talk: ExchangeSteps, what: str, metered: bool = True) -> ExchangeWork:
        """Begin a talk, behind all that were begun before; return its Work. Collective."""
        if not self._lockstep:
            self.advance()
        one = ExchangeWork(self, talk, what, metered)
        self._under_way.append(one)
        self._go_on(one)
        return one

    def advance(self) -> None:
        """Compute what can be computed, and submit what follows, without waiting."""
        going = True
        while going:
            going, reached = False, len(self._lanes)  # the phase that all earlier ones have reached
            for one in [each for each in self._under_way if not each.ended]:
                if one.phase < reached and one.work.done():
                    self._go_on(one)
                    going = True
                if not one.ended:
                    reached = min(reached, one.phase)
            while self._under_way and self._under_way[0].ended:
                self._under_way.popleft()

    def next_phase(self) -> None:
        """Let each talk under way end its phase, and begin the next one. Collective.

        For what travels while nobody waits: whenever a program ends there, all ranks have begun the
        same phases.
        """
        for one in list(self._under_way):
            if not one.ended:
                one.work.wait(block=True)
                self._go_on(one)

    def finish(self, one: ExchangeWork, timeout: float | None, block: bool) -> None:
        """Return when `one` has ended. What is furthest behind holds up the rest, so that first."""
        while not one.ended:
            self.advance()
            if not one.ended:
                behind = min(
                    (each for each in self._under_way if not each.ended),
                    key=lambda each: each.phase,
                )
                behind.work.wait(timeout, block=block)

    def wait_all(self) -> None:
        """Return when all talks have ended. Collective."""
        for one in list(self._under_way):
            self.finish(one, None, True)

    def _go_on(self, one: ExchangeWork) -> None:
        begun = time.perf_counter()
        ask = one.resume()
        self._meter.seconds += (time.perf_counter() - begun) * one.metered
        if ask is None:
            return
        one.phase += 1
        lane = self._lanes[one.phase]
        if one.metered:
            self._meter.ask(ask.collective, ask.message.nbytes)
        if ask.collective == "all_reduce":
            one.work = lane.all_reduce(ask.message, op="mean", what=one.what)
        elif ask.collective in ("broadcast", "swap"):
            one.work = getattr(lane, ask.collective)(ask.message, ask.peer, what=one.what)
        else:
            one.work = getattr(lane, ask.collective)(ask.message.view(-1), what=one.what)
