"""SSP: stale-synchronous parallel; a rank may be some steps ahead of the slowest, and no more."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from mpitrain.comm.replicas import broadcast_parameters
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.delayed_reduce import ROUND, Flights, check_one_at_a_time, fill
from mpitrain.synchronizers.local_base import LocalRounds
from mpitrain.synchronizers.rank_status import OTHER, Row
from mpitrain.synchronizers.replica import Flats
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools


@dataclass(frozen=True)
class SSP:
    """Let ranks run ahead of the slowest by a few steps, where now one is slow and now another.

    bound: by how many steps at most. A rank's own updates are in its model at once, those of a
    step of all ranks as soon as the last has made it.
    start: so many first steps average gradients.

    What travels are the updates that each rank's own optimizer makes, and a step moves the common
    model by their mean. When a mean arrives depends on time: two runs differ. A rank that is always
    slower holds up the others all the same.
    Memory: the parameters 3 times, and twice more for each step of `bound`.

    Source: Ho et al., More effective distributed ML via a stale synchronous parallel parameter
    server (NIPS 2013); here all-reduces take the server's place.
    """

    bound: int = 3
    start: int = 0

    def __post_init__(self) -> None:
        checks.steps(self, bound=0, start=0)

    def check(self, size: int, compressor: Any) -> None:
        """Raise UsageError if it cannot work with the compressor."""
        if self.bound:
            check_one_at_a_time(self, compressor)

    def rounds(self, tools: Tools) -> Rounds:
        """Return what the optimizer asks from step to step."""
        if tools.comm.size == 1:
            return EveryStep()
        return LocalRounds(tools, Bounded(tools, self.bound), self.start)


class Bounded:
    """The Way of it, see `apart`.

        model of a rank  =  the mean updates of the steps that all have made
                          + its share of later ones, which they will have in the common model

    It is kept in the wide numbers of the anchors of a Replica; those of several ranks add up to the
    same but for rounding, which ends where they meet.
    """

    alike = loose = False
    clerk = None
    drift = 0.0

    def __init__(self, tools: Tools, bound: int) -> None:
        self.level, self.over = True, False
        self.exchange = 0.0
        self._tools, self._bound = tools, bound
        self._flights = Flights(tools)
        self._own: deque[Flats] = deque()  # this rank's updates in what is under way
        self._count = 0
        self._moved = False  # whether this rank has made an update in this step

    def hold(self) -> None:
        """Note where all ranks are."""
        self._flights.lay_out()
        self._flights.replica.hold()

    def update(self, step: Callable[[Any], Any], closure: Any) -> Any:
        """Take a step of this rank's own."""
        self._take_in()
        self._moved = True
        return step(closure)

    def step(self) -> Iterator[int]:
        """Yield the one thing to do."""
        self.level = False
        yield OTHER
        self.over = self._count % ROUND == 0

    def asks(self, event: int) -> bool:
        """Say whether ranks tell each other before: when the control word is next."""
        return (self._count + 1) % ROUND == 0

    def act(self, event: int, rows: list[Row] | None) -> None:
        """Send this step's update, and use what is there; wait for what is too old."""
        begun = time.perf_counter()
        self._count += 1
        self._take_in()
        self._send()
        while len(self._flights) > self._bound or self._flights.here():
            self._land()
        self._flights.replica.back()
        self.exchange = time.perf_counter() - begun

    def finish(self, rows: list[Row]) -> None:
        """Use all that is under way. Then ranks differ by rounding, and take rank 0's model."""
        self._land_all()
        broadcast_parameters(dict(enumerate(self._tools.params)), self._tools.comm)
        self._tools.meter.send(sum(param.nbytes for param in self._tools.params), 1)
        self._flights.replica.hold()
        self.level = True

    @property
    def resumable(self) -> bool:
        """Whether no update is in flight."""
        return self.level

    def state(self) -> dict[str, Any]:
        """Return how many steps there were."""
        return {"steps": self._count}

    def load(self, state: dict[str, Any]) -> None:
        """Go on with the next; updates under way are of another run."""
        while self._flights:
            self._land()
        self._count, self.level = state.get("steps", 0), True

    def _take_in(self) -> None:
        """Make room if parameters are trained that were frozen before.

        On all ranks in the same step, but some may be here earlier in it: nothing is sent.
        """
        if self._flights.outgrown:
            self._land_all()
            self.hold()

    def _land_all(self) -> None:
        while self._flights:
            self._land()
        self._flights.replica.back()

    def _send(self) -> None:
        """Send how far this rank has moved in the step."""
        flight, anchors = self._flights.blank(), self._flights.replica.anchors
        fill(
            flight, [self._tools.params[slot.index].detach() for slot in flight.replica.arena.slots]
        )
        for kind, flat in flight.flats.items():
            flat.sub_(anchors[kind])
            anchors[kind].add_(flat, alpha=1 / self._tools.comm.size)
        self._own.append({kind: flat.clone() for kind, flat in flight.flats.items()})
        flight.told.zero_()
        flight.told[0] = self._moved
        self._moved = False
        self._flights.send(flight)

    def _land(self) -> None:
        """Put the mean update of a step in the place of this rank's share of it."""
        flight, own = self._flights.receive(), self._own.popleft()
        for kind, anchor in self._flights.replica.anchors.items():
            anchor.add_(flight.flats[kind], alpha=flight.factor)
            anchor.sub_(own[kind], alpha=1 / self._tools.comm.size)
        self._flights.put(flight)
