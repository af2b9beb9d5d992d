"""Decides when a run stops and saves, for every entry point.

The ranks of a communicator have one current `Ending`. A stop takes three steps in it:

1. One rank gets a request, which only sets a flag: a signal, the time limit, or the file `stop`.
2. The ranks agree, so that all stop after the same step. There are two ways:

       should_stop         on an all-reduce of its own (`exchange`), in any loop
       is_stop_requested   on the control all-reduce of an optimizer's step, without a message

3. Rank 0 notes the expected outcome. It counts once the program has saved and exited (`outcome`).

A program calls these through `mt.should_stop` and `optimizer.stop_requested`. A framework adapter
has the `Ending` for the length of one training run:

    ending = begin_training(comm)             # of `comm.stopping`
    ending.resumed(step)                      # if a checkpoint was loaded
    for step in ...:
        if ending.should_stop() and step < last:
            save()
            ending.saved(step, seconds)       # after periodic saves too
            ending.end_training(finished=False)
            sys.exit(ending.outcome.code)     # or return: the outcome is the same
    ending.end_training(finished=True)        # after an error, `abort_training`

A process without an `Ending` gets the launcher's requests as signals (`signals`).
"""

from __future__ import annotations

import atexit
import contextlib
import enum
import functools
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Protocol

from mpitrain import config
from mpitrain.runtime import launch, steps
from mpitrain.runtime.preemption import exit_record, outcome, resumes, timing
from mpitrain.runtime.preemption.exchange import StopExchange
from mpitrain.runtime.preemption.handlers import StopHandler, free_signals
from mpitrain.runtime.preemption.outcome import DONE, REQUEUE, STOP, Outcome
from mpitrain.runtime.preemption.signals import polling
from mpitrain.runtime.worker_signals import SIGNALS
from mpitrain.utils.protocols import Comm

# Why to stop, the strongest first: a person's wish, the time, a signal that says no more.
REASONS = {
    "asked": Outcome(STOP, "asked to stop"),
    "limit": Outcome(REQUEUE, "the time limit is near"),
    "warned": Outcome(REQUEUE, "warned by a signal"),
    "terminated": Outcome(STOP, outcome.TERMINATED),
}
BY_STRENGTH = ("", "", *reversed(REASONS))  # by `Control.reason`; 1 is a stop of unknown reason


class _ControlWord(Protocol):
    """The result of one control all-reduce."""

    stop: bool


class _Lifetime(enum.Enum):
    """Who has created an `Ending`, and thereby what closes it."""

    EXPLICIT = enum.auto()  # the program, which may call `close`
    IMPLICIT = enum.auto()  # a poll of the program; in a notebook, it ends with the cell
    TRAINING = enum.auto()  # an adapter; it ends with the training run


