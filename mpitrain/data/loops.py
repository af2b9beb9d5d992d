"""Frozen fallback: one loop over a Sampler without `epochs`, and whether the program has left it.

After the last batch of an epoch a program goes on below its inner loop: the scheduler's step, the
validation, the best model. A checkpoint that was saved before that must say so, or a resumed run
would begin with the next epoch and have skipped it. The position in samples is the same in both
cases, so it is the loop that is looked at:

    its end was told (StopIteration)       the program has left it
    it ended otherwise, by `break`         it has not gone on yet: it was asked to stop, say
    the `for` of the last batch still runs it has not gone on yet
    the batches were asked for by next()   nobody knows: it counts as left

What ends a loop beside `break` is another iterator, of zip or islice, that has come to its end
first. So a `break` is believed where the `for` is over the loader itself, or where the loop before
this one was told of its end. Nothing here communicates.
"""

from __future__ import annotations

import dis
import inspect
import sys
import traceback
import weakref
from collections.abc import Callable, Iterator, Sequence
from types import CodeType, FrameType
from typing import Any, NamedTuple

from mpitrain.data import legacy_resume

LOADERS = ("torch", "torchdata")  # packages whose frames stand between a loop and its Sampler

PASSED_ON = ("FOR_ITER", "SEND", "YIELD_FROM")  # what a generator is at that asks for a batch


class For(NamedTuple):
    """A `for` statement that runs: of which frame, and where in its code."""

    frame: int  # id
    code: CodeType
    offset: int  # of its FOR_ITER

    def runs(self, frame: FrameType | None) -> bool:
        """Say whether `frame`, or one that called it, is in the body of this statement."""
        own = self.frame_among(frame)
        return own is not None and self.offset < own.f_lasti < self.end

    def frame_among(self, frame: FrameType | None) -> FrameType | None:
        """Return the frame of this statement, if it is `frame` or has called it."""
        while frame is not None and not (id(frame) == self.frame and frame.f_code is self.code):
            frame = frame.f_back
        return frame

    @property
    def end(self) -> int:
        """Where in the code that is which follows."""
        return next(
            (step.argval for step in dis.get_instructions(self.code) if step.offset == self.offset),
            0,
        )


