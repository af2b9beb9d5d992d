"""Rounds of local steps.

    begin    the parameters are about to change: the way notes where all ranks are
    step     count, and do together what is due, one event after the other
    finish   make one model of all

Each event is a number, so that a rank which is done with its batches can take part in it without
knowing how far the others are: see `register`.

Own model: says so when a program evaluates or saves a model that is one rank's own.

Between two meetings that is half-way there, and another on each rank. A round cannot end by itself
where that happens: often one rank alone evaluates, and the others would have to take part.
"""

from __future__ import annotations

import contextlib
import time
import warnings
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import torch

from mpitrain.errors import UsageError
from mpitrain.synchronizers.background import Clerk
from mpitrain.synchronizers.grad_scaler import Scales
from mpitrain.synchronizers.optimizer_state import Asked
from mpitrain.synchronizers.rank_status import (
    FINISH,
    NOTHING,
    ROUND,
    Register,
    Row,
    event_of,
    parted,
)
from mpitrain.synchronizers.rounds import Rounds, Tools

NOTICE = 120.0  # seconds: batch systems tell of their time limit some minutes before
LONG = 0.1  # of the seconds after which ranks give up waiting: then rounds count as long


class Way(Protocol):
    """What ranks do together while they go their own ways."""

    level: bool  # whether all have one model now
    over: bool  # whether the last step ended a round
    exchange: float  # seconds that the last exchange took

    @property
    def clerk(self) -> Clerk | None:
        """Who stands in for this rank while others are at other steps, if they can be."""

    @property
    def loose(self) -> bool:
        """Whether ranks do things at different steps, but for what the program asks for."""

    @property
    def alike(self) -> bool:
        """Whether they have even where something is under way that all are to get."""

    @property
    def drift(self) -> float:
        """See `Traffic`."""

    @property
    def resumable(self) -> bool:
        """Whether `state` is complete now, without a synchronization first."""

    def hold(self) -> None:
        """All ranks have the same parameters now, and are about to go. Local."""

    def update(self, step: Callable[[Any], Any], closure: Any) -> Any:
        """Call step(closure), which updates the parameters; return its result. Local."""

    def step(self) -> Iterator[int]:
        """A step is made: yield the events that are due, each once the one before is done."""

    def asks(self, event: int) -> bool:
        """Say whether the event needs what the ranks tell each other."""

    def act(self, event: int, rows: list[Row] | None) -> None:
        """Do it. Collective."""

    def finish(self, rows: list[Row]) -> None:
        """Make one model of all, whatever is under way. Collective."""

    def state(self) -> dict[str, Any]:
        """Return what a checkpoint holds of it beside what is kept by parameter. Local."""

    def load(self, state: dict[str, Any]) -> None:
        """Take that; the parameters are others. Local."""


