"""When a run must stop, and when it saves: signals, the time limit, requests; never in mid-step.

    ending = Ending(comm, first=step)          # catches SIGINT, SIGTERM, SIGUSR1, SIGUSR2
    for step in ...:
        ... backward, opt.step() ...
        if opt.save_requested or opt.stop_requested:
            with ending.saving(step):
                checkpoints.save(step, ...)
        if opt.stop_requested:
            sys.exit(ending.stopped(step))     # 75: run me again; 76: do not
    ending.done()

A signal only sets this rank's flag in the control word; all ranks see it at the same step. What
becomes of the run is left for the batch script, see `outcome`. Standard library only.
"""

import contextlib
import math
import os
import signal
import sys
import time

from mpitrain import config
from mpitrain.runtime import launch, steps
from mpitrain.runtime.preemption import exit_record, outcome
from mpitrain.runtime.preemption.outcome import REQUEUE, STOP, Outcome
from mpitrain.runtime.preemption.signals import polling
from mpitrain.runtime.worker_signals import SIGNALS

LEAST_MARGIN = 20.0     # seconds: the launcher's end, the batch script, the scheduler
UNKNOWN_SAVE = 30.0     # seconds that a save is taken to last before one was measured
NODE_DAYS = 200.0       # of one node between two failures, until better is known
MOST, LEAST = 1800.0, 60.0  # seconds between two saves, if nobody says
SHARE = 0.05            # of the time at most is spent in saving

# Why to stop, the strongest first: a person's wish, the time, a signal that says no more.
REASONS = {
    "asked": Outcome(STOP, "asked to stop"),
    "limit": Outcome(REQUEUE, "the time limit is near"),
    "warned": Outcome(REQUEUE, "warned by a signal"),
    "terminated": Outcome(STOP, outcome.TERMINATED),
}
BY_STRENGTH = ("", "", *reversed(REASONS))  # by `Control.reason`
OF_SIGNAL = {signal.SIGINT: "asked", signal.SIGTERM: "terminated",
             signal.SIGUSR1: "warned", signal.SIGUSR2: "warned"}


def margin(slowest_save, step_seconds, least=LEAST_MARGIN):
    """Return the seconds before the time limit at which a run stops. Pure.

    Twice the slowest save that was measured, since file systems have bad hours, and two steps: the
    flag that is set in one may be read in the next.
    """
    return least + 2 * (slowest_save or UNKNOWN_SAVE) + 2 * step_seconds


def interval(save_seconds, between_failures):
    """Return the seconds between the starts of two saves that lose the least time. Pure.

    save_seconds: what a save costs; between_failures: the mean time between failures, seconds.
    Source: J. T. Daly, A higher order estimate of the optimum checkpoint interval for restart
    dumps, Future Generation Computer Systems 22 (2006), equation 37; its first term is Young's.
    """
    if save_seconds >= 2 * between_failures:
        return between_failures + save_seconds
    part = save_seconds / (2 * between_failures)
    return math.sqrt(2 * save_seconds * between_failures) * (1 + math.sqrt(part) / 3 + part / 9)


def save_interval(save_seconds, nodes):
    """Return the seconds between two saves of a run on so many nodes, if nobody says. Pure.

    Half an hour at most, since a person's patience counts too; and saving stays a small share.
    """
    best = interval(save_seconds, NODE_DAYS * 86400 / nodes)
    return max(LEAST, save_seconds / SHARE, min(best, MOST))


