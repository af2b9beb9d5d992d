"""Tracks the epoch and batch of a training loop, for an exact resume.

    for epoch in sampler.epochs(n):                 READY
        ...                                         runs again on resume; its effects are undone
        for index, batch in sampler.batches(loader):
            ...                                     RUNNING: a save resumes at the next batch
        ...                                         FINISHED: a save resumes at the next epoch

Only these two calls move the position. Nothing here inspects the program or communicates.

A save that would resume wrongly raises once it is written. If only later code shows the fault, the
next batch raises, so a program may leave its loops in any way after its last save.
"""

from __future__ import annotations

import copy
import enum
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, TypeVar

import torch

from mpitrain.comm import ranks
from mpitrain.data.scheduler_tracker import SchedulerTracker
from mpitrain.data.usage import count_training
from mpitrain.errors import Mismatch, UsageError
from mpitrain.runtime.preemption.signals import is_stopping
from mpitrain.utils.checkpointable import Checkpointable, CheckpointTraits, TrainingState
from mpitrain.utils.log import get_logger
from mpitrain.utils.refusals import is_allowed, refuse

LOG = get_logger("mpitrain.data")
Batch = TypeVar("Batch")


class Phase(enum.Enum):
    """Where the program is in an epoch."""

    OUTSIDE = enum.auto()  # `epochs` has not yielded it yet
    READY = enum.auto()  # before the first batch that this call of `batches` yields
    RUNNING = enum.auto()
    FINISHED = enum.auto()  # the loop over `batches` has run to its end


