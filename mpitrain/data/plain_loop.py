"""Tracks the position of a training loop that does not use `Sampler.epochs`, by counting.

    for epoch in range(sampler.epoch, n):
        for batch in loader:
            ...

Every batch that the loop receives counts as trained, unless the loop is a peek (see `usage`). After
an epoch's last batch, the position is the start of the next epoch. A resume from there skips the
code below the batch loop, which may need the loop's variables; see `scheduler_tracker`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Protocol

import torch

from mpitrain.data.loader_iterator import LoaderIterator
from mpitrain.data.scheduler_tracker import SchedulerTracker
from mpitrain.data.usage import NextLoop, Usage


class BatchSource(Protocol):
    """What an `EpochIterator` needs of its Sampler."""

    global_batch: int
    _end: int
    _pace: SchedulerTracker

    def _batch(self, epoch: int, first: int) -> list[int]: ...

    def _note_fetch(self, loop: EpochIterator) -> None: ...

    def _note_end(self, loop: EpochIterator) -> None: ...


class EpochIterator:
    """One loop over a Sampler, from sample `start` to the end of `epoch`."""

    # The defaults are for older pickles too.
    tried = False  # whether it was asked for a batch
    ended = False  # whether the training loop got StopIteration
    empty = False  # whether it only serves to end an epoch that was saved after its last batch
    told: int | None = None  # the batches that `Sampler.advance` has reported
    _generator: torch.Tensor | None = None

    def __init__(
        self, sampler: BatchSource, epoch: int, start: int, loader: LoaderIterator | None
    ) -> None:
        self.sampler, self.loader = sampler, loader
        self.epoch, self.next = epoch, start
        self._received = 0  # batches that have reached the training loop
        if loader is not None:
            loader.watch(self._note_batch, self._note_end)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "loader": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, loader=None)
        if "_received" not in state:  # older pickles hold the attributes of the loader's iterator
            loader = state["loader"]
            self._received = state["asked"] if loader is None else loader.get("_num_yielded", 0)

    def __iter__(self) -> Iterator[list[int]]:
        return self

    def __next__(self) -> list[int]:
        sampler, self.tried = self.sampler, True
        sampler._note_fetch(self)
        if self._generator is not None:
            torch.set_rng_state(self._generator)
            self._generator = None
        if sampler._end - self.next < sampler.global_batch:
            if self.loader is None:
                self.ended = True
            raise StopIteration
        batch = sampler._batch(self.epoch, self.next)
        self.next += sampler.global_batch
        if self.loader is None:
            self._note_batch()
        return batch

    def batches_yielded(self) -> int:
        """Count the batches that have reached the training loop, not those that workers hold."""
        return self._received if self.told is None else self.told

    def undo_loader_seed(self) -> None:
        """Put torch's generator back at the first batch: the saved loop had drawn its seed."""
        if self.loader is not None:
            self._generator = torch.get_rng_state()

    def _note_batch(self) -> None:
        self._received += 1
        self.sampler._pace.note_batch(is_first=self._received == 1)

    def _note_end(self) -> None:
        self.ended = True
        self.sampler._note_end(self)


class PlainPosition:
    """Where the latest loop began, and where the next one begins.

    Args:
        end: The number of samples in an epoch, padded if its tail is read.
        global_batch: The samples of all ranks in one step.
        drop_last: If False, each loop that is not resumed reads a whole epoch.
        usage: That of the Sampler.
    """

    def __init__(self, end: int, global_batch: int, drop_last: bool, usage: Usage) -> None:
        self._end, self._global_batch = end, global_batch
        self._drop_last, self._usage = drop_last, usage
        self.is_epoch_read = False  # whether the program takes its epochs from `Sampler.epoch`
        self.seek(0, 0)

    def seek(self, epoch: int, start: int, replays_end: bool = False) -> None:
        """Set the position. With `replays_end`, an empty loop ends this epoch before the next."""
        self.epoch, self.start, self.replays_end = epoch, start, replays_end
        self.loop: EpochIterator | None = None
        self.is_resumed = start > 0  # whether `loop`, or the first one, continues a saved epoch

    def current(self) -> tuple[int, int]:
        """Return (epoch, consumed), in the next epoch if this one holds no further batch."""
        # A loop that is not known to train may update the model without autograd.
        if self.loop is None or (self._usage.trains and self._has_peeked()):
            return self._position_after(0)
        return self._position_after(self.loop.batches_yielded())

    def next_epoch(self) -> int:
        """Return the epoch of the next loop."""
        epoch = self.current()[0]
        if self.replays_end or (epoch > self.epoch and self._has_peeked()):
            return self.epoch
        return epoch

    def skips_end(self) -> bool:
        """Return whether a loaded epoch has no batch left, and gets no empty loop to end it."""
        if self.loop is not None or (self.replays_end and self.is_epoch_read):
            return False
        return self.current()[0] > self.epoch

    def unused_loop(self, loader: LoaderIterator | None) -> EpochIterator | None:
        """Return the loop that `loader` has begun and not read: one with workers begins twice."""
        loop = self.loop
        if loop is None or loader is None or loop.tried:
            return None
        return loop if loop.loader == loader else None

    def begin_loop(self, sampler: BatchSource, loader: LoaderIterator | None) -> EpochIterator:
        """Leave the latest loop, and return the next one."""
        if self.loop is not None:
            self._leave_loop()
        self._usage.begin()
        loop = self.loop = EpochIterator(sampler, self.epoch, self.start, loader)
        loop.empty, self.replays_end = self.replays_end, False
        if self.is_resumed:
            loop.undo_loader_seed()
        return loop

    def _leave_loop(self) -> None:
        batches = self._unfinished_batches()
        if batches is None:
            self._usage.leave_finished()
            self._move_to(*self.current())
            return
        next_loop = self._usage.leave_unfinished(batches) if batches else NextLoop.REPEATS
        if next_loop is NextLoop.REPEATS:
            return
        if next_loop is NextLoop.BEGINS_EPOCH or not self._drop_last:
            self._move_to(self.epoch + 1, 0)
        else:
            self._move_to(*self._position_after(batches))

    def _move_to(self, epoch: int, start: int) -> None:
        self.epoch, self.start, self.is_resumed = epoch, start, False

    def _unfinished_batches(self) -> int | None:
        """Return the number of batches of the latest loop, or None unless it was left early."""
        loop = self.loop
        if loop is None or loop.ended or loop.empty or loop.told is not None:
            return None
        batches = loop.batches_yielded()
        has_read_all = self._position_after(batches)[0] > self.epoch
        return None if has_read_all and batches > 1 else batches

    def _has_peeked(self) -> bool:
        batches = self._unfinished_batches() or 0
        return batches > 0 and self._usage.is_peek(batches)

    def _position_after(self, batches: int) -> tuple[int, int]:
        consumed = self.start + batches * self._global_batch
        if self._end - consumed < self._global_batch:
            return self.epoch + 1, 0
        return self.epoch, consumed
