"""Backup: a step goes on without the last ranks, whose gradients count later, or not at all."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from math import inf
from typing import Any, ClassVar

from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks, optimizer_state
from mpitrain.synchronizers.background import DONE, Clerk, Said, training
from mpitrain.synchronizers.delayed_reduce import (
    Flight,
    Flights,
    evaluated,
    finish,
    load,
    step_with,
)
from mpitrain.synchronizers.local_base import LocalRounds
from mpitrain.synchronizers.rank_status import Row
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools

BEHIND = 8  # steps: how far a rank may be behind the others, which then wait; it keeps the means
SLOW = 2  # times in a row that a rank was late: from then on nobody waits for it


@dataclass(frozen=True)
class Backup:
    """Average gradients in every step, but go on without ranks that are late.

    ranks: how many may be missing. grace: how much longer the others wait for them once they are
    enough, as a share of the time of a step; not for a rank that has been late twice in a row.
    late: what becomes of gradients that come after that. "next": they count in the step that is
    open then; "drop": they do not, and a rank that is always slower trains for nothing.
    start: so many first steps wait for all.

    All ranks make the same steps, so they have the same model after each; a rank that was late
    makes several at a time, which `optimizer.steps` counts: let your loops end by that. They step
    with the learning rate, and the like, of who has called step() most often.
    Memory: the gradients three times; on a rank that is late up to 8 times more.

    Source: Chen et al., Revisiting distributed synchronous SGD (2016), for "drop"; Li et al.,
    Taming unbalanced training workloads with partial collective operations (PPoPP 2020).
    """

    ranks: int = 1
    grace: float = 0.1
    late: str = "next"
    start: int = 0
    sends_gradients: ClassVar[bool] = True
    own_pace: ClassVar[bool] = True

    def __post_init__(self) -> None:
        checks.steps(self, start=0)
        if type(self.ranks) is not int or self.ranks < 1:
            raise UsageError(
                f"Backup(ranks={self.ranks!r}): give how many ranks may be missing, at least 1"
            )
        checks.between(self, grace=(0.0, inf))
        check_choice("late", self.late, ("next", "drop"))

    def check(self, size: int, compressor: Any) -> None:
        """Raise UsageError if it cannot work between `size` ranks."""
        if 1 < size <= self.ranks:
            raise UsageError(
                f"Backup(ranks={self.ranks}) on {size} ranks: nobody would be left to "
                f"wait for; give at most {size - 1}"
            )

    def rounds(self, tools: Tools) -> Rounds:
        """Return what the optimizer asks from step to step."""
        checks.takes_one_gradient(self, tools.optimizer)
        if tools.comm.size == 1:
            return EveryStep()
        return LocalRounds(tools, Partial(tools, self), self.start)


class Mean:
    """The mean of a step, and what all are to step with."""

    def __init__(self, flight: Flight, factor: float, numbers: tuple[float, ...]) -> None:
        self.flight, self.factor, self.numbers = flight, factor, numbers


class Partial:
    """The Way of it, see `apart`. A rank hands its gradients to its clerk, and gets back means.

    clerks       mean 1      mean 2      mean 3      mean 4
    fast ranks   1: step     2: step     3: step     4: step
    slow rank                            1: step step step      its gradients are in mean 3
    """

    alike = loose = False
    drift = 0.0

    def __init__(self, tools: Tools, option: Backup) -> None:
        self.level, self.over = True, False
        self.exchange = 0.0
        self.clerk = Clerk(tools, self._say, self._act, self._use)
        self._tools, self._option = tools, option
        self._flights = Flights(tools)
        self._fresh = False
        self._calls = 0  # of step(), on this rank
        # shared with the clerk, under its `news`:
        self._given: Flight | None = None
        self._missed = False  # whether a step has gone on without that
        self._numbers = optimizer_state.told(tools.optimizer)
        self._means: deque[Mean] = deque()
        self._enough = 0.0  # when enough ranks were there; 0: they are not
        self._timely = set(range(tools.comm.size))  # who was there for the last mean
        self._late = [0] * tools.comm.size  # times in a row, of each rank
        self._step = 0.0  # seconds of the last step
        self._since = time.monotonic()  # the last mean

    # -- the rank --------------------------------------------------------------------------------

    def hold(self) -> None:
        """All ranks begin at the same point."""
        self._flights.lay_out()

    def update(self, step: Callable[[Any], Any], closure: Any) -> Any:
        """Leave the parameters until the mean is there."""
        self._fresh = True
        return evaluated(closure)

    def step(self) -> Iterator[int]:
        """Hand in this step's gradients, and make all steps that there are means for."""
        begun = time.perf_counter()
        if self._flights.grown(self.level):
            self._flights.lay_out()
        self.level = False
        self._hand_in()
        self.clerk.begin()  # its first table is to say that this rank is there: all wait for that
        self.clerk.wait(lambda: self._given is None and not self._means)
        self.over = self.clerk.due
        self.exchange = time.perf_counter() - begun
        yield from ()

    def asks(self, event: int) -> bool:
        """There is no event but the control word."""
        return True

    def act(self, event: int, rows: list[Row] | None) -> None:
        """Nothing is due between two control words."""

    def finish(self, rows: list[Row]) -> None:
        """All have made the same steps; let schedulers stand where they are farthest."""
        optimizer_state.take_over(self._tools, [row.steps for row in rows])
        self._calls, self.level = int(max(row.steps for row in rows)), True

    @property
    def resumable(self) -> bool:
        """Whether no update is in flight."""
        return self.level

    def state(self) -> dict[str, Any]:
        """There is nothing to return."""
        return {}

    def load(self, state: dict[str, Any]) -> None:
        """Go on with the next step; means that are still to be used are of another run."""
        if not self.level:
            self.clerk.gather(done=False)
        self.level = True

    def _hand_in(self) -> None:
        """Give the gradients of this step to the clerk."""
        with self.clerk.news:
            flight = self._flights.blank()
        load(flight, self._tools.params, self._fresh)
        finish(flight.replica)
        self._fresh = False
        with self.clerk.news:
            self._calls += 1
            self._numbers = optimizer_state.told(self._tools.optimizer)
            self._given, self._missed = flight, False
            if self._means:
                self._miss()
        self.clerk.tell_soon()

    def _use(self) -> None:
        """Make the steps whose means are there."""
        while self._means:
            mean = self._means[0]
            if mean.factor:
                with optimizer_state.stepping(self._tools.optimizer, mean.numbers):
                    step_with(mean.flight, mean.factor, self._tools.optimizer, self._tools.params)
                finish(mean.flight.replica)
            with self.clerk.news:
                self._means.popleft()
                self._flights.put(mean.flight)
                self.clerk.made += bool(mean.factor)
                self.clerk.news.notify_all()

    # -- its clerk -------------------------------------------------------------------------------

    def _miss(self) -> None:
        """A step has gone on without what is handed in. With `news`."""
        self.clerk.late += not self._missed
        self._missed = True
        if self._option.late == "drop" and self._given is not None:  # it waits, to begin with them
            load(self._given, self._tools.params, False)

    def _say(self, place: int) -> Said:
        control = self._tools.comm.control
        spent = time.monotonic() - self._enough if self._enough and self._step else -1.0
        return Said(
            place,
            self._given is not None,
            self._calls,
            control.stop or control.save,
            spent >= self._option.grace * self._step,
            self._numbers,
        )

    def _act(self, table: list[Said]) -> bool:
        """Make a mean if enough ranks are there."""
        here = [rank for rank, row in enumerate(table) if row.given]
        waited = training(table)
        missing = set(waited) - set(here)
        if not here or len(missing) > self._option.ranks:
            return False
        awaited = {rank for rank in missing & self._timely if self._late[rank] < SLOW}
        if awaited and not any(row.late for row in table):
            self._enough = self._enough or time.monotonic()
            return False
        for rank in here:
            self._late[rank] = 0 if rank in self._timely else self._late[rank] + 1
        self._enough, self._timely = 0.0, set(here)
        mine = self._tools.comm.rank in here
        with self.clerk.news:
            self.clerk.news.wait_for(lambda: len(self._means) < BEHIND)
            flight = self._given if mine else self._flights.blank()
        assert flight is not None
        if not mine:
            load(flight, self._tools.params, False)
        self._flights.send(flight)
        self._flights.receive()
        leader = max(here, key=lambda rank: (table[rank].steps, -rank))
        self._hand_out(flight, mine, sum(row.place != DONE for row in table), table[leader].more)
        return True

    def _hand_out(
        self, flight: Flight, mine: bool, active: int, numbers: tuple[float, ...]
    ) -> None:
        """Let the rank have the mean. mine: its own gradients are in it."""
        size, came = self._tools.comm.size, float(flight.told[0])
        # who comes alone, for the others have gone to a meeting, is not to count for them
        factor = size / max(came, min(active, size - self._option.ranks)) if came else 0.0
        now = time.monotonic()
        with self.clerk.news:
            self._step = min(now - self._since, 2 * self._step or inf)  # a pause is no step
            self._since = now
            self._means.append(Mean(flight, factor, numbers))
            if mine:
                self._given = None
            elif self._given is not None:
                self._miss()
            self.clerk.bring()
