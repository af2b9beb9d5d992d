"""Drives the rounds of all synchronizers whose ranks take local steps.

`LocalRounds` does what all of them need, and a `LocalMethod` what differs. A training step is:

    begin     before the first local step, the method takes a `snapshot` of the common weights
    update    the optimizer steps with this rank's own gradients, unless they have overflowed
    step      the method yields the `events` that are due. For each of them,
                the ranks exchange their status, which also aligns their GradScalers,
                and the method `run`s the event.
              At "end_round" the model's buffers are made equal.

`synchronize()` and a save call `finish`, which ends the round early. Within `join`, a rank that is
out of batches learns each event from the status, and runs it too.
"""

from __future__ import annotations

import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from mpitrain.errors import ResultWarning, UsageError
from mpitrain.synchronizers.inner.inner_settings import InnerSettings
from mpitrain.synchronizers.inner.master_weights import on_master_weights
from mpitrain.synchronizers.inner.optimizer_state import StateCoverage
from mpitrain.synchronizers.local_steps.events import END_ROUND, FINISH, IDLE, Event
from mpitrain.synchronizers.local_steps.rank_status import RankStatus, StatusExchange, Summary
from mpitrain.synchronizers.rounds import Closure, Rounds, Step, Tools
from mpitrain.utils.log import get_logger
from mpitrain.utils.user_code import warn

if TYPE_CHECKING:
    from mpitrain.synchronizers.asynchronous.background import BackgroundThread

NOTICE_SECONDS = 120.0  # batch systems signal their time limit only a few minutes ahead
LONG_ROUND = 0.1  # rounds longer than this fraction of the timeout extend it
logger = get_logger(__name__)


class LocalMethod(ABC):
    """The base class for the part of the rounds that differs between synchronizers.

    A subclass sets `in_sync` to False in `events`, and to True once the replicas are equal. It sets
    `writes_weights` if it changes them. Its methods get the `event` that is due, and the `summary`
    of the ranks' status, such as the number that have trained in this round.
    """

    in_sync = True  # all ranks have the same model, and nothing is in flight; the method sets it
    replicas_equal = False  # they have the same model even while something is in flight
    lockstep = True  # all ranks run an event in the same step
    writes_weights = False  # to `Tools.params`, in `run` and `finish`, without the optimizer
    exchange_seconds = 0.0  # of the last exchange
    drift = 0.0  # see `Rounds`
    anchorings = 0  # likewise
    background: BackgroundThread | None = None  # communicates for this rank while it computes

    @property
    def resumable(self) -> bool:
        """Whether `state_dict` is complete without a synchronization."""
        return self.in_sync

    def snapshot(self) -> None:  # noqa: B027
        """Record the parameters, which are equal on all ranks, before the first local step.

        It is called again after `finish` and after a load, but not in each round.
        """

    def before_optimizer(self) -> None:  # noqa: B027
        """The optimizer changes the weights next. It may be called several times. Local."""

    def before_program(self) -> None:  # noqa: B027
        """The program runs next, and may write to the weights. Likewise."""

    def evaluating(self) -> AbstractContextManager[None]:
        """See `Rounds`."""
        return nullcontext()

    def around_events(self) -> AbstractContextManager[None]:
        """Return a context for `snapshot`, `run` and `finish`, outside that of master weights."""
        return nullcontext()

    def update(self, step: Step, closure: Closure) -> Any:
        """Update the parameters, and return the result of step(closure). Local."""
        return step(closure)

    @abstractmethod
    def events(self) -> Iterable[Event]:
        """Yield the events that are due after a step, and last "end_round" if it ends a round.

        Each is run before the next is yielded. A rank that is out of batches only runs them.
        """

    def needs_status(self, event: Event) -> bool:
        """Say whether the ranks exchange their status first, for which they wait for each other."""
        return True

    def status_terms(self, event: Event) -> Sequence[float]:
        """Return numbers for the ranks to add up in `Summary.sums`, always as many. Local."""
        return ()

    def run(self, event: Event, summary: Summary | None) -> None:  # noqa: B027
        """Run `event`. `summary` is None if the ranks have exchanged no status. Collective."""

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
        """Resume from `state`, which is empty if the method is new; discard what is in flight."""


