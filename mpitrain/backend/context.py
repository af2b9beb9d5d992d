"""Launches the operations of one process group on the engine, with the group's timeout."""

from collections.abc import Callable
from threading import get_ident
from typing import Any

import torch
from mpi4py import MPI

from mpitrain.backend.members import RankSet
from mpitrain.backend.work import DONE, AsyncWork, Finish, within_callback
from mpitrain.executors.engine import all_to_all
from mpitrain.executors.engine.caller import repeat_key
from mpitrain.executors.engine.lane import Lane, Operation, Work
from mpitrain.executors.engine.out_of_place import RankBlocks, with_chunks
from mpitrain.executors.runners.library import Call
from mpitrain.executors.runners.spans import span_of
from mpitrain.utils import run_clock
from mpitrain.utils.torch_compat import called_from_checkpoint

Launched = Work | bool  # True if it has completed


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

    def repeat(self, opts: Any, x: torch.Tensor, key: object) -> AsyncWork | None:
        """Launch a collective like an earlier one, or return None: see `Caller.repeat`."""
        work = self.caller.repeat(self.channel, x, key, "auto", not self._blocks(opts))
        return DONE if work is True else work and self.wrap(opts, work, [x])

    def start(
        self,
        opts: Any,
        collective: str,
        x: torch.Tensor | list[torch.Tensor],
        op: str | None = None,
        root: int = 0,
        bounds: tuple[int, ...] | None = None,
    ) -> Launched:
        """Launch a collective in place. A synchronous one completes here, which is faster."""
        if self._blocks(opts):
            self.run(collective, x, op, root, bounds)
            return True
        channel, key = self.channel, repeat_key(collective, op, root)
        work = None if bounds else self.caller.repeat(channel, x, key, "auto", True)
        return work or self.caller.start(
            channel, collective, span_of(x, collective), op, "auto", root=root, bounds=bounds
        )

    def run(
        self,
        collective: str,
        x: Any,
        op: str | None = None,
        root: int = 0,
        bounds: tuple[int, ...] | None = None,
    ) -> None:
        """Run a blocking collective in place."""
        channel, key = self.channel, repeat_key(collective, op, root)
        if bounds or not self.caller.repeat(channel, x, key, "auto", False):
            self.caller.run(channel, collective, span_of(x, collective), op, "auto", root, bounds)

    def start_with_chunks(
        self,
        opts: Any,
        collective: str,
        own: torch.Tensor,
        whole: torch.Tensor | list[torch.Tensor],
        op: str | None = None,
        bounds: tuple[int, ...] | None = None,
    ) -> Launched:
        """Launch a collective without copies, or return False: see `out_of_place.with_chunks`.

        An asynchronous call does copy its input, so the program may reuse that at once.
        """
        is_async = opts.asyncOp
        options = "auto", bounds, not is_async and self.timeout_of(opts) is None, is_async
        return with_chunks(self.caller, self.channel, collective, own, whole, op, *options)

    def repeat_all_to_all(self, opts: Any, source: torch.Tensor, output: torch.Tensor) -> Launched:
        return all_to_all.repeat(self.caller, self.channel, source, output, self._blocks(opts))

    def start_all_to_all(
        self, opts: Any, source: RankBlocks, target: RankBlocks, equal: bool
    ) -> Launched:
        channel, blocks = self.channel, self._blocks(opts)
        return all_to_all.start(self.caller, channel, source, target, None, blocks, equal=equal)

    def reduce_scatter_on_gpu(
        self, opts: Any, output: torch.Tensor, flat: torch.Tensor, op: str
    ) -> Work | None:
        """Launch NCCL's reduce-scatter that only reads `flat`, or return None."""
        if flat.is_cpu or type(output) is not torch.Tensor or output.device != flat.device:
            return None
        overlap = -output.nbytes < output.data_ptr() - flat.data_ptr() < flat.nbytes
        if overlap or not output.is_contiguous() or output.is_conj() or output.is_neg():
            return None
        source, target = span_of(flat, "reduce_scatter"), span_of(output, "reduce_scatter")
        return self.caller.reduce_scatter_into(self.channel, source, target, op, self._blocks(opts))

    def wrap(
        self, opts: Any, work: Launched, tensors: list[Any], finish: Finish = None
    ) -> AsyncWork:
        """Return `work` as torch's, or DONE: an AsyncWork costs more than a short operation."""
        if isinstance(work, Work):
            if opts.asyncOp or not work.ended:
                seconds = self.timeout_of(opts)
                if seconds is not None:  # it may exceed the engine's
                    work.awaited_until = run_clock.now() + seconds
                return AsyncWork([work], tensors, finish, seconds)
            work.wait()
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
        """Launch a collective of the MPI library, and hold on to `keep` while it is in flight.

        `label` must be the same on all ranks.
        """
        channel = self.channel
        work = Work(self._engine, channel, label)
        operation = Operation(work, call=lambda: Call(post(channel.comm)), keep=keep)
        (self._engine.run if self._blocks(opts) else self._engine.submit)(channel, operation)
        return work

    def _blocks(self, opts: Any) -> bool:
        return not opts.asyncOp and self.timeout_of(opts) is None
