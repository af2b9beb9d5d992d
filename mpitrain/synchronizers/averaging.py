"""Averaging: rounds of several steps, after which ranks learn the mean of how far all have moved.

    steps      1  2  3  4 | 5  6  7  8 | ...    every=4: they meet after step 4, 8, ...
    delay=1                *                    the mean of step 4 arrives after step 5
    parts=2       a     b      a     b          each half of the parameters has its own rounds

What the mean does to the common point, and to the parameters of each rank, is the method's: a Rule.
The plain one takes the mean for the new common point, and all go on from there.

Pace: how many steps a round has, and how many the next one will have.

Fixed; growing by so many from round to round; less as the loss falls (AdaComm); or as many as it
takes for the exchange to cost only so much of the time, which the first rounds tell. What it goes
by comes from the register, so all ranks conclude the same.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from math import ceil, isfinite, sqrt
from typing import Any, Protocol

from mpitrain.comm.replicas import broadcast_parameters
from mpitrain.synchronizers.optimizer_state import average_optimizer_state, level
from mpitrain.synchronizers.rank_status import OTHER, Row
from mpitrain.synchronizers.replica import Flats, Replica, dealt, trained
from mpitrain.synchronizers.rounds import Tools


class Rule(Protocol):
    """What becomes of the mean move, which the arena of a Replica holds."""

    levels: bool  # whether all ranks have the same parameters after `land`
    keeps: bool  # whether `land` needs what this rank has sent

    def land(self, replica: Replica, mine: Flats | None) -> None:
        """Set the parameters after a round."""

    def finish(self, replica: Replica) -> None:
        """Set those of all ranks to the same."""


class Plain:
    """All go on from the mean."""

    levels = True
    keeps = False

    def land(self, replica: Replica, mine: Flats | None) -> None:
        """Take the mean for the common point, and go there."""
        replica.settle()

    def finish(self, replica: Replica) -> None:
        """Do the same."""
        replica.settle()


class Share:
    """Some of the parameters, whose moves travel together."""

    def __init__(self, replica: Replica, transport: Any, rule: Rule) -> None:
        self.replica, self.rule = replica, rule
        self.left = 0  # steps until the mean is used; 0: nothing is under way
        self.drift = 0.0
        self._transport = transport
        self._mine: Flats | None = None
        self._length = 0.0  # of this rank's move

    def send(self, factor: float, keeps: bool) -> None:
        """Submit how far this rank has moved. factor: see `Averaging._factor`."""
        replica, transport = self.replica, self._transport
        replica.measure()
        self._length = replica.length()
        self._mine = replica.copied() if keeps else None
        if factor != 1:
            for flat in replica.arena.flats.values():
                flat.mul_(factor)
        transport.begin(replica.arena, False)
        for part in replica.arena.parts:
            part.work = transport.start(part)
        transport.residuals.commit()

    def go_on(self, delay: int) -> None:
        """A step has been made meanwhile: half-way messages that come in two phases go on."""
        self.left -= 1
        if self.left == delay // 2 > 0:
            self._transport.turn()

    def receive(self) -> Flats | None:
        """Wait until the arena holds the mean; return what this rank has sent, if it was kept."""
        for part in self.replica.arena.parts:
            part.work.wait(block=True)
            part.work = None
        common = self.replica.length()
        self.drift = max(self._length**2 - common**2, 0.0) ** 0.5 / common if common else 0.0
        mine, self._mine, self.left = self._mine, None, 0
        return mine


class Averaging:
    """The Way of local SGD and its kin, see `apart`.

    rule(): a new Rule; each share has its own. parts: into how many shares the parameters are
    dealt. delay: steps between sending and using. moments: after so many rounds the state of the
    optimizers is averaged, too; 0: never.
    """

    alike = loose = False
    clerk = None

    def __init__(
        self,
        tools: Tools,
        pace: Pace,
        rule: Callable[[], Rule] = Plain,
        parts: int = 1,
        delay: int = 0,
        moments: int = 0,
    ) -> None:
        self.level, self.over = True, False
        self.exchange = 0.0
        self._tools, self._pace, self._rule = tools, pace, rule
        self._parts, self._delay, self._moments = parts, delay, moments
        self._shares: list[Share] = []
        self._age = 0  # steps of the round under way
        self._rounds = 0
        self._common = False  # whether the ranks are known to have the same common point
        self._loaded: dict[int, Any] = {}  # the common point of a state saved within a round

    @property
    def resumable(self) -> bool:
        """Whether no all-reduce is in flight."""
        return not any(share.left for share in self._shares)

    @property
    def drift(self) -> float:
        """How far this rank went beside the mean, of the share for which that was farthest."""
        return max((share.drift for share in self._shares), default=0.0)

    def hold(self) -> None:
        """Note where all ranks are."""
        if not self._shares:
            params = self._tools.params
            for order in dealt(params, trained(params), self._parts):
                self._shares.append(
                    Share(
                        Replica(params, self._tools.codes, order), self._tools.carry(), self._rule()
                    )
                )
        for share in self._shares:
            share.replica.hold_at(self._loaded)
        self._common, self._loaded = False, {}

    def update(self, step: Callable[[Any], Any], closure: Any) -> Any:
        """Take a step of this rank's own."""
        return step(closure)

    def step(self) -> Iterator[int]:
        """Yield 2 i to send share i, 2 i + 1 to use what has come of it; from OTHER on."""
        self._age += 1
        self.level, every = False, self._pace.every
        ends = self._age >= every
        for number, share in enumerate(self._shares):
            if share.left:
                share.go_on(self._delay)
                if share.left == 0:
                    yield OTHER + 2 * number + 1
        for number in range(self._parts):
            if self._age == (number + 1) * every // self._parts:
                yield OTHER + 2 * number
        self.over = ends

    def asks(self, event: int) -> bool:
        """Say whether ranks tell each other before: when they send."""
        return (event - OTHER) % 2 == 0

    def act(self, event: int, rows: list[Row] | None) -> None:
        """Send a share, or use it."""
        number, lands = divmod(event - OTHER, 2)
        share = self._shares[number]
        if lands:
            self._land(share)
            return
        self._agree()
        self._follow_unfrozen()
        begun = time.perf_counter()
        share.send(self._factor(rows), share.rule.keeps)
        if self._delay:
            share.left = self._delay
        else:
            self._land(share)
            self.exchange = time.perf_counter() - begun
        if number == self._parts - 1:
            self._end_round(rows or [])

    def finish(self, rows: list[Row]) -> None:
        """Use what is under way, then let all ranks meet for everything."""
        for share in self._shares:
            if share.left:
                self._land(share)
        self._agree()
        self._follow_unfrozen()
        factor = self._factor(rows)
        for share in self._shares:
            share.send(factor, keeps=False)
        for share in self._shares:
            share.receive()
            share.rule.finish(share.replica)
        self.level, self._age = True, 0

    def state(self) -> dict[str, Any]:
        """Return the period; within a round also the position and the common point."""
        state = {"pace": self._pace.state(), "rounds": self._rounds}
        if not self.level:
            state["age"] = self._age
            state["anchors"] = self._loaded or {
                index: anchor
                for share in self._shares
                for index, anchor in share.replica.anchors_by_index().items()
            }
        return state

    def load(self, state: dict[str, Any]) -> None:
        """Resume from `state`; all-reduces in flight belong to another run and are dropped."""
        for share in self._shares:
            if share.left:
                share.receive()
        self._pace.load(state.get("pace", {}))
        self._rounds = state.get("rounds", 0)
        self._age = min(state.get("age", 0), self._pace.every - 1)  # the period may be shorter now
        self._loaded, self.level = state.get("anchors", {}), "age" not in state

    def _agree(self) -> None:
        """Take rank 0's common point: a forward that changes weights has given each its own."""
        if not self._common:
            anchors = [flat for share in self._shares for flat in share.replica.anchors.values()]
            broadcast_parameters(dict(enumerate(anchors)), self._tools.comm)
        self._common = True

    def _follow_unfrozen(self) -> None:
        """Take in parameters that were frozen when the shares were made. On all ranks at once."""
        params, tools = self._tools.params, self._tools
        known = {slot.index for share in self._shares for slot in share.replica.arena.slots}
        new = [i for i in trained(params) if i not in known]
        if not new or any(share.left for share in self._shares):
            return
        tools.meter.send(level([params[i] for i in new], tools.comm), 2)
        last = self._shares[-1]
        replica = Replica(
            params, tools.codes, [*(slot.index for slot in last.replica.arena.slots), *new]
        )
        replica.hold_at(last.replica.anchors_by_index())
        last.replica = replica

    def _land(self, share: Share) -> None:
        share.rule.land(share.replica, share.receive())
        self.level = share.rule.levels and self._parts == 1 and not self._delay

    def _end_round(self, rows: list[Row]) -> None:
        self._pace.note(rows)
        self._age = 0  # on ranks that are done with their batches, too
        self._rounds += 1
        if self._moments and self._rounds % self._moments == 0:
            self._tools.meter.send(
                average_optimizer_state(self._tools.optimizer, self._tools.comm), 2
            )

    def _factor(self, rows: list[Row] | None) -> float:
        """Return by what moves are multiplied so that their mean is that of the ranks that moved.

        Within `join` some may have had no batch in this round.
        """
        moved = sum(bool(row.moved) for row in rows or ())
        plain = self._parts == 1 and not self._delay and moved
        return len(rows or ()) / moved if plain else 1.0