class LocalRounds(Rounds):
    """The rounds of a synchronizer with local steps, for its `rounds(tools)` to return.

    Args:
        tools: The argument of `rounds`.
        method: Says what is due after each local step, and runs it.
        start: Steps with averaged gradients, before the first local step.
        loss: Returns the latest loss, whose mean over the ranks is `Summary.loss`.
    """

    has_local_steps = True
    owns_buffers = True
    in_sync = property(lambda self: self._method.in_sync or self._method.replicas_equal)
    asynchronous = property(lambda self: self.local and self._method.background is not None)
    uneven = property(lambda self: self._joining or self.asynchronous)
    resumable = property(lambda self: self._method.resumable)
    drift = property(lambda self: self._method.drift)
    anchorings = property(lambda self: self._method.anchorings)
    late = property(lambda self: self._background.late if self._background else 0)

    def __init__(
        self,
        tools: Tools,
        method: LocalMethod,
        start: int = 0,
        loss: Callable[[], float] | None = None,
    ) -> None:
        comm = tools.comm
        self.local = start == 0
        self.replaces_step = type(method).update is not LocalMethod.update
        self.settings: InnerSettings | None = None  # replace the optimizer's own in each update
        self._tools = tools
        self._method = method
        self._start = start
        self._loss = loss or (lambda: 0.0)
        self._status = StatusExchange(tools.open_channel("meetings"), comm.rank, comm.size)
        self._coverage = StateCoverage(None if self.replaces_step else tools.optimizer)
        self._timer = _StepTimer(tools)
        self._steps = 0
        self._has_snapshot = False
        self._joining = False

    @property
    def _background(self) -> BackgroundThread | None:
        return self._method.background if self.local else None

    # -- a training step -------------------------------------------------------------------------

    def begin(self) -> None:
        if self.local and not self._has_snapshot:
            with self._on_exact_weights():
                self._method.snapshot()
            self._has_snapshot = True

    def update(self, step: Step, closure: Closure, unscale: Callable[[], bool]) -> Any:
        if not unscale():
            return None
        try:
            return self._method.update(step, self.before_update(closure))
        except BaseException:
            self.before_program()
            raise
        finally:
            self.after_update()

    def before_update(self, closure: Closure) -> Closure:
        self._method.before_optimizer()
        if closure is not None:
            closure = partial(self._run_closure, closure)
        return self.settings.begin(closure) if self.settings else closure

    def _run_closure(self, closure: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """A closure is a part of the program. In Lightning it holds the whole training step."""
        self._method.before_program()
        loss = closure(*args, **kwargs)
        self._method.before_optimizer()
        return loss

    def after_update(self) -> None:
        self._coverage.after_update()
        if self.settings:
            self.settings.restore(after_update=True)

    def step(self) -> bool:
        self._steps += 1
        if not self.local:
            self._end_warm_up_if_due()
            return True  # a step with averaged gradients is a round of its own
        self._timer.steps += 1
        round_ended = False
        for event in self._method.events():
            if event == END_ROUND:
                round_ended = self._end_round()
            else:
                self._run(event)
        self._method.before_program()
        return round_ended

    def before_program(self) -> None:
        self._method.before_program()

    def evaluating(self) -> AbstractContextManager[None]:
        return self._method.evaluating()

    def _run(self, event: Event) -> None:
        needs_status = self.uneven or self._method.needs_status(event)
        summary = self._exchange_status(event) if needs_status else None
        with self._on_exact_weights():
            self._method.run(event, summary)
        if needs_status:  # the ranks have waited for each other, so a new stretch of steps begins
            self._timer.end_event()

    def _end_round(self) -> bool:
        """Return False if other ranks have ended their loop, and wait until this rank has too."""
        if self.uneven and self._exchange_status(END_ROUND).partly_finished:
            return False
        self._tools.buffers.synchronize()  # the new parameters invalidate every autograd graph
        return True

    @contextmanager
    def _on_exact_weights(self) -> Iterator[None]:
        method = self._method
        with method.around_events():
            with on_master_weights(self._tools) if method.writes_weights else nullcontext():
                yield

    def pop_steps(self) -> int:
        return self._background.pop_steps() if self._background else 0

    # -- the status ------------------------------------------------------------------------------

    def _exchange_status(self, event: Event) -> Summary:
        """Announce `event`, and return the summary of all ranks. Collective."""
        background = self._background
        self._timer.begin_event()
        if background is not None:
            background.stop(done=event == IDLE)
        summary = self._status.summarize(self._own_status(event), background is not None)
        self._tools.loss_scale.align(summary)
        self.checksums_differ = summary.checksums_differ
        if summary.divided_optimizer:
            self._coverage = StateCoverage(None)  # so that it is reported once
            self.optimizer_is_divided = True
        if background is not None and summary.event == END_ROUND:
            background.start()
        return summary

    def _own_status(self, event: Event) -> RankStatus:
        scale, growth_tracker, overflow = self._tools.loss_scale.status()
        used, with_state = self._coverage.checksums()
        return RankStatus(
            event=event,
            updated=not self._method.in_sync,
            steps=self._steps,
            loss=float(self._loss()),
            step_seconds=self._timer.step_seconds,
            exchange_seconds=self._method.exchange_seconds,
            scale=scale,
            growth_tracker=growth_tracker,
            overflow=overflow,
            checksum=self.checksum,
            used=used,
            with_state=with_state,
            terms=self._method.status_terms(event),
        )

    # -- the warm-up -----------------------------------------------------------------------------

    def _end_warm_up_if_due(self) -> None:
        if self._steps < self._start or not self.may_switch:
            return
        self._set_local(True)
        if self._background is not None:
            self._background.steps = 1  # `pop_steps` counts this step already

    def before_join(self) -> None:
        """Begin local steps if `start` was reached within an earlier `join`."""
        is_due = not self.local and self._steps >= self._start and self.may_switch
        if is_due and self._method.lockstep:  # otherwise `join` would refuse them
            self._set_local(True)

    def _set_local(self, local: bool) -> None:
        self.local = local
        self._timer.restart()
        self._tools.reduce_gradients(not local)

    # -- a round that ends early -----------------------------------------------------------------

    def finish(self) -> None:
        if self.settings:  # under DDP, no hook runs after a step that raised
            self.settings.restore(after_update=False)
        # A state from within a round may just have been loaded, or only other ranks have stepped.
        if not self._method.in_sync or self.uneven:
            self.begin()
        if not self._may_be_within_round():
            self._leave_round()
            return
        summary = self._exchange_status(FINISH)
        while summary.partly_finished:
            summary = self._exchange_status(FINISH)
        self._finish(summary)

    def _may_be_within_round(self) -> bool:
        """Return whether any rank may have local steps or exchanges that are not synchronized."""
        if not self.local:
            return False
        if self.uneven:
            return True  # this rank's state says nothing about the others
        return self._has_snapshot and not self._method.in_sync

    def _finish(self, summary: Summary) -> None:
        self._steps = summary.max_steps
        if summary.updated:
            with self._on_exact_weights():
                self._method.finish(summary)
            self._tools.buffers.synchronize()
        self._leave_round()
        self._timer.end_event()

    def _leave_round(self) -> None:
        self._method.gather_state()
        self._has_snapshot = False  # what the program does to the model next is not a local step

    # -- ranks with different numbers of batches -------------------------------------------------

    @contextmanager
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
                self._follow_others(end_round)
        finally:
            self._joining = False

    def _follow_others(self, end_round: Callable[[], object]) -> None:
        """Take part in the other ranks' events without training, until all are out of batches."""
        self.begin()
        while (summary := self._exchange_status(IDLE)).event != IDLE:
            if summary.partly_finished:
                continue
            if summary.event == FINISH:
                self._finish(summary)
                self.begin()
            elif summary.event == END_ROUND:
                self._tools.buffers.synchronize()
                end_round()
            else:
                with self._on_exact_weights():
                    self._method.run(summary.event, summary)
        self._finish(summary)

    # -- saving and loading ----------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        return {"steps": self._steps, "way": self._method.state_dict()}

    def load(self, state: dict[str, Any]) -> None:
        self._steps = state.get("steps", self._steps)
        self._has_snapshot = False
        self._method.load_state_dict(state.get("way", {}))
        is_after_warm_up = self._steps >= self._start
        if self.local != is_after_warm_up:
            self._timer.restore_timeout()
            self._set_local(is_after_warm_up)


class _StepTimer:
    """Times the local steps between two events, and extends the timeout where they take long."""

    def __init__(self, tools: Tools) -> None:
        self.step_seconds = 0.0  # the mean before the last status
        self._comm = tools.comm
        self._extended_timeout = tools.cleanup.enter_context(ExitStack())
        self.restart()

    def restart(self) -> None:
        self.steps = 0
        self._start = time.perf_counter()

    def restore_timeout(self) -> None:
        self._extended_timeout.close()

    def begin_event(self) -> None:
        self.restore_timeout()
        if self.steps:
            self.step_seconds = (time.perf_counter() - self._start) / self.steps

    def end_event(self) -> None:
        seconds = self.steps * self.step_seconds
        if seconds > LONG_ROUND * self._comm.timeout:  # a late rank is then not a failed rank
            self._extended_timeout.enter_context(self._comm.announce("a round of local steps"))
        if seconds > NOTICE_SECONDS:
            logger.info("a round of local steps takes %.0f s; a stop waits for its end", seconds)
        self.restart()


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