class Position:
    """The epoch, and how much of it was yielded. Only `rank` 0 logs."""

    # The defaults are for older pickles too.
    _fault = ""  # why the latest save would resume wrongly
    _wait: Callable[[], None] | None = None  # completes that save
    _training: object = None  # `count_training` at the top of the epoch

    def __init__(self, rank: int) -> None:
        self.epoch = self.consumed = 0
        self.phase = Phase.OUTSIDE
        self.unmarked = False  # whether batches were read in this epoch, but none by `batches`
        self.state: TrainingState | None = None
        self.generator: torch.Tensor | None = None  # torch's random state for the next batch
        self._visit = 0  # each epoch and each load increments it, invalidating older iterators
        self._rollback: Callable[[], None] | None = None
        self._saved: tuple[Phase, Any] | None = None  # phase and schedule at the latest save
        self._rank = rank
        self._warned: set[str] = set()

    def __getstate__(self) -> dict[str, Any]:
        """Leave the optimizer out of a copy, which a DataLoader worker may need."""
        return {**vars(self), "state": None, "_rollback": None, "_wait": None}

    def current(self) -> tuple[int, int]:
        """Return (epoch, consumed), in the next epoch if this one is finished."""
        return (self.epoch + 1, 0) if self.phase is Phase.FINISHED else (self.epoch, self.consumed)

    def seek(self, epoch: int, consumed: int) -> None:
        """Set the position that `epochs` yields next."""
        self.epoch, self.consumed, self.phase = epoch, consumed, Phase.OUTSIDE
        self._visit += 1
        self._rollback, self._saved, self.unmarked = None, None, False
        self._fault = ""

    def save(self) -> tuple[int, int]:
        """Return `current()`, and note that the program saves here."""
        self._fault = ""
        if self.unmarked and self.phase is Phase.READY and self._training != count_training():
            self._fault = (
                "the position has not moved, so a resume repeats this epoch: train with `for "
                "epoch in sampler.epochs(n):` and `for index, batch in sampler.batches(loader):`"
            )
        self._saved = self.phase, self.schedule()
        return self.current()

    def schedule(self) -> Any:
        """Return a value that changes when a scheduler steps; None before `Checkpoints.load`."""
        return self.state and self.state.schedule()

    def check_saved(self, wait: Callable[[], None]) -> None:
        """Raise if the save is known to resume wrongly. `wait` completes a background save."""
        self._wait = wait
        self._raise_fault()

    def epochs(self, count: int | None) -> Iterator[int]:
        """Check `count`, and return an iterator over the remaining epochs."""
        if count is not None and (type(count) is not int or count < 0):
            raise UsageError(
                f"epochs({count!r}): give the number of epochs of the whole run, or None for no end"
            )
        return self._epochs(count)

    def _epochs(self, count: int | None) -> Iterator[int]:
        while True:
            fault = self._fault
            self.seek(*self.current())
            self._fault = fault
            if count is not None and self.epoch >= count:
                return
            if self.state is not None:
                self.state.start()
                self._rollback = self.state.snapshot() if self.consumed else None
            self.phase, self._training = Phase.READY, count_training()
            visit = self._visit
            self.generator = torch.get_rng_state()
            yield self.epoch
            if visit == self._visit:  # else a checkpoint was loaded in this epoch
                self._check_last_save()
                self.phase = Phase.FINISHED

    def batches(self, source: Iterable[Batch], unit: int) -> Generator[tuple[int, Batch]]:
        """Yield (index, batch) for each item of `source`, which counts as `unit` consumed."""
        if self.phase is Phase.OUTSIDE:
            raise UsageError("batches() belongs inside `for epoch in sampler.epochs(n):`")
        if self.phase is Phase.FINISHED:
            raise UsageError(
                f"batches() has already finished epoch {self.epoch}; to read the data "
                "again, as for an evaluation, loop over the loader itself"
            )
        rollback = self._rollback or (lambda: None)
        rollback()
        if self.phase is Phase.RUNNING:
            self.generator = torch.get_rng_state()
        self.phase, self._rollback, visit = Phase.READY, None, self._visit
        for batch in source:
            if self._fault and not is_stopping():  # the stop's save is still to come
                self._raise_fault()
            self.consumed += unit
            self.phase, self._saved, self.unmarked = Phase.RUNNING, None, False
            yield self.consumed // unit - 1, batch
            if visit != self._visit:
                raise UsageError(
                    "a new epoch has begun or a checkpoint was loaded since this loop "
                    "over batches() started: leave it, and go to the next iteration "
                    "of epochs()"
                )
            self._check_schedule()
        if self.phase is Phase.READY and self.consumed:
            rollback()  # again: a wrapper may have loaded a batch
            LOG.info("resuming after the last batch of epoch %d: its loop is empty", self.epoch)
        self.phase = Phase.FINISHED

    def inform(self, text: str) -> None:
        """Log on rank 0, once, how a resumed run may differ."""
        if self._rank == 0 and text not in self._warned:
            self._warned.add(text)
            LOG.info("%s", text)

    def _raise_fault(self) -> None:
        fault, self._fault = self._fault, ""
        if fault and not is_allowed("inexact_resume"):
            if self._wait is not None:
                self._wait()
            refuse("inexact_resume", fault)

    def _check_last_save(self) -> None:
        """At the end of an epoch, note if its last checkpoint would not resume exactly."""
        phase = self._saved and self._saved[0]
        if phase is Phase.RUNNING and self.phase is Phase.RUNNING:
            self._fault = (
                "the loop over batches() was left early in an epoch with a save, and a resume "
                "would enter it again: let it run to its end; batches(loader, limit=n) shortens "
                "an epoch"
            )
        elif phase is Phase.FINISHED:
            self._check_schedule()

    def _check_schedule(self) -> None:
        if self._saved and self.state and self.state.schedule() != self._saved[1]:
            self._fault = (
                "the scheduler stepped after the save, and a resume would miss that step: save "
                "after scheduler.step()"
            )


def draw_loader_seed() -> None:
    """Advance torch's generator as a DataLoader does when a loop over it starts."""
    torch.empty((), dtype=torch.int64, device="cpu").random_()


class DataInCheckpoint(Checkpointable):
    """The part of a `Loop` in a checkpoint. `check` is its `check_state_dict`."""

    def __init__(self, position: Position, check: Callable[[dict[str, Any]], None]) -> None:
        self._position, self._check = position, check

    def check_saved(self, wait: Callable[[], None]) -> None:
        self._position.check_saved(wait)

    def follow_training(self, training: TrainingState, scheduler: Any) -> None:
        self._position.state = training

    def check_state(self, state: dict[str, Any]) -> None:
        self._check(state)


