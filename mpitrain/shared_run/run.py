"""`SharedRun`, and the rounds by which an optimizer takes part in it."""

from __future__ import annotations

import atexit
import os
import re
import socket
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch

from mpitrain import trace
from mpitrain.checkpoint.agree import described, on_all, on_root
from mpitrain.checkpoint.experiment import check_name
from mpitrain.comm.stopping import StopMonitor
from mpitrain.data import Sampler
from mpitrain.errors import Error, SaveFailed, UsageError
from mpitrain.runtime import launch, steps
from mpitrain.runtime.preemption.outcome import STOP, Outcome
from mpitrain.shared_run import settings
from mpitrain.shared_run.decisions import MAX_SECONDS, Range, join_ranges
from mpitrain.shared_run.feed import Feed, reseed
from mpitrain.shared_run.learner import Learner
from mpitrain.shared_run.member import LOG, Member
from mpitrain.shared_run.store import STOPPED, Store
from mpitrain.shared_run.weights import Weights
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.rounds import JobGroup, JobRounds, Tools

MAX_BATCHES_PER_STEP = 10_000
LOOP = "`for batch in run.batches(sampler, loader):`"


class SharedRun(JobGroup):
    """One training run of up to 16 jobs at a time, which share only a directory.

    Give it to `LocalSGD` or `DiLoCo` as `between`, and loop over `batches`. The ranks of a job
    average gradients in every step, and the jobs average their models at the end of a round.

    Args:
        directory: A directory that rank 0 of every job can write. Created if missing.
        samples: The run ends when all jobs together have trained on so many.
        experiment: A JSON value that identifies the run. A job with another is refused.
        save_every: Rounds between two checkpoints.

    Attributes:
        progress (float): The trained fraction of `samples`, for the learning rate. Within a round,
            the samples of other jobs are estimated.
        round (int): The number of finished rounds.
        finished (bool): Whether the run is complete. False after a request to stop.
        job (str): The name of this job in messages and reports, once the loop has begun.
        waited (float): Seconds that this job has paused at the ends of rounds.

    Raises:
        UsageError: If an argument is invalid.

    Example:
        ```python
        run = mt.SharedRun("runs/big", samples=10**9)
        method = mt.LocalSGD(every=200, between=run)
        optimizer = mt.DistributedOptimizer(adamw, model, synchronizer=method)
        for x, y in run.batches(sampler, loader):
            ...
        ```
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        samples: int,
        *,
        experiment: Any = None,
        save_every: int = 4,
    ) -> None:
        if not (isinstance(directory, str | os.PathLike) and os.fspath(directory)):
            raise UsageError(f"SharedRun(directory={directory!r}): give the path of a directory")
        self.directory = os.path.abspath(directory)
        self.samples, self.save_every = samples, save_every
        checks.integer(self, "samples as an int", samples=1)
        checks.integer(self, "rounds", save_every=1)
        self._experiment = check_name(experiment)
        self.progress, self.round, self.finished, self.job, self.waited = 0.0, 0, False, "", 0.0
        self._rounds: SharedRounds | None = None

    def __repr__(self) -> str:
        return f"SharedRun(samples={self.samples})"  # ranks compare it, and their paths may differ

    def batches(self, sampler: Sampler, loader: Any) -> Iterator[Any]:
        """Join the run, and yield batches that no other job reads in their epoch. Collective.

        It first loads the run's model and optimizer state. It ends when the run is finished, or on
        a request to stop, as for `should_stop`. The model then has the run's weights.

        Args:
            sampler: A `Sampler` over the optimizer's ranks. Only its batch size may differ by job.
            loader: A DataLoader with `batch_sampler=sampler`, or a wrapper such as a prefetcher.

        Raises:
            Mismatch: The run has another model, setting or `experiment`.
            UsageError: An argument is invalid, or the run has 16 jobs.
            SaveFailed: The directory cannot be written. All finished rounds stay.
        """
        if self._rounds is None:
            raise UsageError(
                "this SharedRun has no optimizer: create one with "
                "synchronizer=mt.LocalSGD(between=run) before batches()"
            )
        reference: Any = weakref.ref(loop := self._rounds.batches(sampler, loader))
        atexit.register(lambda: reference() and reference().close())  # if a variable holds it
        return loop

    def _attach(self, tools: Tools, model: torch.nn.Module, options: dict[str, Any]) -> JobRounds:
        if self._rounds is not None and self._rounds.feed is not None:
            raise UsageError(
                "the jobs of a SharedRun must train the same parameters: create the optimizer with "
                f"all of them before {LOOP}"
            )
        self._rounds = SharedRounds(self, tools, model, options)
        return self._rounds


class SharedRounds(JobRounds):
    """Counts this job's steps on all ranks, and lets rank 0 act as its `Member`."""

    def __init__(
        self, run: SharedRun, tools: Tools, model: torch.nn.Module, options: dict[str, Any]
    ) -> None:
        self._run, self._comm, self._method = run, tools.comm, options["synchronizer"]
        self._learner = Learner(tools, model, options["compressor"])
        self._settings = {"experiment": run._experiment, "samples": run.samples}
        self._settings |= settings.of_training(self._learner, tools.optimizer, options)
        self.feed: Feed | None = None  # while the loop runs
        self._pending: list[Range] = []  # batches since the last step
        self._trained: list[Range] = []  # batches of this round's steps
        self._steps = self._batch_size = 0
        self._joined = False  # until `finish` follows the loop
        self._due = torch.zeros(1, dtype=torch.int64, device="cpu")

    def batches(self, sampler: Sampler, loader: Any) -> Iterator[Any]:
        if not isinstance(sampler, Sampler) or sampler.size != self._comm.size:
            raise UsageError(
                f"sampler={sampler!r:.60}: give an mt.Sampler over the optimizer's "
                f"{self._comm.size} ranks; under torchrun, with comm=torch.distributed.group.WORLD"
            )
        if self.feed is not None:
            raise UsageError("another loop over this SharedRun's batches is open: end it first")
        run, self._batch_size = self._run, sampler.global_batch
        run.job = self._on_root(lambda: self._create_member(sampler))
        self.feed = feed = Feed(sampler, loader)
        self._monitor = monitor = StopMonitor(self._comm)
        try:
            self._act(Member.join)
            monitor.resumed(self._samples // self._batch_size)
            steps.note_loaded(self._samples // self._batch_size)
            yield from self._train(feed, sampler.length)
        except BaseException:  # `break`, or an error: the other ranks may not be here
            try:
                self._leave(feed)
            except Exception as error:  # it must not hide the program's own
                LOG.warning("job %s cannot hand in its delta: %s", run.job, described(error))
            monitor.release()
            raise
        on_all(self._comm, lambda: self._leave(feed), SaveFailed)
        self.finish()
        if run.finished:
            monitor.finished()
            return
        if self._stopped and self._comm.rank == 0:
            path = os.path.join(run.directory, STOPPED)
            why = f"the shared run is stopped; to continue, remove {path} and start its jobs again"
            LOG.warning("%s", why)
            monitor._ending._heed(Outcome(STOP, why))
        monitor.close()

    def step(self) -> bool:
        if self.feed is None:
            raise UsageError(f"a SharedRun has one optimizer, which steps only inside {LOOP}")
        self._trained += self._pending
        self._pending, self._steps = [], self._steps + 1
        if self._comm.rank == 0:
            self._due[0] = self._member.step()
        self._comm.broadcast(self._due, 0)
        if self._estimate_progress() >= 1 or self._steps >= self._method.every or self._due.item():
            self.finish()
        return True

    def finish(self) -> None:
        if self.feed is None and self._joined:
            self._act(Member.close)
            self._joined = False
            self._note_saved()
        elif self._trained and not self._run.finished:
            start = time.perf_counter()
            work = self._take_work()
            with trace.span("wait"):
                self._act(lambda member: member.end_round(work))
            self._note_saved()
            self._run.waited += time.perf_counter() - start

    def before_join(self) -> None:
        raise UsageError("a SharedRun gives all ranks the same number of batches: leave out join()")

    def put_shared_model(self) -> None:
        if self._comm.rank == 0 and self._joined:
            self._weights.restore()
        self._learner.broadcast_model()

    def _create_member(self, sampler: Sampler) -> str:
        run, store = self._run, Store(self._run.directory)
        place = launch.batch_job()[1] or socket.gethostname()
        job = re.sub(r"\W", "-", f"{place.partition('.')[0]}-{os.urandom(4).hex()}")
        self._weights = Weights(self._learner, self._method)
        self._member = Member(store, self._weights, job, run.samples, run.save_every)
        own = self._settings | settings.of_data(sampler)
        settings.compare(self._member.agree_on(own), own, run.directory)
        return job

    def _train(self, feed: Feed, length: int) -> Iterator[Any]:
        ahead = self._comm.broadcast_object(feed.read_ahead)
        size, count, is_first = self._batch_size, max(self._method.every, ahead), True
        while not (self._run.finished or self._stopped):
            if not self._pending and self._monitor.should_stop():
                return
            if len(self._pending) == MAX_BATCHES_PER_STEP:
                raise UsageError(
                    f"the optimizer has made no step in {MAX_BATCHES_PER_STEP} batches, so the run "
                    "would never end: call its step() in the loop"
                )
            while len(feed.claimed) < ahead:
                feed.extend(self._on_root(lambda: self._member.claim(length, size, count)))
            if is_first and (position := feed.claimed[0][0]):
                reseed(position)
            is_first = False
            positions, batch = next(feed)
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

    def _leave(self, feed: Feed) -> None:
        work, unused = self._take_work(), [*self._pending, *feed.claimed]
        self.feed, self._pending = None, []
        if self._comm.rank == 0:
            self._member.leave(work, unused)

    @torch.inference_mode(False)
    def _act(self, action: Callable[[Member], None]) -> None:
        """Run `action` on rank 0, and give all ranks the run's weights and position."""

        def act() -> tuple[Any, ...]:
            action(member := self._member)
            return member.round, member.samples, member.others, member.stopped, self._learner.loaded

        run = self._run
        run.round, self._samples, self._others, self._stopped, loaded = self._on_root(act)
        run.finished, self._joined = self._samples >= run.samples, True
        self._estimate_progress()
        with self._learner.with_master_weights():
            self.put_shared_model()
        if loaded:
            self._learner.broadcast_optimizer()

    def _estimate_progress(self) -> float:
        others = self._others * self._steps / self._method.every
        samples = self._samples + others + len(self._trained) * self._batch_size
        estimate = min(samples / self._run.samples, 1.0)
        self._run.progress = max(self._run.progress, estimate)
        return float(estimate)

    def _note_saved(self) -> None:
        """Tell the launcher of the progress, and leave time to close before the time limit."""
        seconds = 0.0 if self._comm.rank else sum(self._member.seconds.values())
        self._monitor.saved(self._samples // self._batch_size, min(seconds, MAX_SECONDS))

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
