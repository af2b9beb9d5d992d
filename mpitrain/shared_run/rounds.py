"""Connects a job's training loop and ranks to the protocol of a shared run."""

from __future__ import annotations

import os
import re
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any

import torch

from mpitrain import trace
from mpitrain.checkpoint.agree import described, on_all, on_root
from mpitrain.checkpoint.format.layout import step_of
from mpitrain.checkpoint.snapshots.snapshots import is_failure
from mpitrain.data import Sampler
from mpitrain.errors import Error, SaveFailed, UsageError
from mpitrain.runtime import launch, steps
from mpitrain.runtime.preemption.ending import Ending
from mpitrain.runtime.preemption.outcome import STOP, Outcome
from mpitrain.shared_run import origin, settings, write_check
from mpitrain.shared_run.decisions import MAX_SECONDS, Range, join_ranges
from mpitrain.shared_run.feed import Feed, reseed
from mpitrain.shared_run.learner import Learner
from mpitrain.shared_run.member import LOG, Member
from mpitrain.shared_run.schedule import RESTARTED
from mpitrain.shared_run.store import FINISHING, STOPPED, Store
from mpitrain.shared_run.weights import Weights
from mpitrain.synchronizers.rounds import Rounds, Tools
from mpitrain.utils.refusals import is_allowed, refuse

if TYPE_CHECKING:
    from mpitrain.shared_run.run import SharedRun

MAX_BATCHES_PER_STEP = 10_000
LOOP = "`for batch in run.batches(sampler, loader):`"


