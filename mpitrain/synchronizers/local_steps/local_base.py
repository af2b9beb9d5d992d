"""The round logic of all synchronizers whose ranks take local steps.

After each step, a `LocalMethod` yields the events that are due, and `LocalRounds` runs them on all
ranks. An event is a number, so that a rank without batches can take part; see `rank_status`.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import torch

from mpitrain.errors import ResultWarning, UsageError
from mpitrain.synchronizers.inner.inner_settings import InnerSettings
from mpitrain.synchronizers.inner.master_weights import on_master_weights
from mpitrain.synchronizers.inner.optimizer_state import StateCoverage
from mpitrain.synchronizers.local_steps.rank_status import (
    END_ROUND,
    FINISH,
    IDLE,
    RankStatus,
    StatusExchange,
    Summary,
    next_event,
    partly_finished,
)
from mpitrain.synchronizers.rounds import Closure, Rounds, Step, Tools
from mpitrain.utils.log import get_logger
from mpitrain.utils.user_code import warn

if TYPE_CHECKING:
    from mpitrain.synchronizers.asynchronous.background import BackgroundThread

NOTICE_SECONDS = 120.0  # batch systems signal their time limit only a few minutes ahead
LONG_ROUND = 0.1  # rounds longer than this fraction of the timeout extend it
logger = get_logger(__name__)


class LocalMethod(ABC):
    """The part of the round logic that differs between synchronizers."""

    in_sync = True  # all ranks have the same model, and nothing is in flight
    replicas_equal = False  # they have the same model even while something is in flight
    lockstep = True  # all ranks run an event in the same step
    writes_weights = False  # to `Tools.params`, in `run` and `finish`, without the optimizer
    round_ended = False  # with the last step
    exchange_seconds = 0.0  # of the last exchange
    drift = 0.0
    background: BackgroundThread | None = None

    @property
    def resumable(self) -> bool:
        return self.in_sync

    def snapshot(self) -> None:  # noqa: B027
        """Record the parameters, which are equal on all ranks, before the first local step."""

    def update(self, step: Step, closure: Closure) -> Any:
        """Update the parameters, and return the result of the optimizer's step(). Local."""
        return step(closure)

    @abstractmethod
    def events(self) -> Iterable[int]:
        """Yield the events that are due after a step; each is run before the next is yielded."""

    def needs_status(self, event: int) -> bool:
        return True

    def status_terms(self, event: int) -> Sequence[float]:
        """Return numbers for the ranks to add up in `Summary.sums`, always as many. Local."""
        return ()

    def run(self, event: int, summary: Summary | None) -> None:  # noqa: B027
        """Run `event`. Collective."""

    @abstractmethod
    def finish(self, summary: Summary) -> None:
        """Complete what is in flight, and give all ranks the same model. Collective."""

    def gather_state(self) -> None:  # noqa: B027
        """Make sharded state whole. `snapshot` is called before the next step. Collective."""

    def state_dict(self) -> dict[str, Any]:
        """Return the checkpoint state, except that of `Tools.register_state`. Local."""
        return {}

    @abstractmethod
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume with other parameters, and discard what is in flight."""


class LocalRounds(Rounds):
    """Averages gradients for `start` steps, then follows `method`. `loss` is as in `LocalSGD`."""

    has_local_steps = True
    owns_buffers = True
    in_sync = property(lambda self: self._method.in_sync or self._method.replicas_equal)
    asynchronous = property(lambda self: self.local and self._method.background is not None)
    uneven = property(lambda self: self._joining or self.asynchronous)
    resumable = property(lambda self: self._method.resumable)
    drift = property(lambda self: self._method.drift)
    late = property(lambda self: self._background.late if self._background else 0)
    _background = property(lambda self: self._method.background if self.local else None)

    def __init__(
        self,
        tools: Tools,
        method: LocalMethod,
        start: int = 0,
        loss: Callable[[], float] | None = None,
    ) -> None:
        self.local = start == 0
        self.replaces_step = type(method).update is not LocalMethod.update
        self.settings: InnerSettings | None = None  # replace the optimizer's own in each update
        self._tools, self._method, self._start = tools, method, start
        self._loss = loss or (lambda: 0.0)
        self._loss_scale = tools.loss_scale
        self._status = StatusExchange(
            tools.open_channel("meetings"), tools.comm.rank, tools.comm.size
        )
        self._steps = self._steps_since_event = 0
        self._step_seconds, self._event_time = 0.0, time.perf_counter()
        self._has_snapshot = self._joining = False
        self._extended_timeout = tools.cleanup.enter_context(contextlib.ExitStack())
        self._coverage = StateCoverage(None if self.replaces_step else tools.optimizer)

    def begin(self) -> None:
        if self.local and not self._has_snapshot:
            self._call(self._method.snapshot)
            self._has_snapshot = True

    def update(self, step: Step, closure: Closure, unscale: Callable[[], bool]) -> Any:
        if not unscale():
            return None
        try:
            return self._method.update(step, self.before_update(closure))
        finally:
            self.after_update()

    def before_update(self, closure: Closure) -> Closure:
        return self.settings.begin(closure) if self.settings else closure

    def after_update(self) -> None:
        self._coverage.after_update()
        if self.settings:
            self.settings.restore(after_update=True)

    def pop_steps(self) -> int:
        return self._background.pop_steps() if self._background else 0

    def step(self) -> bool:
        """Count the step, and run the events that are due; return whether a round ended."""
        self._steps += 1
        if not self.local:
            if self._is_switch_due():
                self._set_local(True)
                if self._background is not None:
                    self._background.steps = 1
            return True  # a step with averaged gradients is a round of its own
        self._steps_since_event += 1
        for event in self._method.events():
            self._run(event)
        if not self._method.round_ended:
            return False
        if self.uneven and partly_finished(self._gather(END_ROUND)):
            return False  # the others wait until this rank has also ended its loop
        self._sync_buffers()
        return True

    def finish(self) -> None:
        if self.settings:  # under DDP, no hook runs after a step that raised
            self.settings.restore(after_update=False)
        # A state from within a round may just have been loaded, or only other ranks have stepped.
        if not self._method.in_sync or self.uneven:
            self.begin()
        if not self._may_be_within_round():
            self._leave_round()
            return
        summary = self._gather(FINISH)
        while partly_finished(summary):
            summary = self._gather(FINISH)
        self._finish(summary)

    def before_join(self) -> None:
        """Begin local steps if `start` was reached within an earlier `join`."""
        if self.local or not self._is_switch_due():
            return
        if self._method.lockstep:  # otherwise `join` would refuse them
            self._set_local(True)

    def _is_switch_due(self) -> bool:
        """Return whether the `start` steps with averaged gradients are over, outside a `join`."""
        return self._steps >= self._start and self.may_switch

    def _may_be_within_round(self) -> bool:
        """Return whether any rank may have local steps or exchanges that are not synchronized."""
        if not self.local:
            return False
        if self.uneven:
            return True  # this rank's state says nothing about the others
        return self._has_snapshot and not self._method.in_sync

    @contextlib.contextmanager
    def join(self, end_round: Callable[[], object]) -> Iterator[None]:
        if not self._method.lockstep:
            raise UsageError(
                "opt.join() does not work with Gossip(waits=False), because a rank without batches "
                "needs the others to be at the same exchange; leave out waits"
            )
        self._joining = True
        try:
            yield
            if self.local:
                self.begin()
                self._shadow(end_round)
        finally:
            self._joining = False

    def state(self) -> dict[str, Any]:
        return {"steps": self._steps, "way": self._method.state_dict()}

    def load(self, state: dict[str, Any]) -> None:
        self._steps, self._has_snapshot = state.get("steps", self._steps), False
        self._method.load_state_dict(state.get("way", {}))
        if self.local != (self._steps >= self._start):
            self._extended_timeout.close()
            self._set_local(not self.local)

    def _set_local(self, local: bool) -> None:
        self.local = local
        self._steps_since_event, self._event_time = 0, time.perf_counter()
        self._tools.reduce_gradients(not local)

    def _call(self, function: Callable[..., None], *args: object) -> None:
        with on_master_weights(self._tools) if self._method.writes_weights else nullcontext():
            function(*args)

    def _run(self, event: int) -> None:
        gather = self.uneven or self._method.needs_status(event)
        self._call(self._method.run, event, self._gather(event) if gather else None)
        self._check_round_time()

    def _gather(self, event: int) -> Summary:
        """Announce `event`, and return the summary of all ranks. Collective."""
        method, background = self._method, self._background
        self._extended_timeout.close()
        if self._steps_since_event:
            self._step_seconds = (time.perf_counter() - self._event_time) / self._steps_since_event
        if background is not None:
            background.stop(done=event == IDLE)
        progress = event, event != IDLE, not method.in_sync, self._steps, float(self._loss())
        timing = self._step_seconds, method.exchange_seconds
        checksums = self.checksum, *self._coverage.checksums()
        own = RankStatus(*progress, *timing, *self._loss_scale.status(), *checksums)
        own = own._replace(terms=method.status_terms(event))
        summary = self._status.summarize(own, background is not None)
        self._loss_scale.align(summary)
        self.checksums_differ = summary.checksums_differ
        if summary.divided_optimizer:
            self._coverage = StateCoverage(None)
            self.optimizer_is_divided = True
        if background is not None and next_event(summary) == END_ROUND:
            background.start()
        return summary

    def _check_round_time(self) -> None:
        seconds, comm = self._steps_since_event * self._step_seconds, self._tools.comm
        if seconds > LONG_ROUND * comm.timeout:  # a late rank is then not a failed rank
            self._extended_timeout.enter_context(comm.announce("a round of local steps"))
        if seconds > NOTICE_SECONDS:
            logger.info("a round of local steps takes %.0f s; a stop waits for its end", seconds)
        self._steps_since_event, self._event_time = 0, time.perf_counter()

    def _finish(self, summary: Summary) -> None:
        self._steps = summary.max_steps
        if summary.updated:
            self._call(self._method.finish, summary)
            self._sync_buffers()
        self._leave_round()
        self._check_round_time()

    def _leave_round(self) -> None:
        self._method.gather_state()
        self._has_snapshot = False  # what the program does to the model next is not a local step

    def _sync_buffers(self) -> None:
        self._tools.buffers.synchronize()  # the new parameters invalidate every autograd graph

    def _shadow(self, control: Callable[[], object]) -> None:
        """Take part in the other ranks' events without training, until all are out of batches."""
        while (event := next_event(summary := self._gather(IDLE))) != IDLE:
            if partly_finished(summary):
                continue
            if event == FINISH:
                self._finish(summary)
                self.begin()
            elif event == END_ROUND:
                self._sync_buffers()
                control()
            else:
                self._call(self._method.run, event, summary)
        self._finish(summary)


