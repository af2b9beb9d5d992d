"""ASP: asynchronous parallel; every rank trains at its own speed, and waits for nobody."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar

import torch

from mpitrain.comm.replicas import broadcast_parameters
from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks, optimizer_state
from mpitrain.synchronizers.background import DONE, Clerk, Said, training
from mpitrain.synchronizers.delayed_reduce import Flight, Flights, fill, finish
from mpitrain.synchronizers.local_base import LocalRounds
from mpitrain.synchronizers.parameter_server import Servers
from mpitrain.synchronizers.rank_status import Row
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools

SOON = 2  # updates of one rank that are sent even if others have none


@dataclass(frozen=True)
class ASP:
    """Let each rank train at its own speed, with the newest model that there is.

    A thread of each rank serves a part of the model: it adds up the updates that the optimizers of
    all ranks have made to it, and hands out the result. No program waits for that.

    age: a rank whose updates of so many steps have not left waits until they do.
    compensation: by how much gradients are corrected for what the model has moved since they were
    computed: g + compensation g g (x_now - x_then). The authors take 0.04 and more.
    start: so many first steps average gradients.
    servers: so many ranks serve, spread over the nodes; 0: all do, which is the fastest where their
    links are alike.

    An update moves the common model by 1/n of it, for n ranks, so that learning rates stay as they
    are; by less if more than n - 1 updates of others have come since its rank last had the model.
    `optimizer.steps` counts one for every n updates: let your loops end by that. Two runs differ.
    Memory: the parameters up to 6 times.

    Source: Dean et al., Large scale distributed deep networks (NIPS 2012); Zhang et al.,
    Staleness-aware async-SGD (IJCAI 2016); Zheng et al., DC-ASGD (ICML 2017).
    """

    age: int = 16
    compensation: float = 0.0
    start: int = 0
    servers: int = 0
    own_pace: ClassVar[bool] = True

    def __post_init__(self) -> None:
        checks.steps(self, age=1, start=0)
        checks.number(self, "ranks", servers=0)
        checks.between(self, compensation=(0.0, 1e9))

    def check(self, size: int, compressor: Any) -> None:
        """Raise UsageError if there are not so many ranks, or updates are to be compressed."""
        if self.servers > size:
            raise UsageError(f"{self!r} on {size} ranks: servers are ranks; choose at most {size}")
        if self.servers and compressor is not None:
            raise UsageError(
                f"{self!r} with compressor={compressor!r}: some servers take updates "
                "as they are; leave out servers, then all ranks serve"
            )

    def rounds(self, tools: Tools) -> Rounds:
        """Return what the optimizer asks from step to step."""
        if tools.comm.size == 1:
            return EveryStep()
        return LocalRounds(tools, Served(tools, self), self.start)


def share(ranks: int, missed: int) -> float:
    """Return how much of an update counts that has missed so many of others. Pure.

    >>> share(4, 0), share(4, 3), share(4, 9)
    (0.25, 0.25, 0.1)
    """
    return 1 / max(ranks, missed + 1)


class Served:
    """The Way of it, see `apart`.

        model of a rank  =  all updates that have gone round
                          + the shares that count of its own that have not

    It is kept in the wide numbers of the anchors of a Replica; those of several ranks come to the
    same but for rounding, which ends where they meet.
    """

    alike = loose = False
    drift = 0.0

    def __init__(self, tools: Tools, option: ASP) -> None:
        self.level, self.over = True, False
        self.exchange = 0.0
        self.clerk = Clerk(tools, self._say, self._act, _nothing)
        self._tools, self._age, self._compensation = tools, option.age, option.compensation
        self._flights = Flights(tools)
        self._servers = Servers(tools, option.servers) if option.servers else None
        self._moved = False  # whether this rank has made an update in this step
        self._missed = 0  # updates of others since its gradients were computed
        self._calls = 0  # of step(), on this rank
        # shared with the clerk, under its `news`:
        self._out: Flight | None = None  # updates that have not left
        self._count = 0  # how many they are
        self._in: Flight | None = None  # how far others have moved the model
        self._theirs = 0  # by how many updates
        self._ranks = tools.comm.size  # that have batches
        self._rest = 0  # updates that do not make up a step yet

    # -- the rank --------------------------------------------------------------------------------

    def hold(self) -> None:
        """Note where all ranks are."""
        self._flights.lay_out()
        self._flights.replica.hold()

    def update(self, step: Callable[[Any], Any], closure: Any) -> Any:
        """Take a step of this rank's own, from the newest model."""
        if self._flights.grown(self.level):
            self.hold()
        self._take_in(closure is None)
        self._moved = True
        return step(closure)

    def step(self) -> Iterator[int]:
        """Hand in how far this rank has moved."""
        begun = time.perf_counter()
        self.level = False
        self.clerk.begin()
        self._hand_in()
        self.clerk.wait(lambda: self._count < self._age)
        self.over = self.clerk.due
        self.exchange = time.perf_counter() - begun
        yield from ()

    def asks(self, event: int) -> bool:
        """There is no event but the control word."""
        return True

    def act(self, event: int, rows: list[Row] | None) -> None:
        """Nothing is due between two control words."""

    def finish(self, rows: list[Row]) -> None:
        """All updates have gone round: ranks differ by rounding, and take rank 0's model."""
        self._take_in(False)
        broadcast_parameters(dict(enumerate(self._tools.params)), self._tools.comm)
        self._tools.meter.send(sum(param.nbytes for param in self._tools.params), 1)
        self._flights.replica.hold()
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
        """Go on from another model; updates under way are of another run."""
        if not self.level:
            self.clerk.gather(done=False)
            self._in, self._theirs = None, 0
        self.level = True

    @torch.no_grad()
    def _take_in(self, corrects: bool) -> None:
        """Follow the common model. corrects: the gradients, if that is asked for."""
        with self.clerk.news:
            news, self._in = self._in, None
            self._missed, self._theirs = self._theirs, 0
        if news is None:
            return
        replica, params = self._flights.replica, self._tools.params
        for kind, anchor in replica.anchors.items():
            anchor.add_(news.flats[kind])
        replica.back()
        if corrects and self._compensation:
            for slot, way in zip(replica.arena.slots, news.views, strict=True):
                grad = params[slot.index].grad
                if grad is not None and grad.layout is torch.strided:
                    correct(grad, way, self._compensation)
        self._put(news)

    @torch.no_grad()
    def _hand_in(self) -> None:
        """Give the clerk this rank's update, and keep the share of it that counts."""
        replica = self._flights.replica
        with self.clerk.news:
            flight = self._flights.blank()
        fill(flight, [self._tools.params[slot.index].detach() for slot in replica.arena.slots])
        part = share(self._ranks, self._missed)
        for kind, anchor in replica.anchors.items():
            flight.flats[kind].sub_(anchor).mul_(part)
            anchor.add_(flight.flats[kind])
        replica.back()
        finish(replica)
        with self.clerk.news:
            self._calls += 1
            self._count += self._moved
            self._out = self._joined(self._out, flight)
        self._moved = False

    def _joined(self, one: Flight | None, other: Flight) -> Flight:
        """Return the sum of two flights. With `news`."""
        if one is None:
            return other
        for kind, flat in one.flats.items():
            flat.add_(other.flats[kind])
        finish(one.replica)
        self._flights.put(other)
        return one

    def _put(self, flight: Flight) -> None:
        finish(flight.replica)
        with self.clerk.news:
            self._flights.put(flight)

    # -- its clerk -------------------------------------------------------------------------------

    def _say(self, place: int) -> Said:
        control = self._tools.comm.control
        return Said(place, self._count, self._calls, control.stop or control.save, 0.0, ())

    @torch.no_grad()
    def _act(self, table: list[Said]) -> bool:
        """Add up the updates of all ranks if there are enough."""
        given = [int(row.given) for row in table]
        if not any(given) or max(given) < SOON and not all(given[rank] for rank in training(table)):
            return False
        with self.clerk.news:
            self._ranks = max(1, sum(row.place != DONE for row in table))
            flight, count = self._out or self._flights.blank(), self._count
            if self._out is None:
                fill(flight, [None] * len(flight.views))
            self._out, self._count = None, 0
            self.clerk.bring()
        mine = {kind: flat.clone() for kind, flat in flight.flats.items()}
        flight.told.zero_()
        flight.told[0] = count
        if self._servers is None:
            self._flights.send(flight)
            self._flights.receive()
        else:
            self._servers.mean(flight)
        for kind, flat in flight.flats.items():
            flat.mul_(self._tools.comm.size).sub_(mine[kind])
        finish(flight.replica)
        with self.clerk.news:
            total = int(flight.told[0])
            self._theirs += total - count
            self._in = self._joined(self._in, flight)
            made, self._rest = divmod(self._rest + total, self._tools.comm.size)
            self.clerk.made += made
        return True


def correct(grad: torch.Tensor, moved: torch.Tensor, compensation: float) -> None:
    """Change a gradient to what it may be where the model is now; `moved` so far since.

    >>> grad = torch.tensor([2.0])
    >>> correct(grad, torch.tensor([0.5]), 0.1)
    >>> grad
    tensor([2.2000])
    """
    grad.addcmul_(grad * grad, moved.to(grad.dtype), value=compensation)


def _nothing() -> None:
    """News wait until the next step."""
