"""`SharedRun`, the object that a training program holds."""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
import weakref
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any

import torch

from mpitrain.checkpoint.experiment import check_name
from mpitrain.data import Sampler
from mpitrain.errors import UsageError
from mpitrain.runtime import launch
from mpitrain.shared_run.rounds import SharedRounds
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.rounds import JobGroup, Rounds, Tools


class SharedRun(JobGroup):
    """One training run of up to 16 jobs at a time, which share only a directory.

    Give it to `LocalSGD` or `DiLoCo` as `between`, and loop over `batches` inside `join`. The ranks
    of a job average gradients in every step, and the jobs average their models after each round.

    A round:

    - Each job writes its delta, the change of its weights. One job writes their mean, weighted by
      samples, and the round's verdict: a small file that says whose deltas count, and never
      changes. Buffers come from the job with the most samples.
    - Only rank 0 uses the files. It polls about once a second, and makes dozens of file operations
      at the end of a round.
    - For a job that has died, the others wait 3 s plus twice the time of a slow step and a write.
    - With error feedback, the mean is written as int8. A job hands in its residual only if it
      stops within a round.
    - Jobs claim blocks of the sampler's order, so no sample is used twice in an epoch. A job that
      joins later gets new seeds for the global random generators.

    The directory:

    - Hard links stay within one folder, as older BeeGFS requires. A directory that is copied over
      an older copy of itself continues correctly. Both are tested in a simulation.
    - `mpitrain jobs stop` creates the file `stopped`. Remove it, or submit again, to continue.
    - `mpitrain report` counts samples as lost if they were claimed and are in no round. It lists a
      killed job as a member until a round leaves it out. Its picture labels at most 40 jobs. A
      purge can remove the early rounds from the report.

    A job raises if its learning rate starts at, or warms up to, the peak from which the run's rate
    has fallen, unless it calls `allow("inexact_resume")`. A rate that is a tensor, or that a larger
    batch explains, passes.

    Args:
        directory: A directory that rank 0 of every job can write. Created if missing.
        samples: The run ends when all jobs together have trained on so many.
        experiment: A JSON value that identifies the run. A job with another is refused.
        save_every: Rounds between two checkpoints.
        keep_every: Also save and pin the checkpoint of every round that is a multiple of this.
        start_from: Another run's checkpoint, or its directory for the newest. A new run takes its
            weights, optimizer, `state` and position in the data, and `samples` includes its own.
            It reads on after the furthest sample learned; with another sampler, from the start.
            The old directory is never written.

    Attributes:
        progress (float): The trained fraction of `samples`, for the learning rate. Within a round,
            the samples of other jobs are estimated.
        round (int): The number of finished rounds.
        finished (bool): Whether the run is complete. False after a request to stop.
        job (str): The name of this job in messages and reports, once it has joined.
        waited (float): Seconds that this job has paused at the ends of rounds.

    Raises:
        UsageError: If an argument is invalid.

    Example:
        ```python
        run = mt.SharedRun("runs/big", samples=10**9)
        method = mt.DiLoCo(every=16, lr=1, momentum=0.75, between=run)
        optimizer = mt.DistributedOptimizer(adamw, model, synchronizer=method)  # first beta 0.5
        with run.join(sampler):
            for x, y in run.batches(sampler, loader):
                ...
        ```
    """

    # The defaults are for older pickles.
    keep_every: int | None = None
    start_from: str | None = None

    def __init__(
        self,
        directory: str | os.PathLike[str],
        samples: int,
        *,
        experiment: Any = None,
        save_every: int = 4,
        keep_every: int | None = None,
        start_from: str | os.PathLike[str] | None = None,
    ) -> None:
        if not (isinstance(directory, str | os.PathLike) and os.fspath(directory)):
            raise UsageError(f"SharedRun(directory={directory!r}): give the path of a directory")
        self.directory = os.path.abspath(directory)
        if launch.is_measuring():  # the real run must get none of these steps
            self.directory = tempfile.mkdtemp(prefix="mpitrain-measure-")
            atexit.register(shutil.rmtree, self.directory, ignore_errors=True)
        self.samples, self.save_every = samples, save_every
        checks.integer(self, "samples as an int", samples=1)
        checks.integer(self, "rounds", save_every=1)
        self.keep_every = keep_every
        if keep_every is not None:
            checks.integer(self, "rounds", keep_every=1)
        if not isinstance(start_from, str | os.PathLike | None):
            raise UsageError(f"SharedRun(start_from={start_from!r}): give a path")
        self.start_from = os.path.realpath(start_from) if start_from else None
        self._experiment = check_name(experiment)
        self.progress, self.round, self.finished, self.job, self.waited = 0.0, 0, False, "", 0.0
        self._rounds: SharedRounds | None = None

    def __repr__(self) -> str:
        return f"SharedRun(samples={self.samples})"  # ranks compare it, and their paths may differ

    @property
    def active(self) -> bool:
        """Whether this job has joined and has more to train: the condition of an epoch loop."""
        return bool(self._rounds and self._rounds.has_work)

    def join(
        self, sampler: Sampler, *, state: Mapping[str, Any] | None = None
    ) -> AbstractContextManager[None]:
        """Return a context in which this job takes part in the run. Collective.

        Entering loads the run's weights, optimizer state and `state`, and sets `progress`. Leaving
        hands in this job's delta and saves, unless `batches` has ended and done so. After an
        exception it does neither. Changes of `state` after the run has finished, or after this job
        has stopped, are not saved. After a stop, later blocks yield no batches either.

        Entering raises if it would undo a `Checkpoints.load` of a shared run's checkpoint, other
        than this run's newest, unless the program calls `allow("dropped_state")`. Weights that were
        loaded in another way are replaced silently.

        Args:
            sampler: A `Sampler` over the optimizer's ranks. Only its batch size may differ by job.
            state: Stateful objects or dicts by name, as in `{"ema": ema}`. A checkpoint holds those
                of the saving job's rank 0; they are not averaged.

        Raises:
            Mismatch: The run has another model, setting or `experiment`.
            UsageError: An argument is invalid, or the run has 16 jobs.
            SaveFailed: The directory cannot be written. All finished rounds stay.
        """
        rounds = self._attached()
        rounds.expects_block = True
        return rounds.block(sampler, state)

    def batches(self, sampler: Sampler, loader: Any) -> Iterator[Any]:
        """Yield batches that no other job reads in their epoch. Collective.

        It ends when the run is finished, or on a request to stop, as for `should_stop`. The job has
        then left, and the model has the run's weights. After `break`, another call continues.
        A batch that you fetch and skip counts as trained.

        Outside `join` it joins and leaves by itself, and cannot tell an exception from `break`.
        Both hand in the delta and save, and `optimizer.synchronize()` then gives the model the
        run's weights. Calling it again trains on, even after a stop.

        Args:
            sampler: The one given to `join`.
            loader: A DataLoader with `batch_sampler=sampler`, or a wrapper such as a prefetcher.
        """
        reference: Any = weakref.ref(loop := self._attached().batches(sampler, loader))
        atexit.register(lambda: reference() and reference().close())  # if a variable holds it
        return loop

    def finish(self) -> None:
        """Finish the run for all jobs, as for early stopping. Collective.

        Call it inside `join`. The loop yields no further batch, and all jobs make a last merge.
        """
        self._attached().finish_run()

    def _attached(self) -> SharedRounds:
        if self._rounds is None:
            raise UsageError(
                "this SharedRun has no optimizer: first create one with "
                "synchronizer=mt.LocalSGD(between=run)"
            )
        return self._rounds

    def attach(self, tools: Tools, model: torch.nn.Module, options: dict[str, Any]) -> Rounds:
        """Return the rounds of an optimizer that has this run as `between`, and calls this."""
        if self._rounds is not None and self._rounds.active:
            raise UsageError(
                "the jobs of a SharedRun must train the same parameters: create the optimizer with "
                "all of them before join() and batches()"
            )
        self._rounds = SharedRounds(self, tools, model, options)
        return self._rounds