class Pass:
    """One loop over a Sampler: from where it begins to the end of the epoch.

    frame: of who calls Sampler.__iter__.
    """

    # Class-level defaults: pickles of earlier versions lack these attributes.
    direct = False
    tried = False  # whether any batch was asked for, be there one or not
    ended = False  # whether the loop was told that there are no more
    empty = False  # a continued one, without a batch
    last: For | None = None  # whose loop was handed the last batch
    sites: Sequence[legacy_resume.Site] = ()  # the call stack at that time

    def __init__(self, sampler: Any, frame: FrameType) -> None:
        self.sampler = sampler
        self.loader = _watched(frame)  # the attributes of the loader's iterator, or None
        self.direct = _is_direct(_program(frame))  # a `for` over the loader itself
        self.asked = 0  # batches that were asked for
        self.told: int | None = None  # batches that `advance` was told of

    def begin(self, epoch: int, start: int) -> Pass:
        """Stand before sample `start` of `epoch`; return this Pass."""
        self.epoch, self.next = epoch, start
        return self

    def __iter__(self) -> Iterator[list[int]]:
        return self

    def __next__(self) -> list[int]:
        self.tried = True
        if self._is_spent():
            self.sampler._restore_generator()
            if self.loader is None:
                self.ended = True
            raise StopIteration
        batch: list[int] = self.sampler._batch(self.epoch, self.next)
        self.next += self.sampler.global_batch
        self.asked += 1
        if self.loader is None and self._is_spent():
            self.note_last_batch(sys._getframe(1))
        return batch

    def _is_spent(self) -> bool:
        return bool(self.sampler.length - self.next < self.sampler.global_batch)

    def handed(self) -> int:
        """Return the number of batches that the training loop was handed."""
        if self.told is not None:
            return self.told
        if self.loader is None:
            return self.asked
        return self.loader.get("_num_yielded", 0) if self.serves() else 0

    def replaced_by(self, other: Pass) -> bool:
        """Say whether `other` only takes the place of this pass, which nobody has used.

        A loader with workers begins two and uses the second.
        """
        return not self.tried and self.loader is not None and self.loader is other.loader

    def serves(self) -> bool:
        """Say whether the loader draws from this pass, and not from the one that replaces it."""
        return self.loader is None or self.loader.get("_sampler_iter") is self

    def is_left(self, usually_told: bool) -> bool:
        """Say whether the program has gone on below the loop, whose last batch it was handed.

        usually_told: whether the loop before this one was told of its end.
        """
        if self.ended or self.last is None or self.told is not None:
            return True
        return not (self.direct or usually_told or self.last.runs(sys._getframe(1)))

    def analyze(self, scheduler: Any) -> legacy_resume.Verdict:
        """Return what the code of the loop says about a resume after its last batch."""
        if not self.sites:
            return legacy_resume.Verdict(can_replay=self.empty)  # which it has just shown
        running = {
            (id(frame), frame.f_code): frame for frame, _ in traceback.walk_stack(sys._getframe())
        }
        variables = [running[site[:2]].f_locals for site in self.sites if site[:2] in running]
        try:
            verdict = legacy_resume.analyze(self.sites, variables, scheduler)
        except Exception:  # it walks over arbitrary objects, and must not fail a save
            return legacy_resume.Verdict()
        return verdict if self.told is None else verdict._replace(can_replay=False)

    def note_last_batch(self, frame: FrameType | None) -> None:
        """Record which code fetches the last batch through `frame`.

        Generators in between, such as a progress bar, are passed through.
        """
        while (
            frame is not None
            and frame.f_code.co_flags & inspect.CO_GENERATOR
            and _operation(frame) in PASSED_ON
        ):
            frame = frame.f_back
        if frame is None:
            return
        self.sites = [
            legacy_resume.Site(id(caller), caller.f_code, _offset(caller), caller.f_globals)
            for caller, _ in traceback.walk_stack(frame)
        ]
        if _operation(frame) == "FOR_ITER":
            self.last = For(id(frame), frame.f_code, _offset(frame))

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "last": None, "sites": ()}


def _watched(frame: FrameType) -> dict[str, Any] | None:
    """Return the attributes of the DataLoader iterator that runs in `frame`, None if none does.

    The attributes, not the iterator: they can still be read after a loop was left by `break`, and
    holding them keeps no worker process alive. Its passes learn what it hands out last: where
    workers read ahead, the Sampler itself is not asked any more then.
    """
    loader: Any = frame.f_locals.get("self")
    if not type(loader).__name__.endswith("DataLoaderIter"):
        return None
    if hasattr(type(loader), "_next_data") and "_next_data" not in vars(loader):
        known: Callable[[], Any] = weakref.ref(loader)

        def next_data() -> Any:
            loader = known()
            current = vars(loader).get("_sampler_iter")
            try:
                data = type(loader)._next_data(loader)
            except StopIteration:
                if isinstance(current, Pass):
                    current.ended = True
                raise
            if (
                isinstance(current, Pass)
                and current.handed() + 1 == current.asked
                and current._is_spent()
            ):
                current.note_last_batch(sys._getframe(2))
            return data

        loader._next_data = next_data
    attributes: dict[str, Any] = vars(loader)
    return attributes


def _program(frame: FrameType | None) -> FrameType | None:
    """Return the first of `frame` and its callers that is no loader's."""
    while frame is not None and frame.f_globals.get("__name__", "").split(".")[0] in LOADERS:
        frame = frame.f_back
    return frame


def _is_direct(frame: FrameType | None) -> bool:
    """Say whether `frame` begins a `for` statement, and is no generator that others may leave."""
    return (
        frame is not None
        and not frame.f_code.co_flags & inspect.CO_GENERATOR
        and _operation(frame) == "GET_ITER"
    )


def _operation(frame: FrameType) -> str:
    """Return the name of the instruction that `frame` is at."""
    return dis.opname[frame.f_code.co_code[_offset(frame)]]


def _offset(frame: FrameType) -> int:
    """Return where that instruction begins: Python may be at room for its cache, behind it."""
    offset, code = max(frame.f_lasti, 0), frame.f_code.co_code
    while offset and dis.opname[code[offset]] == "CACHE":
        offset -= 2
    return offset