class LocalRounds:
    """Rounds of ranks that go their own ways from step `start` on; until then see `EveryStep`.

    loss(): the last loss, which the ranks tell each other if the way goes by it.
    """

    def __init__(
        self, tools: Tools, way: Way, start: int = 0, loss: Callable[[], float] | None = None
    ) -> None:
        self.local = start == 0
        self.scales = Scales(tools.companions)
        self.user_options = Asked(tools.optimizer)
        self._tools, self._way, self._start = tools, way, start
        self._loss = loss or float  # which is 0.0
        self._steps = 0
        self._held = False  # whether the way knows where all began
        self.stays = False  # whether the ranks stay together for now
        self._joined = False  # within `join`
        self._register = Register(tools.lane("meetings"), tools.comm.rank, tools.comm.size)
        self._since = 0  # steps since the last event
        self._seconds = 0.0  # what one of them took
        self._then = time.perf_counter()
        self._warned = False
        self._busy = contextlib.ExitStack()  # what excuses this rank with those that wait

    @property
    def level(self) -> bool:
        """Whether all ranks have the same model now."""
        return self._way.level or self._way.alike

    @property
    def uneven(self) -> bool:
        """Whether ranks are at other steps, or some have no batch left."""
        return self._joined or self.clerk is not None

    @property
    def clerk(self) -> Clerk | None:
        """Who stands in for this rank, if ranks go on without each other now."""
        return self._way.clerk if self.local else None

    @property
    def drift(self) -> float:
        """How far this rank was from the others at the last meeting."""
        return self._way.drift

    @property
    def resumable(self) -> bool:
        """Whether `state` is complete now, without a synchronization first."""
        return self._way.resumable

    def begin(self) -> None:
        """Remember where all ranks are, before the first step away from there."""
        if self.local and not self._held:
            self._way.hold()
            self._held = True

    def update(self, step: Callable[[Any], Any], closure: Any, handed: dict[str, Any]) -> Any:
        """Call step(closure), or what the way does instead; return its result. Local.

        handed: what a GradScaler has given the optimizer.
        """
        self.begin()
        with self.user_options.stepping():
            return self.scales.update(
                lambda closure: self._way.update(step, closure), closure, self._tools.params, handed
            )

    def step(self) -> bool:
        """Count the step, and do what is due; return whether a round has ended. Collective."""
        self._steps += 1
        if not self.local:
            if self._steps >= self._start and not self.stays:
                self._go(True)
                if self.clerk is not None:
                    self.clerk.made = 1
            return True
        self._since += 1
        for event in self._way.step():
            self._do(event)
        if self._way.over:
            if self.uneven and parted(self._tell(ROUND)):
                return False  # the others wait until this rank, too, has ended its loop
            self._follow_buffers()
        return self._way.over

    def finish(self) -> None:
        """Make one model of all ranks. Collective."""
        if not self._way.level:
            self.begin()  # a state that was saved within a round may just have been loaded
        if self.local and (self.uneven or self._held and not self._way.level):
            rows = self._tell(FINISH)
            while parted(rows):
                rows = self._tell(FINISH)
            self._finish(rows)
        self._held = False  # what the program makes of the model from here on is no step of a rank

    @contextlib.contextmanager
    def join(self, word: Callable[[], Any]) -> Iterator[None]:
        """Run the body; then do what the others do until all have ended theirs. Collective."""
        if self._way.loose:
            raise UsageError(
                "opt.join() with Gossip(waits=False): who is done with its batches "
                "follows the others, which must be at the same place; leave out waits"
            )
        self._joined = True
        try:
            yield
            if self.local:
                self.begin()
                self._follow(word)
        finally:
            self._joined = False

    def state(self) -> dict[str, Any]:
        """Return the number of steps, for `start`, and what the way has."""
        return {"steps": self._steps, "way": self._way.state()}

    def load(self, state: dict[str, Any]) -> None:
        """Go on after so many steps, from the parameters as they are then."""
        self._steps, self._held = state.get("steps", self._steps), False
        self._way.load(state.get("way", {}))
        if self.local != (self._steps >= self._start):
            self._busy.close()
            self._go(not self.local)

    # -- together --------------------------------------------------------------------------------

    def _go(self, local: bool) -> None:
        """Go their own ways from here on, or step together."""
        self.local = local
        self._since, self._then = 0, time.perf_counter()
        self._tools.feed(not local)

    def _do(self, event: int) -> None:
        """Do what is due next, with all ranks."""
        told = self.uneven or self._way.asks(event)
        self._way.act(event, self._tell(event) if told else None)
        self._note_time()

    def _tell(self, event: int) -> list[Row]:
        """Return what the ranks tell each other before they do `event`."""
        self._busy.close()
        if self._since:
            self._seconds = (time.perf_counter() - self._then) / self._since
        if self.clerk is not None:
            self.clerk.gather(done=event == NOTHING)
        rows = self._register.tell(
            Row(
                event,
                event != NOTHING,
                not self._way.level,
                self._steps,
                float(self._loss()),
                self._seconds,
                self._way.exchange,
                *self.scales.told(),
            ),
            self.clerk is not None,
        )
        self.scales.agree(rows)
        if self.clerk is not None and event_of(rows) == ROUND:
            self.clerk.begin()
        return rows

    def _note_time(self) -> None:
        """The ranks have met. Who is late next time is no fault where rounds take long."""
        seconds, comm = self._since * self._seconds, self._tools.comm
        if seconds > LONG * comm.timeout:
            self._busy.enter_context(comm.announce("a round of its own steps"))
        if seconds > NOTICE and comm.rank == 0 and not self._warned:
            self._warned = True
            warnings.warn(
                f"ranks train by themselves for {seconds:.0f} s at a time, and a wish to "
                "save and stop takes effect when they meet: if the batch system gives "
                "less notice before its time limit, take shorter rounds",
                stacklevel=6,
            )
        self._since, self._then = 0, time.perf_counter()

    def _finish(self, rows: list[Row]) -> None:
        self._steps = int(max(row.steps for row in rows))
        if any(row.moved for row in rows):
            self._way.finish(rows)
            self._follow_buffers()
        self._note_time()

    def _follow_buffers(self) -> None:
        buffers = self._tools.buffers
        buffers.start()
        buffers.finish()
        buffers.update()  # the parameters have changed: no graph is of use any more

    def _follow(self, word: Callable[[], Any]) -> None:
        """Take part in what others do, without training; at the end all have one model."""
        while True:
            rows = self._tell(NOTHING)
            event = event_of(rows)
            if event == NOTHING:  # nobody trains any more
                break
            if parted(rows):
                continue
            if event == FINISH:
                self._finish(rows)
                self._held = False
                self.begin()
            elif event == ROUND:
                self._follow_buffers()
                word()
            else:
                self._way.act(event, rows)
        self._finish(rows)


class UnsyncedWarning:
    """A hook of a model, on forward and state_dict; it warns once. A copy of it says nothing."""

    def __init__(self, rounds: Rounds) -> None:
        self.rounds: Any = weakref.ref(rounds)

    def watch(self, model: torch.nn.Module, owner: Any) -> None:
        """Look at `model` for as long as `owner` lives. Local."""
        for handle in (
            model.register_forward_pre_hook(self.evaluated),
            model.register_state_dict_pre_hook(self.saved),
        ):
            weakref.finalize(owner, handle.remove).atexit = False

    def evaluated(self, module: torch.nn.Module, args: Any) -> None:
        """A forward begins."""
        if self.rounds is not None and not module.training:
            self._look("evaluates")

    def saved(self, module: torch.nn.Module, prefix: str, keep_vars: bool) -> None:
        """Its state is asked for."""
        if self.rounds is not None:
            self._look("saves")

    def _look(self, does: str) -> None:
        rounds = self.rounds()
        if rounds is None or rounds.level:
            return
        self.rounds = None
        warnings.warn(
            f"the program {does} the model of one rank, which trains by itself since the "
            "ranks last met: call opt.synchronize() on all ranks before, and they have "
            "one model",
            stacklevel=5,
        )

    def __getstate__(self) -> dict[str, Any]:
        return {"rounds": None}