def _may_repeat(number):
    """Return whether one request may arrive twice, as from a scheduler and through mpiexec."""
    if not launch.batch_job()[0]:
        return number == signal.SIGTERM and launch.by_torchrun()
    # A second Ctrl-C must end the run. Our launcher sees to that itself.
    return number != signal.SIGINT or launch.launched() or launch.unattended_scheduler() == "lsf"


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

    def __init__(self, comm, first=0, time_limit=None, save_every=False, clock=time.time,
                 signals=True):
        self.comm = comm
        self._clock = clock
        run_dir = config.environment().run_dir
        self._run_dir = run_dir and os.path.abspath(run_dir)
        self._reasons = set()
        self._by_clock = save_every
        self._slowest, self._step_seconds, self._looked = 0.0, 0.0, None
        self._saved_at = clock()
        self._end = launch.job_end() if time_limit is None else clock() + time_limit
        if comm.rank == 0 and self._run_dir:
            _, self._slowest = outcome.read_saved(self._run_dir)
            if first is not None and outcome.noted(self._run_dir, outcome.SNAPSHOT) != str(first):
                outcome.write_saved(self._run_dir, first, self._slowest)
        if first:  # 0 may only be the default
            steps.note_step(first)
        polling.active = True
        polling.stopping = False  # the process trains again, as a notebook does after a stop
        self._handlers = []  # that `catch` has installed
        self._is_implicit = False
        if self._run_dir and not launch.launched():
            exit_record.begin(self._run_dir, comm)
        comm.control.ending = self
        if signals:
            self.catch(SIGNALS)

    @classmethod
    def _of(cls, comm):
        """Return the Ending of `comm`. A new one catches no signals yet."""
        if comm.control.ending is None:
            cls(comm, None, signals=False)._is_implicit = True
        return comm.control.ending

    @property
    def reasons(self):
        """The keys of REASONS for which this rank has asked for a stop."""
        return set(self._reasons)

    def close(self):
        """Restore the signal handlers. Local."""
        while self._handlers:
            self._handlers.pop().restore()
        if self.comm.control.ending is self:
            self.comm.control.ending = None

    def look(self):
        """Check rank 0's clock, as `should_stop` and `stop_requested` do. Local."""
        now = self._clock()
        if self._looked is not None:
            self._step_seconds = max(now - self._looked, 0.9 * self._step_seconds)
        self._looked = now
        if self.comm.rank:
            return
        if self._end and now > self._end - margin(self._slowest, self._step_seconds):
            self._ask("limit")
        if self._by_clock and now - self._saved_at > self.interval:
            self.comm.control.save = True

    @property
    def interval(self):
        """Seconds between periodic saves, derived from the slowest save so far."""
        return save_interval(self._slowest, self.comm.node_count) if self._slowest else LEAST

    @contextlib.contextmanager
    def saving(self, step):
        """Return a context manager that times the save after `step` and records its success."""
        began = self._clock()
        yield
        self.saved(step, self._clock() - began)

    def saved(self, step, seconds=0.0):
        """Record that `step` is saved, and how long that took. Local."""
        self._saved_at = self._clock()
        steps.note_step(step)
        self._looked = None  # the next step's duration must not count the save
        self._slowest = max(self._slowest, seconds)
        if self.comm.rank == 0 and self._run_dir:
            outcome.write_saved(self._run_dir, step, self._slowest)

    def stopped(self, step):
        """Record that the run stops after `step`, and return exit code 75 or 76. Collective."""
        told = self.decide()
        return self._leave(Outcome(told.verdict, f"{told.why}; saved after step {step}"))

    def decide(self):
        """Return the Outcome for the strongest reason to stop that any rank has. Collective."""
        reasons = set().union(*self.comm.all_gather_object(sorted(self._reasons)))
        strongest = max(map(BY_STRENGTH.index, reasons), default=0)
        return self.comm.broadcast_object(self._outcome_of(strongest))

    def done(self):
        """Record that the run has finished, and return exit code 0. Local."""
        return self._leave(Outcome(outcome.DONE, "all steps are done"))

    def _leave(self, result):
        if self.comm.rank == 0 and self._run_dir:
            outcome.record(self._run_dir, result)
        return result.code

    def _outcome_of(self, strength):
        """Return the Outcome for this `Control.reason`, or for a stronger request on rank 0."""
        request = outcome.asked(self._run_dir) if self._run_dir and not self.comm.rank else None
        if request is None or (request.verdict == REQUEUE and BY_STRENGTH[strength] == "asked"):
            return REASONS[BY_STRENGTH[strength] or "asked"]
        default = REASONS["limit" if request.verdict == REQUEUE else "asked"]
        return request if request.why else default

    def _heed(self, result):
        """Note that the program is about to stop with this Outcome, or with None that it is not.

        It becomes the outcome only when the program has exited, because its save may still fail.
        """
        polling.stopping = result is not None
        if self.comm.rank or not self._run_dir:
            return
        if result is not None and outcome.state(self._run_dir) == outcome.DONE:
            outcome.remove(self._run_dir, outcome.OUTCOME)  # of an earlier stage of the program
        if not launch.launched():
            exit_record.stops[self._run_dir] = result
            return
        outcome.remove(self._run_dir, outcome.HEEDED)
        if result is not None:
            outcome.ask(self._run_dir, *result)
            outcome.note(self._run_dir, outcome.HEEDED, outcome.POLLED)

    def _is_cell_over(self, stops):
        """A notebook trains again after a stop, and resets the handler of SIGINT for each cell."""
        if not (hasattr(sys, "ps1") and self._is_implicit):
            return False
        is_reset = signal.getsignal(signal.SIGINT) is signal.default_int_handler
        return stops if self.comm.control.stop else is_reset

    def _reset(self):
        """Close, and forget this rank's request to stop."""
        self.close()
        self.comm.control.stop, self.comm.control.reason = False, 0
        polling.requested = False

    def _ask(self, reason):
        self._reasons.add(reason)
        self.comm.control.reason = max(map(BY_STRENGTH.index, self._reasons))
        self.comm.control.stop = polling.requested = True

    def catch(self, numbers, chain=False):
        """Let the first signal ask for a stop; a second of its kind does what it did before.

        In a batch job, where signals arrive twice, only a second Ctrl-C does.

        Args:
            numbers: The signals, of SIGINT, SIGTERM, SIGUSR1 and SIGUSR2.
            chain: If True, the first one also calls a handler that the program has installed.
        """
        numbers = [number for number in numbers if signal.getsignal(number) not in self._handlers]

        def ask(number, frame):
            is_termination = outcome.is_termination(number, launch.batch_job()[0])
            self._ask("terminated" if is_termination else OF_SIGNAL[number])
            if not _may_repeat(number):
                signal.signal(number, before[number])
            is_own = callable(before[number]) and before[number] is not signal.default_int_handler
            if hasattr(before[number], "restore") or (chain and is_own):  # the first: an Ending's
                before[number](number, frame)

        def restore(numbers=numbers):
            for number in numbers:
                if signal.getsignal(number) is ask:
                    signal.signal(number, before[number])

        def restore_in_child():  # multiprocessing ends its workers with SIGTERM
            while hasattr(handler := signal.getsignal(signal.SIGTERM), "restore"):
                handler.restore([signal.SIGTERM])

        ask.restore = restore
        before = {number: signal.signal(number, ask) for number in numbers}
        os.register_at_fork(after_in_child=restore_in_child)
        self._handlers.append(ask)