class Ending:
    """Watch signals, requests and the clock, for `should_stop` and `optimizer.stop_requested`.

    These create one themselves. Create it before them to change the defaults.

    Args:
        comm: The Communicator. Every rank must create an `Ending`, in its main thread.
        first: The step from which the run starts; None if it is unknown.
        time_limit: Seconds from now. Default: the batch job's limit.
        save_every: If True, also set `optimizer.save_requested` every `interval` seconds.
        signals: If False, install no signal handlers.
    """

    def __init__(
        self,
        comm: Comm,
        first: int | None = 0,
        time_limit: float | None = None,
        save_every: bool = False,
        clock: Callable[[], float] = time.time,
        signals: bool = True,
    ) -> None:
        self.comm = comm
        self.outcome: Outcome | None = None  # set once `should_stop` has returned True
        run_dir = config.environment().run_dir
        run_dir = run_dir and os.path.abspath(run_dir)
        self._run_dir = run_dir if comm.rank == 0 else ""  # only rank 0 reads and writes there
        self._lifetime = _Lifetime.EXPLICIT
        self._is_closed = False
        # The requests of this rank.
        self._reasons: set[str] = set()
        self._handlers: list[StopHandler] = []
        # The clock.
        self._clock = clock
        self._deadline = launch.job_end() if time_limit is None else clock() + time_limit
        self._saves_periodically = save_every
        self._saved_at = clock()
        self._slowest_save = outcome.read_saved(self._run_dir)[1] if self._run_dir else 0.0
        self._looked_at: float | None = None
        self._step_seconds = 0.0
        # The two ways to agree.
        self._exchange: StopExchange | None = None
        self._exchanged_at = -math.inf
        self._word: _ControlWord | None = None  # the last one that was read

        self._record_start(run_dir, first)
        self._become_current()
        if signals:
            self.catch(SIGNALS)

    def _record_start(self, run_dir: str, first: int | None) -> None:
        if self._run_dir and first is not None:
            is_of_snapshot = outcome.noted(run_dir, outcome.SNAPSHOT) == str(first)
            if not is_of_snapshot:
                outcome.write_saved(run_dir, first, self._slowest_save)
        if first:  # 0 may only be the default
            steps.note_step(first)
        if run_dir and not launch.launched():
            exit_record.begin(run_dir, self.comm)

    def _become_current(self) -> None:
        """Continue where the previous `Ending` of the communicator is."""
        control = self.comm.control
        if (previous := control.ending) is not None:
            self._exchange = previous._exchange
            previous._exchange = None
            self._word = previous._word
            if control.reason:  # its requests were not withdrawn
                self._inherit_requests(previous)
        control.ending = self
        polling.active = True
        polling.stopping = False  # the process trains again, as a notebook does after a stop

    # -- the lifetime ----------------------------------------------------------------------------

    @classmethod
    def of(cls, comm: Comm) -> Ending:
        """Return the current `Ending` for a poll of the program. A new one catches no signals."""
        ending: Ending | None = comm.control.ending
        if ending is None or ending._is_closed:
            ending = cls(comm, first=None, signals=False)
            ending._lifetime = _Lifetime.IMPLICIT
        elif ending._lifetime is _Lifetime.TRAINING:  # the program still polls after the run
            ending._lifetime = _Lifetime.IMPLICIT
        return ending

    @classmethod
    def begin_training(cls, comm: Comm, earlier: Ending | None = None) -> Ending:
        """Return the `Ending` for an adapter's training run, and catch the signals. Collective.

        Args:
            earlier: That of an earlier part of the same run, whose requests still hold.
        """
        ending: Ending | None = comm.control.ending
        if ending is None or ending._is_closed:
            ending = cls(comm, first=None, signals=False)
            ending._lifetime = _Lifetime.TRAINING
        if earlier is None or _is_notebook():
            ending._exchanged_at = -math.inf
        else:
            ending._inherit_requests(earlier)
        ending._open_exchange()
        return ending

    def end_training(self, finished: bool) -> None:
        """End a training run on all ranks. Collective.

        Args:
            finished: Whether it is complete, even if `should_stop` was True. The outcome is then
                `done` if the program exits with 0.
        """
        if finished:
            if self.outcome is not None:
                self.expect_exit(None)
            self.outcome = None
            resumes.note_finished()
        if self._exchange is not None:
            self._exchange.close()
            self._exchange = None
        self.abort_training()

    def abort_training(self) -> None:
        """End a training run on this rank, while the other ranks may be elsewhere. Local."""
        is_of_run = self._lifetime is _Lifetime.TRAINING
        if is_of_run or self._is_cell_over(stops=self.outcome is not None):
            self._reset()

    def close(self) -> None:
        """Restore the signal handlers. Local."""
        self._is_closed = True
        while self._handlers:
            self._handlers.pop().restore()

    def _is_cell_over(self, stops: bool) -> bool:
        """A notebook trains again after a stop, and resets the handler of SIGINT for each cell."""
        if self._lifetime is not _Lifetime.IMPLICIT or not _is_notebook():
            return False
        if self.comm.control.stop:
            return stops
        return signal.getsignal(signal.SIGINT) is signal.default_int_handler

    def _reset(self) -> None:
        """Close, and withdraw this rank's request, so that the process can train again."""
        self.close()
        self._exchange = None
        control = self.comm.control
        if control.ending is self:
            control.stop = False
            control.reason = 0
            polling.requested = False

    # -- 1. the requests of this rank ------------------------------------------------------------

    @property
    def reasons(self) -> set[str]:
        """The keys of REASONS for which this rank has asked for a stop."""
        return set(self._reasons)

    def catch(self, numbers: Iterable[int], chain: bool = False) -> None:
        """Let the first signal ask for a stop; a second of its kind does what it did before.

        In a batch job, where signals arrive twice, only a second Ctrl-C does.

        Args:
            numbers: The signals, of SIGINT, SIGTERM, SIGUSR1 and SIGUSR2.
            chain: If True, the first one also calls a handler that the program has installed.
        """
        for number in numbers:
            if signal.getsignal(number) not in self._handlers:
                self._handlers.append(StopHandler(number, self._on_signal, chain))

    def look(self) -> None:
        """Check rank 0's clock, as `should_stop` and `stop_requested` do. Local."""
        if self.comm.rank != 0:
            return
        now = self._clock()
        if self._looked_at is not None:
            self._step_seconds = max(now - self._looked_at, 0.9 * self._step_seconds)
        self._looked_at = now
        if self._deadline:
            margin = timing.stop_margin(self._slowest_save, self._step_seconds)
            if now > self._deadline - margin:
                self._request_stop("limit")
        if self._saves_periodically and now - self._saved_at > self.interval:
            self.comm.control.save = True

    def _on_signal(self, number: int) -> None:
        if outcome.is_termination(number, launch.batch_job()[0]):
            self._request_stop("terminated")
        else:
            self._request_stop("asked" if number == signal.SIGINT else "warned")

    def _request_stop(self, reason: str) -> None:
        self._reasons.add(reason)
        self.comm.control.reason = _strength(self._reasons)
        self.comm.control.stop = True
        polling.requested = True

    def _inherit_requests(self, earlier: Ending) -> None:
        self._exchanged_at = earlier._exchanged_at
        for reason in earlier.reasons:
            self._request_stop(reason)

    # -- 2a. agreeing on an all-reduce of its own ------------------------------------------------

    def should_stop(self) -> bool:
        """Return whether to save and stop; see `mpitrain.should_stop`. Collective."""
        if self.outcome is not None:
            return True
        exchange = self.exchange
        now = self._clock()
        since_last_call = now - self._exchanged_at
        self._exchanged_at = now
        self.look()
        # However short the job is, each start must train for one step.
        must_train = since_last_call == math.inf and self._reasons == {"limit"}
        return self._note_answer(exchange.agree(since_last_call, hold_back=must_train))

    def read_answer(self) -> bool:
        """Return at once what the next `should_stop` would, and start no all-reduce. Collective."""
        return self.outcome is not None or self._note_answer(self.exchange.complete())

    @property
    def exchange(self) -> StopExchange:
        """The all-reduce of `should_stop`. The first use is collective."""
        return self._exchange or self._open_exchange()

    def _note_answer(self, stops: bool) -> bool:
        if stops:
            self.outcome = self.decide()
            self.expect_exit(self.outcome)
        if self.comm.size == 1 and self._is_cell_over(stops):
            self._reset()
        return stops

    def should_save(self) -> bool:
        """Return whether to save and continue; see `mpitrain.should_save`. Local."""
        if self._exchange is None:
            return False
        announce_saves(self.comm.rank)
        is_due = self._exchange.is_save_due
        self._exchange.is_save_due = False
        return is_due

    def _open_exchange(self) -> StopExchange:
        """Catch the signals, and make sure that there is an exchange. Collective."""
        if _is_main_thread():
            self.catch(SIGNALS)
        if self._exchange is None:
            self._exchange = StopExchange(self.comm, self._run_dir)
        return self._exchange

    # -- 2b. agreeing on the control all-reduce --------------------------------------------------

    @classmethod
    def is_stop_requested(cls, comm: Comm) -> bool:
        """Return whether the last control all-reduce of `comm` has brought a stop. Local."""
        word = comm.control.word  # a new object in each step, or each round of local steps
        ending = comm.control.ending
        if ending is None or ending._word is not word:
            cls.of(comm)._read_word(word)
        return polling.read(word.stop)

    def _read_word(self, word: _ControlWord) -> None:
        was_stopping = self._word is not None and self._word.stop
        self._word = word
        if self._lifetime is _Lifetime.IMPLICIT and not self._handlers and _is_main_thread():
            self.catch(free_signals(), chain=True)
        self.look()
        if word.stop and not was_stopping and self.comm.rank == 0:
            self.expect_exit(self._outcome_for(self.comm.control.agreed_reason))
        if self._is_cell_over(word.stop):
            self._reset()

    # -- 3. the outcome --------------------------------------------------------------------------

    def decide(self) -> Outcome:
        """Return the Outcome for the strongest reason to stop that any rank has. Collective."""
        by_rank = self.comm.all_gather_object(sorted(self._reasons))
        strongest = max(map(_strength, by_rank))
        return self.comm.broadcast_object(self._outcome_for(strongest))

    def expect_exit(self, result: Outcome | None) -> None:
        """Note that the program is about to stop with `result`, or with None that it is not. Local.

        It becomes the outcome only when the program has exited, because its save may still fail.
        """
        polling.stopping = result is not None
        run_dir = self._run_dir
        if not run_dir:
            return
        if result is not None and outcome.state(run_dir) == DONE:
            outcome.remove(run_dir, outcome.OUTCOME)  # of an earlier stage of the program
        if not launch.launched():
            exit_record.stops[run_dir] = result
            return
        outcome.remove(run_dir, outcome.HEEDED)
        if result is not None:
            outcome.ask(run_dir, result.verdict, result.why)
            outcome.note(run_dir, outcome.HEEDED, outcome.POLLED)

    def stopped(self, step: int) -> int:
        """Record that the run stops after `step`, and return exit code 75 or 76. Collective."""
        verdict, why = self.decide()
        return self._record_outcome(Outcome(verdict, f"{why}; saved after step {step}"))

    def done(self) -> int:
        """Record that the run has finished, and return exit code 0. Local."""
        return self._record_outcome(Outcome(DONE, "all steps are done"))

    def _outcome_for(self, strength: int) -> Outcome:
        """Return the Outcome of the strongest reason, or of the request in the run directory."""
        reason = BY_STRENGTH[strength]
        request = outcome.asked(self._run_dir) if self._run_dir else None
        if request is None:
            return REASONS[reason or "asked"]
        if request.verdict == REQUEUE and reason == "asked":  # a person's wish wins
            return REASONS["asked"]
        if request.why:
            return Outcome(request.verdict, request.why)
        return REASONS["limit" if request.verdict == REQUEUE else "asked"]

    def _record_outcome(self, result: Outcome) -> int:
        if self._run_dir:
            outcome.record(self._run_dir, result)
        return int(result.code)

    # -- saves -----------------------------------------------------------------------------------

    @property
    def interval(self) -> float:
        """Seconds between periodic saves, derived from the slowest save so far."""
        if not self._slowest_save:
            return timing.MIN_INTERVAL
        return timing.save_interval(self._slowest_save, self.comm.node_count)

    @property
    def unsaved_seconds(self) -> float:
        """Seconds since the last save, or else since this object was created."""
        return self._clock() - self._saved_at

    @contextlib.contextmanager
    def saving(self, step: int) -> Iterator[None]:
        """Return a context manager that times the save after `step` and records its success."""
        began = self._clock()
        yield
        self.saved(step, self._clock() - began)

    def saved(self, step: int, seconds: float = 0.0) -> None:
        """Record that `step` is saved, and how long that took. Local.

        The slowest save sets the margin before the time limit. A job whose saved step does not
        advance in three starts is not requeued.
        """
        self._saved_at = self._clock()
        self._looked_at = None  # the next step's duration must not include the save
        self._slowest_save = max(self._slowest_save, seconds)
        steps.note_step(step)
        if self._run_dir:
            outcome.write_saved(self._run_dir, step, self._slowest_save)

    def resumed(self, step: int) -> None:
        """Record that this start has loaded the checkpoint of `step`. Local."""
        if self._run_dir:
            outcome.correct_start(self._run_dir, step)


@functools.cache
def announce_saves(rank: int) -> None:
    """Tell `mpitrain jobs save-now`, once, that this program asks whether to save. Local."""
    if rank == 0 and (run_dir := config.environment().run_dir):
        outcome.note(run_dir, outcome.SAVES_ON_REQUEST, "yes")
        atexit.register(outcome.remove, os.path.abspath(run_dir), outcome.SAVES_ON_REQUEST)


def _strength(reasons: Iterable[str]) -> int:
    return max(map(BY_STRENGTH.index, reasons), default=0)


def _is_main_thread() -> bool:
    """Only the main thread can install signal handlers."""
    return threading.current_thread() is threading.main_thread()


def _is_notebook() -> bool:
    """Python defines the prompt only in interactive sessions, and so does IPython."""
    return hasattr(sys, "ps1")