class UnsyncedWarning:
    """A model hook that warns once if a replica is evaluated within a round.

    It cannot end the round, because often only one rank evaluates. Pickled models refer to the
    names `evaluated`, `saved` and `rounds`; copies do not warn.
    """

    def __init__(self, rounds: Any, owner: str = "opt") -> None:
        """`rounds.in_sync` says whether all ranks have the same model."""
        text = (
            "the program evaluates the model of one rank, which has taken local steps since the "
            f"last synchronization: do it on all ranks inside `with {owner}.averaged_model():`, "
            f"or call {owner}.synchronize() on all ranks first"
        )
        # The compiler calls it while tracing; with fullgraph=True it would refuse a warning.
        self._warn = torch.compiler.assume_constant_result(lambda: warn(text, ResultWarning))
        self.rounds: weakref.ref[Rounds] | None = weakref.ref(rounds)

    def evaluated(self, module: torch.nn.Module, args: object) -> None:
        rounds = None if self.rounds is None or module.training else self.rounds()
        if rounds is not None and not rounds.in_sync:
            self.rounds = None
            self._warn()

    def saved(self, *args: object) -> None:
        """Do nothing: reading `state_dict()` is no sign of a save."""

    def __getstate__(self) -> dict[str, Any]:
        return {"rounds": None}