PROBES = 3  # rounds: the first exchange sets up what it needs, the next is timed


class Pace:
    """every: steps of the round under way.

    grow: how many more the next one has. waiting: the share of the time that exchanges may take.
    loss: a function that returns the last loss.
    """

    def __init__(
        self,
        every: int,
        grow: int = 0,
        waiting: float | None = None,
        loss: Callable[[], float] | None = None,
    ) -> None:
        self.every = self._first = every
        self.loss = loss
        self._grow, self._waiting = grow, waiting
        self._rounds = 0
        self._loss = 0.0  # at the end of the first round

    def note(self, rows: list[Row]) -> None:
        """A round ends, before which the ranks told this."""
        self._rounds += 1
        self.every += self._grow
        if self.loss is not None:
            loss = sum(row.loss for row in rows) / len(rows)
            if self._rounds == 1:
                self._loss = loss
            if isfinite(loss):
                self.every = by_loss(self._first, self._loss, loss)
        if self._waiting is not None and self._rounds == PROBES:
            # who came last has waited for nobody: its exchange is the shortest
            self.every = period_from_timing(
                min(row.exchange for row in rows), max(row.step for row in rows), self._waiting
            )

    def state(self) -> dict[str, Any]:
        """Return where it stands: plain values."""
        return {"every": self.every, "rounds": self._rounds, "loss": self._loss}

    def load(self, state: dict[str, Any]) -> None:
        """Go on from there, if the rounds are not fixed."""
        if self._grow or self._waiting is not None or self.loss is not None:
            self.every = state.get("every", self.every)
            self._rounds = state.get("rounds", self._rounds)
            self._loss = state.get("loss", self._loss)


def by_loss(first: int, before: float, loss: float) -> int:
    """Return the steps of a round once the loss has gone from `before` to `loss`. Pure.

    >>> by_loss(16, 4.0, 1.0)
    8
    """
    if before <= 0 or loss <= 0:
        return first
    return max(1, min(first, ceil(sqrt(loss / before) * first)))


def period_from_timing(exchange: float, step: float, waiting: float) -> int:
    """Return the steps of a round in which exchanges take the share `waiting` of the time. Pure.

    exchange, step: seconds of each.

    >>> period_from_timing(2.0, 1.0, 0.1)
    18
    """
    return max(1, ceil(exchange / max(step, 1e-9) * (1 - waiting) / waiting - 1e-9))
