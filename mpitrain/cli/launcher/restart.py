"""Runs the attempts of one launch: a single one, or more with `--max-restarts`.

After a failure the old ranks are ended and the attempt is superseded, so that a rank that survives
on an unreachable node can no longer commit a checkpoint. The outcome is that of the last attempt.
"""

import argparse
import contextlib
import shutil
import signal
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

from mpitrain import config
from mpitrain.cli.launcher import history, standby, tree, verdict, why
from mpitrain.cli.launcher.command import Command
from mpitrain.cli.launcher.exceptions import Exceptions
from mpitrain.cli.launcher.job import TIMED_OUT, Job, handled_signals
from mpitrain.cli.launcher.output import say
from mpitrain.cli.launcher.placement import Placement
from mpitrain.runtime import attempts, launch, records
from mpitrain.runtime.preemption import outcome, resumes
from mpitrain.runtime.preemption.outcome import DIVERGED, DONE, FAILED, REQUEUE, Outcome
from mpitrain.utils import run_clock


class Launch:
    """The attempts of one `mpitrain launch`. `program` and `wrapped`: see `Placement.command`."""

    def __init__(
        self,
        options: argparse.Namespace,
        placement: Placement,
        program: Sequence[str],
        wrapped: Sequence[str],
    ) -> None:
        self._options, self._placement = options, placement
        self._program, self._wrapped = program, wrapped
        self._job_id = uuid.uuid4().hex
        self._exceptions = Exceptions()
        self._signals: list[int] = []  # that came while no Job was there to handle them
        self._deadline = 0.0
        self._failed: Job | None = None  # the last attempt, if it may have left something on nodes
        self._standby: standby.Standby | None = None
        self.command: Command = placement.command(program, wrapped)  # of the next attempt

    def run(self, run_dir: Path, variables: dict[str, str], shortage: str = "") -> int:
        """Run attempts until one is final; return the exit code.

        `variables` are added to the ranks' environment. `shortage` is a warning about /dev/shm.
        """
        verdict.begin(run_dir)
        requeues = verdict.count_requeues(run_dir)
        if obstacle := self._placement.obstacle:
            return _not_started(run_dir, obstacle)
        variables = {**variables, **requeues, "MPITRAIN_JOB_ID": self._job_id}
        with _deferring(self._signals):
            if self._options.stage_env and (code := self._stage_environment(run_dir)):
                return code
            try:
                return self._run_attempts(run_dir, variables, shortage)
            finally:
                if self._standby:
                    self._standby.discard()
                self._placement.finish(run_dir, self._job_id, self._failed)
                shutil.rmtree(attempts.state_folder(run_dir, self._job_id), ignore_errors=True)

    def _stage_environment(self, run_dir: Path) -> int:
        """Stage the Python environment; return 0, or the exit code if no ranks are to start."""

        def interrupted() -> bool:
            return bool(self._signals or self._has_timed_out() or outcome.asked(run_dir))

        if timeout := self._options.timeout:
            self._deadline = run_clock.now() + timeout
        self._placement.stage_environment(interrupted)
        self.command = self._placement.command(self._program, self._wrapped)
        if self._has_timed_out():
            say(text := f"not started: --timeout {timeout:g} s have passed")
            outcome.record(run_dir, Outcome(outcome.STOP, text))
            return TIMED_OUT
        if obstacle := "staging was interrupted" if interrupted() else self._placement.obstacle:
            self._note_interruption(run_dir)
            return _not_started(run_dir, obstacle)
        return 0

    def _run_attempts(self, run_dir: Path, variables: dict[str, str], shortage: str) -> int:
        """Start, run and judge one attempt after another; return the exit code of the launch."""
        number = 0
        while True:
            self._correct_shown_rank()
            standby_job = self._take_standby()
            job = standby_job or self._make_job(run_dir, variables, number)
            try:
                self._announce(job, number)
            except OSError as error:
                if standby_job:
                    standby_job.discard()
                return _not_started(run_dir, _unwritable(run_dir, error))

            with job:
                self._raise_deferred_signals()
                if standby_job:
                    standby.release(standby_job)
                self._standby = self._make_standby(job, variables, number + 1)
                code = job.run(meanwhile=self._standby.poll if self._standby else None)
                _explain_memory_fault(code, shortage)
                self._record_end(job, number, code)
                if not self._wants_restart(job, number, code):
                    return self._settle(job, number, code)

            if obstacle := self._clean_up(job, number):
                return self._give_up(job, code, obstacle)
            number += 1
            self._prepare_restart(number)

    def _correct_shown_rank(self) -> None:
        """Show rank 0 if the job has shrunk and lacks the rank of --show-rank."""
        shown = self._options.show_rank
        if shown and shown >= self._placement.ranks:
            say(f"there is no rank {shown} any more: showing rank 0")
            self._options.show_rank = 0

    def _take_standby(self) -> Job | None:
        """Return the standby ranks once they are ready, or None if new ones must be started."""
        if self._standby is None:
            return None
        return self._standby.take(self.command, interrupted=lambda: bool(self._signals))

    def _raise_deferred_signals(self) -> None:
        """Pass the signals that came between two attempts to the handler of the current Job."""
        while self._signals:
            signal.raise_signal(self._signals.pop(0))

    def _settle(self, job: Job, number: int, code: int) -> int:
        """Leave the outcome of a launch whose final attempt is `job`; return its exit code."""
        self._failed = job if code and self._options.max_restarts else None
        return verdict.settle(job, code, restarted=number > 0)

    def _prepare_restart(self, number: int) -> None:
        """Make the command of attempt `number`, whose nodes may differ from those of the last."""
        self.command = self._placement.command(self._program, self._wrapped)
        ranks = self._placement.ranks
        say(f"restart {number} of {self._options.max_restarts}, on {ranks} ranks")

    def _make_job(self, run_dir: Path, variables: dict[str, str], number: int) -> Job:
        options = self._options
        environ = launch.rank_environment(self.command.settings) | variables
        if options.max_restarts:
            environ["MPITRAIN_RESTART_COUNT"] = str(number)
        job = Job(
            self.command,
            self._placement.ranks,
            run_dir,
            environ,
            timeout=options.timeout,
            prefix=options.tag,
            watch=self.command.here,
            restarts=options.max_restarts > 0,
            stopped_timeout=config.timeout_or(config.TIMEOUT) if options.max_restarts else None,
            output_timeout=options.output_timeout,
            shown=options.show_rank,
        )
        if options.timeout:  # of the whole launch
            self._deadline = self._deadline or job.deadline[0]
            job.deadline = (self._deadline, *job.deadline[1:])
        return job

    def _make_standby(
        self, job: Job, variables: dict[str, str], number: int
    ) -> standby.Standby | None:
        """Return the standby ranks of attempt `number`, which wait beside `job`, or None."""
        if not self._options.standby or number > self._options.max_restarts:
            return None
        # Without SLURM_OVERLAP srun would wait for the cores of `job`.
        variables = {**variables, "MPITRAIN_STANDBY": self._options.standby, "SLURM_OVERLAP": "1"}
        return standby.Standby(lambda: self._make_job(job.run_dir, variables, number), job.say)

    def _announce(self, job: Job, number: int) -> None:
        """Make `job` the current attempt, and remove what the one before has left."""
        if not self._options.max_restarts:
            return
        attempts.Attempt(str(job.run_dir), job.id, number).make_current()
        if number:
            records.clear(job.run_dir, keep_stop=True)
            why.forget(job.run_dir)
            outcome.clear(job.run_dir)
        attempts.record(job.run_dir, "start", job=self._job_id, attempt=number, ranks=job.size)

    def _record_end(self, job: Job, number: int, code: int) -> None:
        if not self._options.max_restarts:
            return
        details = {"job": self._job_id, "attempt": number, "code": code}
        if code:
            rank, host = (job.first.rank, job.first.host) if job.first else (None, None)
            details |= {"cause": verdict.describe(job, code), "rank": rank, "host": host or None}
        steps = history.read_steps(job.run_dir, why.pages(job.run_dir), job.records.failures)
        attempts.record(job.run_dir, "end", **details, **steps)

    def _wants_restart(self, job: Job, number: int, code: int) -> bool:
        """Say whether the ended `job` has failed in a way that another attempt may overcome."""
        limit = self._options.max_restarts
        if not (limit and code) or job.was_ended or self._is_asked_to_stop(job):
            return False
        left = outcome.read(job.run_dir)
        if left is not None and left.verdict == DIVERGED:
            say("not restarted: the run has diverged")
            return False
        if left is not None and left.verdict != DONE and not job.lost_nodes:
            return False  # the ranks have saved and were about to stop
        if repeated := self._exceptions.add(verdict.first_failure(job)):
            say(f"not restarted: {repeated}")
            outcome.record(
                job.run_dir, Outcome(FAILED, f"{verdict.describe(job, code)}; {repeated}")
            )
            return False
        if reason := resumes.why_to_stop(job.run_dir):
            say(f"not restarted: {reason}")
            return False
        if number == limit:
            say(f"not restarted: --max-restarts {limit} is reached")
        return number < limit

    def _clean_up(self, job: Job, number: int) -> str:
        """Make sure that the ranks of `job` are gone; return why no attempt can follow, or ''."""
        try:
            attempts.Attempt(str(job.run_dir), "", 0).make_current()
        except OSError as error:
            return _unwritable(job.run_dir, error)
        if not tree.kill_all(job.id, 5.0) and (survivors := tree.members(job.id)):
            return f"process {survivors[0]} of the old ranks cannot be killed"
        known = self._placement.lost_nodes().union(job.lost_nodes)
        obstacle = self._placement.recover(job, lambda: bool(self._signals))
        if nodes := sorted(self._placement.lost_nodes() - known):
            attempts.record(job.run_dir, "left-out", job=self._job_id, attempt=number, nodes=nodes)
        if self._is_asked_to_stop(job):
            return "asked to stop"
        if self._has_timed_out():
            return f"--timeout {self._options.timeout:g} s have passed"
        return obstacle

    def _is_asked_to_stop(self, job: Job) -> bool:
        # On a full disk a signal leaves no request in the run directory.
        return bool(self._signals or job.signals) or outcome.asked(job.run_dir) is not None

    def _has_timed_out(self) -> bool:
        return 0 < self._deadline < run_clock.now()

    def _note_interruption(self, run_dir: Path) -> None:
        """Turn a signal that came while no ranks ran into a request to stop."""
        interrupted = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP} & set(self._signals)
        if interrupted:
            reason = outcome.TERMINATED if interrupted == {signal.SIGTERM} else ""
            outcome.ask(run_dir, outcome.STOP, reason)

    def _give_up(self, job: Job, code: int, obstacle: str) -> int:
        """Leave the outcome of a launch that `obstacle` keeps from restarting; return its code."""
        say(f"not restarted: {obstacle}")
        timed_out = self._has_timed_out()
        self._note_interruption(job.run_dir)
        text = f"{verdict.describe(job, code)}; not restarted: {obstacle}"
        outcome.record(job.run_dir, Outcome(outcome.STOP if timed_out else REQUEUE, text))
        return verdict.settle(job, TIMED_OUT if timed_out else code, restarted=True)


def _not_started(run_dir: Path, obstacle: str) -> int:
    """Leave the outcome of a launch whose next attempt cannot start; return its exit code."""
    starts = outcome.counted_starts(run_dir)
    step = outcome.read_saved(run_dir)[0]
    first = outcome.following(run_dir, Outcome(REQUEUE, f"not started: {obstacle}"))
    result = outcome.worth_another(first, starts, step)
    say(result.why)
    outcome.record(run_dir, result)
    return result.code


def _explain_memory_fault(code: int, shortage: str) -> None:
    """Repeat the warning about /dev/shm, if there is one, after a signal that it may explain."""
    if shortage and code - 128 in (signal.SIGBUS, signal.SIGSEGV):
        say(f"the likely cause: {shortage}")


def _unwritable(run_dir: Path, error: OSError) -> str:
    return f"{str(run_dir)!r} cannot be written: {error.strerror}"


@contextlib.contextmanager
def _deferring(received: list[int]) -> Iterator[None]:
    """Collect the signals that come between two attempts."""
    before = {
        number: signal.signal(number, lambda number, _: received.append(number))
        for number in handled_signals()
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