class SamplerInCheckpoint(DataInCheckpoint):
    """The part of a `Sampler` in a checkpoint. Its position fits any number of ranks."""

    def __init__(
        self,
        position: Position,
        check: Callable[[dict[str, Any]], None],
        tracker: SchedulerTracker,
        global_batch: int,
    ) -> None:
        super().__init__(position, check)
        self._tracker, self._global_batch = tracker, global_batch

    def checkpoint_traits(self) -> CheckpointTraits:
        return CheckpointTraits(replicated=True, global_batch=self._global_batch)

    def common_position(self, state: dict[str, Any], asynchronous: bool) -> dict[str, Any]:
        # What the ranks see of the end of a loop may differ by a progress bar. Rank 0's is stored.
        may_differ = {"then", "catch_up"}
        if asynchronous:
            may_differ |= {"epoch", "consumed"}
        return {name: value for name, value in state.items() if name not in may_differ}

    def follow_training(self, training: TrainingState, scheduler: Any) -> None:
        super().follow_training(training, scheduler)
        self._tracker.follow(scheduler)


class Loop:
    """Make a training loop over a stream or torchdata's StatefulDataLoader resumable.

    Use `epochs` and `batches` like those of `Sampler`, and pass the Loop to `Checkpoints` as
    `data`. It does not communicate, and resumes only on the same number of ranks.

    Args:
        data: An iterable of batches whose `state_dict()` is the position after the last batch.
        comm: The ranks, as for `Sampler`.

    Raises:
        UsageError: `data` lacks `state_dict` or `load_state_dict`.
    """

    def __init__(self, data: Any, comm: Any = None) -> None:
        if not (hasattr(data, "state_dict") and hasattr(data, "load_state_dict")):
            raise UsageError(
                f"data={type(data).__name__}: it has no state_dict and "
                "load_state_dict; use torchdata's StatefulDataLoader, or mt.Sampler"
            )
        rank, size = ranks.rank_and_size(comm, if_alone="Loop cannot check the number of ranks")
        self._data = data
        self._size = size
        self._position = Position(rank)
        self._loaded: Any = None  # applied when training starts: a peek would consume it

    def epochs(self, count: int | None = None) -> Iterator[int]:
        """Yield the remaining epochs below `count`, as `Sampler.epochs` does."""
        return self._epochs(self._position.epochs(count))

    def follow(self, position: Position) -> None:
        """Let `batches` advance `position`, whose epochs the caller yields."""
        self._position = position

    def batches(self) -> Iterator[tuple[int, Any]]:
        """Yield (index in the epoch, batch) for the remaining batches of `data` in this epoch."""
        return self._position.batches(self._batches(), 1)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's position and the state of `data`."""
        epoch, batches = self._position.save()
        state = self._data.state_dict() if self._loaded is None else self._loaded
        return {"epoch": epoch, "batches": batches, "ranks": self._size, "data": state}

    def check_state_dict(self, state: dict[str, Any]) -> None:
        """Raise Mismatch if `state` is not that of a Loop on as many ranks."""
        if not state.keys() >= {"epoch", "batches", "ranks", "data"}:
            raise Mismatch("the saved data is not an mt.Loop")
        if state["ranks"] != self._size:
            raise Mismatch(
                f"the data was divided among {state['ranks']} ranks and there are "
                f"{self._size}: resume on {state['ranks']}, or leave out data="
            )

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the `state` that this rank has saved; `data` gets it when training starts."""
        self.check_state_dict(state)
        self._position.seek(state["epoch"], state["batches"])
        self._loaded = copy.deepcopy(state["data"])

    def __checkpoint__(self) -> Checkpointable:
        return DataInCheckpoint(self._position, self.check_state_dict)

    def _epochs(self, epochs: Iterator[int]) -> Iterator[int]:
        for epoch in epochs:
            if not self._position.consumed:  # the program may call set_epoch before `batches`
                self._load_data()
            yield epoch

    def _batches(self) -> Iterator[Any]:
        self._load_data()
        before, position = torch.get_rng_state(), self._position
        # After loading the end of an epoch, some samplers first yield an empty pass.
        for _ in range(2):
            iterator = iter(self._data)
            torch.set_rng_state(before)  # a loader that has loaded a state draws more seeds
            if not position.consumed:
                draw_loader_seed()
            yield from iterator
            if position.consumed:
                return

    def _load_data(self) -> None:
        if self._loaded is not None:
            self._data.load_state_dict(self._loaded)
            self._loaded = None
