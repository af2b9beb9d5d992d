"""Way: how the operations of one group travel: in lanes of the engine, with the group's timeout."""

from __future__ import annotations

import time
from collections.abc import Callable
from threading import get_ident
from typing import Any

import torch

from mpitrain.backend.work import DONE, Act, as_torch, within_callback
from mpitrain.errors import Error
from mpitrain.executors.engine.lane import Lane, Operation, Work
from mpitrain.executors.runners.spans import span_of
from mpitrain.utils import torch_compat


class Way:
    """That of the ranks of a Circle. seconds: the timeout of the group, None for the engine's."""

    def __init__(self, circle: Any, seconds: float | None) -> None:
        comm = circle.comm
        self.rank, self.size = comm.rank, comm.size
        self.messages, self.notices = circle.messages, circle.notices
        self.caller, self._engine = comm._caller, comm._engine
        self._lane, self._callbacks = circle.lane, circle.callbacks
        self._home = get_ident()  # the thread of the program
        self.seconds = seconds if seconds and seconds != self._engine.timeout else None
        self.roll = circle.roll
        self.roll.begin()
        self.collected: list[Act] | None = None  # begun, where several operations are to be one

    @property
    def lane(self) -> Lane:
        """The lane for what this thread calls.

        Another one has its own, for its calls come between others on each rank: callbacks, and
        checkpoints that torch saves while the program trains on.
        """
        if get_ident() == self._home:
            return self._lane
        return (
            self._callbacks
            if within_callback() or torch_compat.called_from_checkpoint()
            else self._lane
        )

    def deadline(self, opts: Any) -> float | None:
        """Return the seconds that an operation has, None for the engine's."""
        seconds: float = opts.timeout.total_seconds()
        return seconds if seconds > 0 else self.seconds

    def collect(self, act: Act) -> Act:
        """Return `act`; where several operations are to be one, remember it."""
        if self.collected is not None:
            self.collected.append(act)
        return act

    def now(self, collective: str, x: torch.Tensor, op: str | None) -> None:
        """Do `collective` to `x` and return when it has ended: the shortest way."""
        self.caller.run(self.lane, collective, span_of(x, collective), op, "auto")

    def start(
        self,
        opts: Any,
        collective: str,
        x: Any,
        op: str | None = None,
        root: int = 0,
        bounds: tuple[int, ...] | None = None,
    ) -> Work:
        """Begin `collective` on `x`, a tensor or a list of them, in place; return a Work.

        It has ended if the program waits for it in any case: to do it here is shorter.
        """
        lane, span = self.lane, span_of(x, collective)
        call = self.caller.call_of(lane, collective, span, op, "auto", root, bounds)
        return self.caller.launch(lane, call, span, None, blocking=self._waits(opts))

    def act(
        self, opts: Any, work: Work, tensors: list[Any], finish: Callable[[], Any] | None = None
    ) -> Act:
        """Return what the program gets for `work`; see Act. If it has ended here, there is nothing
        to wait for: an Act would take longer than all the rest of a short operation.
        """
        if opts.asyncOp or not work.ended:
            seconds = self.deadline(opts)
            if seconds is not None:  # which may be more than the engine's
                work.awaited_until = time.monotonic() + seconds
            return Act([work], tensors, finish, seconds)
        try:
            work.wait()
        except Error as error:
            raise as_torch(error) from error
        if finish is not None:
            finish()
        return DONE

    def meet(self) -> None:
        """Return when every rank has called it."""
        self.caller.meet(self.lane, "barrier()")

    def start_meeting(self) -> Work:
        """Begin to wait for every rank; return a Work."""
        lane = self.lane
        call, span = self.caller.meeting(lane, "barrier()")
        return self.caller.launch(lane, call, span, None)

    def _waits(self, opts: Any) -> bool:
        return not opts.asyncOp and self.deadline(opts) is None

    def library(self, opts: Any, what: str, begin: Callable[[Any], Any], keep: Any) -> Work:
        """Begin a collective of the MPI library's own: begin(communicator) -> library.Call.

        what: the same on all ranks. keep: what must live as long as it is under way.
        """
        return self.submit(
            opts, what, lambda work: Operation(work, call=lambda: begin(work.lane.comm), keep=keep)
        )

    def submit(self, opts: Any, what: str, operation: Callable[[Work], Operation]) -> Work:
        """Begin operation(its Work); return that. what: the same on all ranks."""
        lane = self.lane
        work = Work(self._engine, lane, what)
        (self._engine.run if self._waits(opts) else self._engine.submit)(lane, operation(work))
        return work
