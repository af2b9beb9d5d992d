"""The two loops of a run, and what happens between their iterations.

    for epoch in run.epochs(n):
        ...                             TOP      runs again on a resume, and is then undone
        for batch in run.batches(data):
            ...                         BATCH
        ...                             TAIL

Run has control after each batch and after each tail. If the loop is at rest there (see `steps`),
it polls for requests, records the logged values, and saves, as far as each is due. A save after an
epoch's last batch waits for the tail, which may read variables of the batch loop.

The weights are verified before each record and each save, so every checkpoint is sound. A rollback
loads the newest. If that is of an earlier epoch, only the outer loop can go there: the batch loop
ends, the tail runs without effect, and the checkpoint is loaded again.
"""

import enum
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any, NoReturn

from torch.nn import Module

from mpitrain import trace
from mpitrain.checkpoint.contents import rng
from mpitrain.errors import Diverged, UsageError
from mpitrain.optim.optimizer import DistributedOptimizer
from mpitrain.optim.options import DEFERRED
from mpitrain.run import checks
from mpitrain.run.data import RunData
from mpitrain.run.divergence import Divergence, Update, WeightWatch, diagnose
from mpitrain.run.loaders import device_of, to_device
from mpitrain.run.metrics import BELOW_LOOP, LoggedValues, Reporter
from mpitrain.run.requests import LONG_SECONDS, Requests
from mpitrain.run.saves import Saves, find_methods, next_multiple
from mpitrain.run.seeds import seed_ranks_apart
from mpitrain.run.steps import StepCounter
from mpitrain.run.weights import WeightProbe, check_finite, digest_of
from mpitrain.runtime import steps as process_steps
from mpitrain.utils.checkpointable import last_epoch_of
from mpitrain.utils.log import get_logger
from mpitrain.utils.optimizer_list import members_of
from mpitrain.utils.protocols import Group

LOG = get_logger(__name__)
ROUND_SECONDS = 10.0  # that a stop waits for the end of a round; SIGKILL may follow after 30


class Place(enum.Enum):
    """Where the program is; see the module."""

    TOP = enum.auto()
    BATCH = enum.auto()
    TAIL = enum.auto()
    UNKNOWN = enum.auto()  # it has left the batch loop early


class _RolledBack(Exception):
    """A checkpoint was loaded, so the loops must find their place anew."""


@dataclass
class RunState:
    """The parts of a run, which outlast its loops."""

    comm: Group
    model: Module
    optimizers: list[Any]
    data: RunData
    saves: Saves
    counter: StepCounter
    values: LoggedValues
    reporter: Reporter
    steps: int | None
    retries: int
    log_every: int
    requests: Requests | None = None  # of the latest loop or evaluation
    has_begun: bool = False  # in this start or an earlier one


