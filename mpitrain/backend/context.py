"""Launches the operations of one process group on the engine, with the group's timeout."""

from collections.abc import Callable
from threading import get_ident
from typing import Any

import torch
from mpi4py import MPI

from mpitrain.backend.members import RankSet
from mpitrain.backend.work import DONE, AsyncWork, Finish, as_torch, within_callback
from mpitrain.errors import Error
from mpitrain.executors.engine.lane import Lane, Operation, Work
from mpitrain.executors.runners.library import Call
from mpitrain.executors.runners.spans import span_of
from mpitrain.utils import run_clock
from mpitrain.utils.torch_compat import called_from_checkpoint


class Context:
    """What the operations of a group share. `seconds` is its timeout, None for the engine's."""

    def __init__(self, rank_set: RankSet, seconds: float | None) -> None:
        comm = rank_set.comm
        self.rank, self.size = comm.rank, comm.size
        self.messages, self.internal = rank_set.messages, rank_set.internal
        self.caller, self._engine = comm.caller, comm.engine
        self._channel, self._callback_channel = rank_set.channel, rank_set.callback_channel
        self._program_thread = get_ident()
        self.seconds = seconds if seconds and seconds != self._engine.timeout else None
        self.barriers = rank_set.barriers
        self.barriers.start_group()

    @property
    def channel(self) -> Lane:
        """The channel of the calling thread.

        Callbacks and torch's asynchronous checkpoints have their own, because their calls
        interleave with the program's differently on each rank.
        """
        if get_ident() != self._program_thread and (within_callback() or called_from_checkpoint()):
            return self._callback_channel
        return self._channel

    def timeout_of(self, opts: Any) -> float | None:
        seconds: float = opts.timeout.total_seconds()
        return seconds if seconds > 0 else self.seconds

    def run(self, collective: str, x: torch.Tensor, op: str | None) -> None:
        """Run a blocking collective on the fast path."""
        self.caller.run(self.channel, collective, span_of(x, collective), op, "auto")

    def start(
        self,
        opts: Any,
        collective: str,
        x: torch.Tensor | list[torch.Tensor],
        op: str | None = None,
        root: int = 0,
        bounds: tuple[int, ...] | None = None,
    ) -> Work:
        """Launch a collective in place. A synchronous one completes here, which is faster."""
        channel, span = self.channel, span_of(x, collective)
        call = self.caller.call_of(channel, collective, span, op, "auto", root, bounds)
        return self.caller.launch(channel, call, span, None, blocking=self._blocks(opts))

    def reduce_scatter_into(
        self, opts: Any, output: torch.Tensor, flat: torch.Tensor, op: str
    ) -> Work | None:
        """Launch a reduce-scatter that only reads `flat`, or return None if it needs a copy.

        An asynchronous call needs one: as with gloo, the program may then reuse its input at once.
        """
        if opts.asyncOp or type(output) is not torch.Tensor or output.device != flat.device:
            return None
        overlap = -output.nbytes < output.data_ptr() - flat.data_ptr() < flat.nbytes
        if overlap or not output.is_contiguous() or output.is_conj() or output.is_neg():
            return None
        source, target = span_of(flat, "reduce_scatter"), span_of(output, "reduce_scatter")
        return self.caller.reduce_scatter_into(self.channel, source, target, op, self._blocks(opts))

    def wrap(self, opts: Any, work: Work, tensors: list[Any], finish: Finish = None) -> AsyncWork:
        """Return `work` as torch's, or DONE: an AsyncWork costs more than a short operation."""
        if opts.asyncOp or not work.ended:
            seconds = self.timeout_of(opts)
            if seconds is not None:  # it may exceed the engine's
                work.awaited_until = run_clock.now() + seconds
            return AsyncWork([work], tensors, finish, seconds)
        try:
            work.wait()
        except Error as error:
            raise as_torch(error) from error
        if finish is not None:
            finish()
        return DONE

    def barrier(self) -> None:
        self.caller.meet(self.channel, "barrier()")

    def start_barrier(self) -> Work:
        channel = self.channel
        call, span = self.caller.meeting(channel, "barrier()")
        return self.caller.launch(channel, call, span, None)

    def start_mpi(
        self, opts: Any, label: str, post: Callable[[MPI.Comm], MPI.Request], keep: object
    ) -> Work:
        """Launch a collective of the MPI library, and hold on to `keep` while it is in flight."""

        def operation(work: Work) -> Operation:
            return Operation(work, call=lambda: Call(post(work.lane.comm)), keep=keep)

        return self.submit(opts, label, operation)

    def submit(self, opts: Any, label: str, operation: Callable[[Work], Operation]) -> Work:
        """Launch operation(work). `label` must be the same on all ranks."""
        channel = self.channel
        work = Work(self._engine, channel, label)
        (self._engine.run if self._blocks(opts) else self._engine.submit)(channel, operation(work))
        return work

    def _blocks(self, opts: Any) -> bool:
        return not opts.asyncOp and self.timeout_of(opts) is None
