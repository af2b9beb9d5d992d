"""Stale: each step uses the gradients of an earlier one, whose mean has travelled meanwhile."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar

from mpitrain.comm.replicas import broadcast_optimizer_state, broadcast_parameters
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.delayed_reduce import (
    ROUND,
    Flight,
    Flights,
    check_one_at_a_time,
    evaluated,
    load,
    step_with,
)
from mpitrain.synchronizers.local_base import LocalRounds
from mpitrain.synchronizers.rank_status import OTHER, Row
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools


@dataclass(frozen=True)
class Stale:
    """Step with the mean gradients of an earlier step, which travel while the next are computed.

    steps: how much earlier. With 1 the network has the time of a whole step, and nobody waits if
    it takes no longer (Pipe-SGD); with more, a rank may be so many steps ahead of the slowest.
    start: so many first steps use their own gradients.

    All ranks have the same model after each step. The first `steps` steps change nothing; what is
    under way is used when `synchronize()` is called, at a save and at the end of `join`. A learning
    rate close to the highest that works is too high: each step of delay asks for a lower one.
    Memory: the gradients once more, and once for each of `steps`.

    Source: Li et al., Pipe-SGD (NeurIPS 2018).
    """

    steps: int = 1
    start: int = 0
    sends_gradients: ClassVar[bool] = True

    def __post_init__(self) -> None:
        checks.steps(self, steps=1, start=0)

    def check(self, size: int, compressor: Any) -> None:
        """Raise UsageError if it cannot work with the compressor."""
        if self.steps > 1:
            check_one_at_a_time(self, compressor)

    def rounds(self, tools: Tools) -> Rounds:
        """Return what the optimizer asks from step to step."""
        checks.takes_one_gradient(self, tools.optimizer)
        if tools.comm.size == 1:
            return EveryStep()
        return LocalRounds(tools, Delayed(tools, self.steps), self.start)


class Delayed:
    """The Way of it, see `apart`.

    step        1     2     3     4       steps=2
    sends       g1    g2    g3    g4
    uses                    g1    g2      g3 and g4 at the end
    """

    loose = False
    clerk = None
    drift = 0.0

    def __init__(self, tools: Tools, steps: int) -> None:
        self.level, self.over = True, False
        self.exchange = 0.0
        self._tools, self._steps = tools, steps
        self._flights = Flights(tools)
        self._count = 0
        self._fresh = False  # whether this rank has gradients of this step
        self._behind = False  # whether it has left out updates, within `join`

    @property
    def alike(self) -> bool:
        """Whether this rank has the model that others have."""
        return not self._behind

    def hold(self) -> None:
        """All begin at the same point, and stay together."""

    def update(self, step: Callable[[Any], Any], closure: Any) -> Any:
        """Leave the parameters: this step's gradients are for a later update."""
        self._fresh = True
        return evaluated(closure)

    def step(self) -> Iterator[int]:
        """Yield the one thing to do."""
        self.level = False
        yield OTHER
        self.over = self._count % ROUND == 0

    def asks(self, event: int) -> bool:
        """Say whether ranks tell each other before: when the control word is next."""
        return (self._count + 1) % ROUND == 0

    def act(self, event: int, rows: list[Row] | None) -> None:
        """Send the gradients of this step, and update with those that are due."""
        begun = time.perf_counter()
        self._count += 1
        if rows is not None and not rows[self._tools.comm.rank].trains:
            self._behind = True  # it does not know with what options the others step
        due = self._flights.receive() if len(self._flights) == self._steps else None
        self._flights.go_on()
        self._send()
        self.exchange = time.perf_counter() - begun
        if due is not None:
            self._use(due)

    def finish(self, rows: list[Row]) -> None:
        """Use all that is under way; who has left out updates takes the model of who has not."""
        while self._flights:
            self._use(self._flights.receive())
        steps = [row.steps for row in rows]
        if min(steps) < max(steps):
            comm, leader = self._tools.comm, steps.index(max(steps))
            broadcast_parameters(dict(enumerate(self._tools.params)), comm, leader)
            broadcast_optimizer_state(self._tools.optimizer, comm, leader)
        self.level, self._behind = True, False

    @property
    def resumable(self) -> bool:
        """Whether no update is in flight."""
        return self.level

    def state(self) -> dict[str, Any]:
        """Return how many steps there were."""
        return {"steps": self._count}

    def load(self, state: dict[str, Any]) -> None:
        """Go on with the next; gradients under way are of another run."""
        while self._flights:
            self._flights.put(self._flights.receive())
        self._count = state.get("steps", 0)
        self.level, self._behind = True, False

    def _send(self) -> None:
        self._flights.lay_out()
        flight = self._flights.blank()
        load(flight, self._tools.params, self._fresh)
        self._fresh = False
        self._flights.send(flight)

    def _use(self, flight: Flight) -> None:
        if flight.factor and not self._behind:
            step_with(flight, flight.factor, self._tools.optimizer, self._tools.params)
        self._flights.put(flight)