class TrainingLoop:
    """One call of `epochs`, or of `batches` without it. All calls are collective, unless they say.

    Args:
        count: The epochs of the whole run, or None.
        has_tail: False if the program has no loop over the epochs.

    Attributes:
        is_active: Until it has ended in any way.
        is_repeating: The program runs a tail that a rollback has made void.
        has_control: False while the program has. If it is left then, that may be by a `break`.
    """

    def __init__(self, run: RunState, count: int | None, has_tail: bool) -> None:
        self._epochs = run.data.position.epochs(count)
        self._run, self._count, self._has_tail = run, count, has_tail
        self._data, self._saves, self._counter = run.data, run.saves, run.counter
        self._limit = float("inf") if run.steps is None else run.steps
        self._place = Place.TOP
        self._first_batch = run.data.count  # of the step that the program is at
        self._undo_tail: Callable[[], None] | None = None
        self._schedule: list[int | None] = []  # when the program got its batch
        self._schedulers = [x for x in members_of(run.saves.parts["scheduler"]) if x]
        self._left_with: tuple[int, Any] | None = None  # the weights' digest, and the generators
        self._has_batches = self.is_repeating = False
        self.has_control = True

        methods = find_methods(run.optimizers)
        is_sharded = checks.is_sharded(run.model)
        checks.check_methods(methods)
        if is_sharded:
            checks.check_mesh(run.model, methods, run.comm.size)
        self._probe = WeightProbe(run.optimizers)
        is_deferred = any(method.options["schedule"] in DEFERRED for method in methods)
        self._watch = WeightWatch(self._probe, is_deferred)
        compares_ranks = not (methods or is_sharded)
        self._check = checks.UpdateCheck(run.comm, self._probe, run.counter.step, compares_ranks)
        self.requests = run.requests = Requests(run.comm, run.requests)
        self._hooks = run.counter.attach(self._watch.before_update, self._after_update)
        self.is_active = True
        self._restart_records()

    # -- the loop over the epochs ----------------------------------------------------------------

    def epochs(self) -> Generator[int]:
        """Yield the epochs, and then finish. After a `break` or an error, call `leave`."""
        self._begin_run()
        while self.is_active and (epoch := self._next_epoch()) is not None:
            self._place, self._has_batches = Place.TOP, False
            self.has_control = False
            yield epoch
            self.has_control = True
            self._place, self._undo_tail = Place.TOP, None
            if self.is_active and not self.is_repeating:
                self._data.end_epoch()
                self._saves.is_current &= not self._has_tail
        if self.is_active:
            self._finish()

    def _begin_run(self) -> None:
        if not self._run.has_begun:
            self._run.has_begun = True
            seed_ranks_apart(self._run.comm)
            if self._run.retries:
                self._saves.save(0, self.requests.ending)

    def _next_epoch(self) -> int | None:
        if self.is_repeating:
            self.is_repeating = False
            self._load()
        while True:
            is_at_limit = self._counter.step >= self._limit and not self._data.repeats_tail
            epoch = None if is_at_limit else next(self._epochs, None)
            try:
                if not self._saves.is_current and (self._has_tail or epoch is None):
                    self._between_epochs(is_last=epoch is None)
            except _RolledBack:
                continue
            is_new = self._has_tail and not self._data.position.consumed
            if is_new and self._run.retries and not self._saves.changes_training:
                self._saves.is_requested = True  # so that a rollback stays within this epoch
            return epoch

    def _between_epochs(self, is_last: bool) -> None:
        is_at_rest = self._counter.end_batch()
        self._record()
        self._check.check_counted(self._counter.step, self._run.optimizers, not is_at_rest)
        # A stream gets its state only in `batches`, where it would undo a call of its `set_epoch`.
        if is_at_rest and not (is_last or self._data.is_stream):
            self._between_steps()

    # -- the loop over the batches ---------------------------------------------------------------

    def batches(self, source: Any, options: dict[str, Any]) -> Generator[Any]:
        """Yield the remaining batches of this epoch."""
        if self._has_batches:
            raise UsageError(
                "batches() was already called in this epoch, and a run has one position: combine "
                "the datasets in one, or give Run a second mt.Sampler in state=; to validate, use "
                "evaluate()"
            )
        self._has_batches = True
        position = self._data.position
        epoch, is_whole = position.epoch, not position.consumed
        while True:
            try:
                self._data.open(source, options, device_of(self._run.model))
                self._place = Place.BATCH
                with closing(self._data.batches()) as batches:  # which ends the loader's workers
                    yield from self._yield_batches(_traced(batches) if trace.started() else batches)
                if self.is_active:
                    self._end_batches(is_empty=is_whole and not position.consumed)
                return
            except _RolledBack:
                if not (self._has_tail and position.epoch == epoch and position.consumed):
                    self.is_repeating = self._has_tail
                    return
                next(self._epochs)
            except Exception:
                self.has_control = True
                raise
            finally:
                if self._place is Place.BATCH:
                    self._place = Place.UNKNOWN

    def _yield_batches(self, batches: Iterator[tuple[int, Any]]) -> Generator[Any]:
        data, counter, device = self._data, self._counter, device_of(self._run.model)
        is_on_host = device.type == "cpu"
        last_index = (data.batches_per_epoch or 0) - 1
        for data.index, batch in batches:
            number = data.count
            data.count += 1
            if number in data.skipped:
                continue
            if not counter.pending_batches:
                self._first_batch = number
            counter.pending_batches += 1
            self._saves.is_current = False
            if self._schedulers:
                self._schedule = list(map(last_epoch_of, self._schedulers))
            yield batch if is_on_host else to_device(batch, device)
            if not self.is_active:
                return
            is_at_rest, is_last = counter.end_batch(), data.index == last_index
            if counter.step >= self._limit:
                if not is_last:
                    return
            elif is_last and self._has_tail:
                pass
            elif is_at_rest:
                self._between_steps()
            elif counter.is_idle:
                self._while_idle()

    def _end_batches(self, is_empty: bool) -> None:
        if not self._has_tail:  # the streams of the ranks may end at different steps
            if is_empty:
                raise UsageError("the stream yields no batch, so the run cannot reach its steps")
            return
        self._record()
        self._run.reporter.progress.end_line()
        self._place = Place.TAIL
        self._undo_tail = self._data.snapshot() if self._counter.is_at_rest else None

    def _after_update(self) -> None:
        self._watch.after_update((self._counter.step, self._first_batch, self._data.count - 1))

    def log(self, values: dict[str, Any]) -> None:
        """Local."""
        counter = self._counter
        if self._place is Place.BATCH:
            step = counter.step if counter.has_stepped else counter.step + 1
            self._run.values.add(values, step, self._data.count - 1)
        elif not self.is_repeating:
            self._run.values.add(values, counter.step, BELOW_LOOP)

    # -- between two steps -----------------------------------------------------------------------

    def _between_steps(self) -> None:
        requests, saves, step = self.requests, self._saves, self._counter.step
        if requests.poll(self._before_poll):
            exchange = requests.ending.exchange
            saves.is_requested |= requests.ending.should_save()
            if exchange.is_check_due:
                exchange.is_check_due = False
                self._verify()
            if exchange.call_seconds > LONG_SECONDS and step < self._next_record:
                self._show({})  # the next record may be minutes away
        if step >= self._next_record:
            self._record()
        elif step >= self._check.next_step:
            self._verify()
        is_due = requests.is_stopping or saves.is_requested or step >= saves.next_save
        if not (is_due or step >= saves.next_snapshot):
            return
        is_ready = saves.is_between_rounds and not self._counter.awaits_other_optimizers
        if not (is_ready or requests.has_stop_waited(ROUND_SECONDS)):
            return
        if requests.is_stopping:
            self.stop()
        self._record()
        if is_due:
            saves.save(step, requests.ending)
        else:
            saves.snapshot(step)

    def _before_poll(self) -> None:
        ending, step = self.requests.ending, self._counter.step
        process_steps.note_step(step)
        ending.exchange.asks_to_check = self._watch.look()
        self._saves.ask_by_clock(step, ending)

    def _while_idle(self) -> None:
        """Let a program stop that skips all its steps."""
        if self._counter.pending_batches.bit_count() == 1:
            self._check.check_counted(self._counter.step, self._run.optimizers, True)
        self.requests.poll()
        if self.requests.is_stopping:
            self._saves.is_current |= self._counter.step == self._saves.step
            self.stop()

    def _verify(self) -> None:
        """Raise Diverged or `_RolledBack` if any rank's weights are not finite."""
        step = self._counter.step
        bad = self._watch.confirm(Update(step, self._first_batch, self._data.count - 1))
        if checks.is_true_on_any_rank(self._run.comm, bad is not None):
            self._handle(diagnose(self._run.comm, bad, self._data, self._run.values))
        if not self.requests.is_stopping:
            self._check.check_averaged(step)

    def _record(self) -> None:
        """Verify, and pass on the means of what was logged."""
        self._verify()
        run, data, step = self._run, self._data, self._counter.step
        speed = run.reporter.measure(step, data.count, data.global_batch, self._waited())
        run.reporter.write(run.values.reduce(step), step, speed, find_methods(run.optimizers))
        self._next_record = next_multiple(step, run.log_every)
        if speed:
            self._show(speed)

    def _show(self, speed: dict[str, float]) -> None:
        run = self._run
        place = f"step {self._counter.step}" + (f"/{run.steps}" if run.steps else "")
        place = f"epoch {self._data.position.epoch}  {place}" if self._has_tail else place
        run.reporter.show(place, speed, self._share_done())

    def _restart_records(self) -> None:
        self._next_record = next_multiple(self._counter.step, self._run.log_every)
        self._run.reporter.begin(self._counter.step, self._data.count, self._waited())

    def _waited(self) -> float:
        return sum(x.waited for x in self._run.optimizers if isinstance(x, DistributedOptimizer))

    def _share_done(self) -> float | None:
        data = self._data
        shares = [self._counter.step / self._limit] if self._run.steps else []
        if self._count and (length := data.batches_per_epoch):
            shares.append((data.position.epoch + (data.index + 1) / length) / self._count)
        return max(shares, default=None)

    # -- a divergence ----------------------------------------------------------------------------

    def _handle(self, divergence: Divergence) -> NoReturn:
        run, data = self._run, self._data
        run.values.clear()
        if data.rollbacks >= run.retries or not (divergence.places and self.is_active):
            run.reporter.progress.record("diverged", step=self._saves.step, **divergence.as_row())
            for method in find_methods(run.optimizers):
                method.exit_check.clear()
            self._end(finished=False)
            raise Diverged(f"{divergence.text}; {self._advise()}")
        skipped, rollbacks = data.skipped | set(divergence.update.batches), data.rollbacks + 1
        self._load()
        data.skipped, data.rollbacks = skipped, rollbacks
        step = self._counter.step
        self._saves.save(step, self.requests.ending)  # a restart must skip them too
        run.reporter.progress.record("rollback", step=step, **divergence.as_row())
        if run.comm.rank == 0:
            run.reporter.progress.end_line()
            text = "%s; going back to step %d, to skip that (retry %d of %d)"
            LOG.warning(text, divergence.text, step, rollbacks, run.retries)
        raise _RolledBack

    def _advise(self) -> str:
        saved, rollbacks = self._saves.step, self._data.rollbacks
        kept = f"the checkpoint of step {saved} is sound" if saved else "no step was saved"
        kept += f", and {rollbacks} of {self._run.retries} retries are used" * bool(rollbacks)
        return f"{kept}. Lower the rate, or give Run retries={rollbacks + 1} to skip such batches"

    def _load(self) -> None:
        self._counter.reset(self._saves.load())
        for optimizer in self._run.optimizers:
            optimizer.zero_grad()
        self._watch.confirm(Update(self._counter.step, 0, -1))
        self._check.check_counted(self._counter.step, self._run.optimizers, has_batches=False)
        self._epochs = self._data.position.epochs(self._count)
        self._restart_records()

    def is_sound(self) -> bool:
        """Return whether the weights are finite on all ranks, and belong to the run's history."""
        is_bad = self.is_repeating or not all(check_finite(self._probe.take()))
        return not checks.is_true_on_any_rank(self._run.comm, is_bad)

    # -- a stop within an evaluation -------------------------------------------------------------

    def can_stop_here(self) -> bool:
        """Return whether a resume could do without the rest of the program's iteration. Local."""
        counter, parts = self._counter, self._saves.parts
        if self._saves.is_current:
            return True
        if self._place is Place.TAIL:
            is_known = self._undo_tail is not None and not counter.has_stepped
        else:  # the rest may step a scheduler, or change state that we cannot follow
            schedule = zip(self._schedule, map(last_epoch_of, self._schedulers), strict=False)
            is_known = self._place is Place.BATCH and counter.has_stepped
            is_known &= all(before != now for before, now in schedule)
            is_known &= not (parts["state"] or parts["extra"]) and counter.is_scaler_updated
        is_known = is_known and self._watch.is_unchanged()  # it may have swapped in an average
        return is_known and all(check_finite(self._probe.take()))

    def stop_here(self) -> NoReturn:
        """Stop where all ranks `can_stop_here`. A resume repeats a tail."""
        if self._undo_tail is not None and not self._saves.is_current:
            self._save_before_tail(self._undo_tail)
        self.stop()

    def _save_before_tail(self, undo_tail: Callable[[], None]) -> None:
        redo_tail = self._data.snapshot()
        undo_tail()
        self._data.tail = self._data.position.epoch
        try:
            self._saves.save(self._counter.step, self.requests.ending)
        finally:
            self._data.tail = None
            redo_tail()

    # -- the end ---------------------------------------------------------------------------------

    def stop(self) -> NoReturn:
        ending, step = self.requests.ending, self._counter.step
        if not self._saves.is_current:
            self._record()
            self._saves.save(step, ending)
        assert ending.outcome is not None
        text = (
            f"{ending.outcome.why}; step {self._saves.step} is saved, and the same command resumes"
        )
        self._run.reporter.end("stopped", text, step=self._saves.step)
        self._end(finished=False)
        sys.exit(ending.outcome.code)

    def _finish(self) -> None:
        step = self._counter.step
        if not self._saves.is_current:
            self._saves.save(step, self.requests.ending)
        self._run.reporter.end("finished", f"finished at step {step}", step=step)
        self._end(finished=True)

    def _end(self, finished: bool) -> None:
        if self.is_active:
            self._detach()
            self.requests.ending.end_training(finished)
        self._saves.checkpoints.close()

    def _detach(self) -> None:
        self.is_active = False
        self._hooks.close()
        self._data.drop_loader()
        self._run.reporter.progress.end_line()

    def leave(self) -> None:
        """Note that the program has left the loop, by `break` or by an error. Local."""
        self._detach()
        self.requests.ending.abort_training()
        if self._undo_tail is not None and not self.can_stop_here():
            self._undo_tail = None
        self._counter.end_batch()
        self._left_with = digest_of(self._probe.take()), rng.capture()

    @property
    def was_left_at_rest(self) -> bool:
        """Whether the program left after a step, or outside the batch loop."""
        return self._counter.is_at_rest or self._place is not Place.UNKNOWN

    def finish_left(self) -> bool:
        """Save the state with which the program has left; return False if that is gone."""
        if self._left_with is None:
            return False
        digest, generators = self._left_with
        if not self._saves.is_current:
            has_changed = digest_of(self._probe.take()) != digest
            if checks.is_true_on_any_rank(self._run.comm, has_changed):
                return False
            self._record()
            self._data.rewind(self._counter.pending_batches)
            must_skip_tail = checks.is_true_on_any_rank(self._run.comm, self._undo_tail is None)
            if self._undo_tail is not None and not must_skip_tail:
                self._save_before_tail(self._undo_tail)
        with rng.preserved():
            rng.restore(generators)
            self._finish()
        return True


def _traced(batches: Iterator[Any]) -> Iterator[Any]:
    """Show the time that each batch takes to arrive."""
    while True:
        with trace.span("data"):
            item = next(batches, None)
        if item is None:
            return
        yield item