class SharedRounds(Rounds):
    """Counts this job's steps on all ranks, and lets rank 0 act as its `Member`."""

    between_jobs = True

    def __init__(
        self, run: SharedRun, tools: Tools, model: torch.nn.Module, options: dict[str, Any]
    ) -> None:
        self._run, self._comm, self._method = run, tools.comm, options["synchronizer"]
        self._learner = Learner(tools, model, options["compressor"])
        self._writes = write_check.WriteCheck(tools, self._method)
        self._member: Member  # on rank 0, once it has joined
        self._settings = settings.describe_training(
            run._experiment, run.samples, self._learner, tools.optimizer, options
        )
        self._optimizer, self._store = tools.optimizer, Store(run.directory)
        self.active = False  # between joining and leaving
        self._has_entered = False
        self._ending: Ending  # once it has entered
        self.expects_block = False  # `join` was called, and its context is not yet entered
        self._block: Sampler | None = None  # that of the open `with` block
        self._claimed = deque[Range]()
        self._pending: list[Range] = []  # batches since the last step
        self._trained: list[Range] = []  # batches of this round's steps
        self._steps = self._batch_size = 0
        self._joined = False  # until `finish` follows the loop
        self._can_continue = False  # the member has left in good order
        self._flags = torch.zeros(2, dtype=torch.int64, device="cpu")  # see `step`

    @property
    def has_work(self) -> bool:
        return self.active and not (self._run.finished or self._stopped or self._is_finishing)

    @contextmanager
    def block(self, sampler: Sampler, state: Mapping[str, Any] | None) -> Iterator[None]:
        self.expects_block = False
        self._check_entry(sampler)
        self._can_continue &= not self._learner.set_objects(state)
        self._enter(sampler, is_block=True, defers_saves=bool(state))
        self._block = sampler
        try:
            yield
        except BaseException as error:
            if is_failure(error):
                self._drop_out(hands_in=False)
            raise
        finally:
            self._block = None
            self._exit()

    def batches(self, sampler: Sampler, loader: Any) -> Iterator[Any]:
        if self._block is sampler:
            yield from self._train(sampler, loader)
        else:
            self._check_entry(sampler)
            self._enter(sampler)
            try:
                yield from self._train(sampler, loader)
            except BaseException as error:  # the program's own exception looks like `break`
                self._drop_out(hands_in=True)
                self._can_continue &= isinstance(error, GeneratorExit)
                if self._can_continue and self._comm.rank == 0:
                    self._save_alone()
                raise
        self._exit()

    def finish_run(self) -> None:
        if not (self._block is not None if self.active else self._can_continue):
            raise UsageError("call a SharedRun's finish() inside `with run.join(sampler):`")
        if not self._run.finished:
            self._on_root(lambda: self._store.touch(FINISHING))
            self._is_finishing = self._joined = True
        if not self.active:
            self.finish()

    def step(self) -> bool:
        if not self.active:
            raise UsageError(f"a SharedRun has one optimizer, which steps only inside {LOOP}")
        self._trained += self._pending
        self._pending, self._steps = [], self._steps + 1
        if self._comm.rank == 0:
            groups = self._optimizer.param_groups
            self._flags[0] = self._learner.schedule.note_step(groups, self._batch_size)
            self._flags[1] = self._member.step()
        self._comm.broadcast(self._flags, 0)
        has_restarted, is_due = self._flags.tolist()
        if has_restarted:
            refuse("inexact_resume", RESTARTED)
        if self._estimate_progress() >= 1 or self._steps >= self._method.every or is_due:
            self.finish()
        return True

    def finish(self) -> None:
        if not self.active and self._joined:
            self._act(Member.close)
            self._joined = False
            self._note_saved(self._samples)
        elif self._trained and not self._run.finished:
            self._check_not_written()
            work = self._take_work()
            self._pause(lambda member: member.end_round(work))

    def _check_not_written(self) -> None:
        """Raise before the job hands in a write that the run would repeat. Collective."""
        if not (self._writes.is_needed and self._trained) or is_allowed(write_check.CASE):
            return
        if self._comm.broadcast_object(self._writes.has_found_write()):
            self._drop_out(hands_in=False)
            refuse(write_check.CASE, write_check.REPEATED)

    def evaluating(self) -> AbstractContextManager[None]:
        return self._writes.evaluating()

    def before_join(self) -> None:
        raise UsageError("a SharedRun gives all ranks the same number of batches: leave out join()")

    def put_shared_model(self) -> None:
        if self._comm.rank == 0 and self._joined:
            self._weights.restore()
        self._learner.broadcast_model()

    def _check_entry(self, sampler: Sampler) -> None:
        if not isinstance(sampler, Sampler) or sampler.size != self._comm.size:
            raise UsageError(
                f"sampler={sampler!r:.60}: give an mt.Sampler over the optimizer's "
                f"{self._comm.size} ranks"
            )
        if not sampler.drop_last:
            raise UsageError("a SharedRun trains on whole batches: leave out drop_last=False")
        if self.expects_block:
            raise UsageError("join() was called without `with`: write `with run.join(sampler):`")
        if self._block is not None:
            raise UsageError("this SharedRun's join() is open: use its sampler, or end it first")
        if self.active:
            raise UsageError("another loop over this SharedRun's batches is open: end it first")

    def _enter(self, sampler: Sampler, is_block: bool = False, defers_saves: bool = False) -> None:
        run, self._batch_size = self._run, sampler.global_batch
        # Without the block, a program may train on once a request has ended its loop.
        keeps_requests = self._has_entered and (is_block or self._ending.outcome is None)
        earlier = self._ending if keeps_requests else None
        self._ending = Ending.begin_training(self._comm, earlier)  # before it waits to join
        self._has_entered = True
        self._is_finishing = False
        try:
            with self._watching_loads(is_entering=True):
                job = self._on_root(lambda: self._prepare_member(sampler, defers_saves))
                if job != run.job:
                    run.job, run.progress, self._needs_seeds = job, 0.0, True
                self.active = True
                self._act(Member.join)
        except BaseException:
            self._drop_out(hands_in=False)
            self._ending.abort_training()
            raise
        self._ending.resumed(self._samples // self._batch_size)
        steps.note_loaded(self._samples // self._batch_size)

    def _prepare_member(self, sampler: Sampler, defers_saves: bool) -> str:
        run, store = self._run, self._store
        if not (self._can_continue and self._member.is_same_run()):
            place = launch.batch_job()[1] or socket.gethostname()
            job = re.sub(r"\W", "-", f"{place.partition('.')[0]}-{os.urandom(4).hex()}")
            self._weights = Weights(self._learner, self._method)
            self._member = Member(store, self._weights, job, run.samples, run.save_every)
        member, own = self._member, self._settings
        settings.add_data(own, sampler)
        member.keep_every, member.defers_saves = run.keep_every, defers_saves
        if run.start_from and store.is_new():
            inherited = origin.load(run.start_from, self._weights, self._optimizer, own)
            member.samples, member.trained = inherited
        start = run.start_from and os.path.relpath(run.start_from, os.path.realpath(store.path))
        agreed = member.agree_on(own.values | {origin.KEY: start})
        origin.check(store, start, agreed.get(origin.KEY))
        settings.check_joining(own, agreed, run.directory)
        return member.job

    @contextmanager
    def _watching_loads(self, is_entering: bool = False) -> Iterator[None]:
        """Raise on all ranks if entering undoes the program's load of a run's checkpoint.

        A later block only warns, because the job would lose its round.
        """
        path = self._comm.rank == 0 and self._learner.take_loaded_path()
        if path and is_entering and self._is_newest_state(path):  # the run continues from it
            path = None
        before = path and self._learner.digests()
        yield
        text = ""
        if path and ((replaced := before != self._learner.digests()) or not self._samples):
            effect = "replaces those weights" if replaced else "reads the data from its start"
            text = (
                f"the program has loaded {path}, but {self._run.directory} {effect}; to continue "
                "from that checkpoint, give it to SharedRun as start_from, with a new directory"
            )
        if is_entering:
            if text := self._comm.broadcast_object(text):
                refuse("dropped_state", text)
        elif text:
            LOG.warning("%s", text)

    def _is_newest_state(self, path: str) -> bool:
        folder, name = os.path.split(os.path.realpath(path))
        is_own = folder == os.path.realpath(self._store.path)
        return is_own and [step_of(name)] == self._store.states()[-1:]

    def _train(self, sampler: Sampler, loader: Any) -> Iterator[Any]:
        self._feed: Feed | None = Feed(sampler, loader, self._claimed)
        ahead, length = self._comm.broadcast_object(self._feed.read_ahead), sampler.length
        size, count = self._batch_size, max(self._method.every, ahead)
        while self.has_work:
            if not self._pending and self._ending.should_stop():
                return
            if self._is_save_due and not self._steps:  # the program has updated `state` by now
                self._pause(Member.save)
                continue
            if len(self._pending) == MAX_BATCHES_PER_STEP:
                raise UsageError(
                    f"the optimizer has made no step in {MAX_BATCHES_PER_STEP} batches, so the run "
                    "would never end: call its step() in the loop"
                )
            self._feed = self._feed or Feed(sampler, loader, self._claimed)  # in a later block
            while len(self._claimed) < ahead:
                self._feed.extend(self._on_root(lambda: self._member.claim(length, size, count)))
            if self._needs_seeds and (position := self._claimed[0][0]):
                reseed(position)
            self._needs_seeds = False
            positions, batch = next(self._feed)
            self._pending.append(positions)
            yield batch

    def _take_work(self) -> dict[str, Any]:
        work = {
            "samples": len(self._trained) * self._batch_size,
            "steps": self._steps,
            "ranks": self._comm.size,
            "ranges": join_ranges(self._trained),
        }
        self._trained, self._steps = [], 0
        return work

    def _exit(self) -> None:
        """Leave and save, unless this job has left already. Collective."""
        if not self.active:
            return
        self._check_not_written()
        try:
            self._comm.barrier()  # no rank has raised
            on_all(self._comm, self._leave, SaveFailed)
            self.finish()
        except BaseException:
            self._drop_out(hands_in=False)
            raise
        if self._run.finished:
            self._ending.end_training(finished=True)
            return
        if self._stopped and self._comm.rank == 0:
            path = self._store.locate(STOPPED)
            why = f"the shared run is stopped; to continue, remove {path} and start its jobs again"
            LOG.warning("%s", why)
            self._ending.expect_exit(Outcome(STOP, why))
        self._ending.end_training(finished=False)

    def _drop_out(self, hands_in: bool) -> None:
        """Leave without the other ranks, which may not be here."""
        if self.active:
            if not hands_in:
                self._trained, self._pending, self._joined = [], [], False
            try:
                self._leave()
            except Exception as error:  # it must not hide the program's own
                LOG.warning("job %s cannot hand in its delta: %s", self._run.job, described(error))
            self._ending.abort_training()
        self._can_continue &= hands_in

    @torch.inference_mode(False)
    def _save_alone(self) -> None:
        """Save the run's last round on rank 0. The model stays equal to that of the other ranks."""
        try:
            with self._learner.keeping_model():
                self._member.close()
            self._note_saved(self._member.samples)
        except Exception as error:  # a generator that is being closed cannot raise
            LOG.warning("job %s cannot save the last round: %s", self._run.job, described(error))

    def _leave(self) -> None:
        work, unused = self._take_work(), [*self._pending, *self._claimed]
        self.active = self._can_continue = False
        self._feed, self._pending, self._claimed = None, [], deque()
        if self._comm.rank == 0:
            self._member.leave(work, unused)
            if work["samples"] and not self._learner.is_finite():
                self._member.discard()
        self._can_continue = True

    def _pause(self, action: Callable[[Member], None]) -> None:
        start = time.perf_counter()
        with trace.span("wait"):
            self._act(action)
        self._note_saved(self._samples)
        self._run.waited += time.perf_counter() - start

    @torch.inference_mode(False)
    def _act(self, action: Callable[[Member], None]) -> None:
        """Run `action` on rank 0, and give all ranks the run's weights and position."""

        def act() -> tuple[Any, ...]:
            action(member := self._member)
            position = member.round, member.samples, member.others, member.finished
            return position, member.stopped, member.is_save_due, self._learner.loaded

        with self._watching_loads():
            position, self._stopped, self._is_save_due, loaded = self._on_root(act)
            self._run.round, self._samples, self._others, self._run.finished = position
            self._joined = True
            self._estimate_progress()
            with self._learner.with_master_weights():
                self.put_shared_model()
        self._writes.restart()
        if loaded:
            self._learner.broadcast_state()

    def _estimate_progress(self) -> float:
        others = self._others * self._steps / self._method.every
        samples = self._samples + others + len(self._trained) * self._batch_size
        estimate = min(samples / self._run.samples, 1.0)
        self._run.progress = max(self._run.progress, estimate)
        return float(estimate)

    def _note_saved(self, samples: int) -> None:
        """Tell the launcher of the progress, and leave time to close before the time limit."""
        seconds = 0.0 if self._comm.rank else sum(self._member.seconds.values())
        self._ending.saved(samples // self._batch_size, min(seconds, MAX_SECONDS))

    def _on_root(self, function: Callable[[], Any]) -> Any:
        def call() -> Any:
            try:
                return function()
            except OSError as error:
                raise SaveFailed(
                    f"cannot use {self._run.directory}: {described(error)}; it needs free space, "
                    "write permission and hard links. Finished rounds are intact"
                ) from error

        return on_root(self._comm, call, Error)
