"""The plain barrier, and the monitored one that names missing ranks without breaking the group."""

import time
from datetime import timedelta
from typing import Any

import numpy
from torch.distributed import DistBackendError

from mpitrain.backend.context import Context
from mpitrain.backend.work import DONE, AsyncWork
from mpitrain.runtime import handled
from mpitrain.utils import run_clock

POLL_SECONDS = 0.0005
TAG = 30001  # of monitored barriers, on the internal channel


@handled.noting
def barrier(ctx: Context, opts: Any) -> AsyncWork:
    if opts.asyncOp or ctx.timeout_of(opts) is not None:
        return ctx.wrap(opts, ctx.start_barrier(), [])
    ctx.barrier()
    return DONE


def monitored_barrier(ctx: Context, timeout: Any, wait_all_ranks: bool) -> None:
    """Wait for all ranks; at the timeout raise on those that have called it.

    Rank 0 names the first missing rank, or all with `wait_all_ranks`. Calls are numbered, so the
    message of a late rank is not mistaken for one of the next call.
    """
    seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    seconds = ctx.seconds or ctx.caller.engine.timeout if seconds is None else float(seconds)
    ctx.barriers.sequence += 1
    deadline = run_clock.now() + seconds
    if ctx.rank == 0:
        return _check_attendance(ctx, deadline, seconds, wait_all_ranks)
    ctx.internal.send(numpy.array([ctx.barriers.sequence]), 0, TAG)
    answer = _receive(ctx, 0, deadline + seconds)  # rank 0's timeout starts at its own call
    if answer is None or not answer[1]:
        raise DistBackendError(
            f"Rank {ctx.rank} successfully reached monitoredBarrier, but received errors while "
            "waiting for send/recv from rank 0: a rank is missing; see the error of rank 0"
        )


def _check_attendance(ctx: Context, deadline: float, seconds: float, wait_all: bool) -> None:
    if not seconds > 0:
        raise DistBackendError(f"Rank 0 timed out in monitoredBarrier after {seconds * 1000:g} ms")
    missing: list[int] = []
    for rank in range(1, ctx.size):
        if (wait_all or not missing) and _receive(ctx, rank, deadline) is None:
            missing.append(rank)
    for rank in range(1, ctx.size):
        ctx.internal.send(numpy.array([ctx.barriers.sequence, not missing]), rank, TAG)
    if missing:
        raise DistBackendError(
            f"Rank{'s' * (len(missing) > 1)} {', '.join(map(str, missing))} failed to pass "
            f"monitoredBarrier in {seconds * 1000:g} ms"
        )


def _receive(ctx: Context, rank: int, deadline: float) -> numpy.ndarray | None:
    """Return the message of `rank` for the current call, or None at the deadline."""
    pending = ctx.barriers.pending
    while True:
        if rank not in pending:
            message = numpy.zeros(2 if rank == 0 else 1, numpy.int64)
            pending[rank] = message, ctx.internal.recv(message, rank, TAG)
        while not pending[rank][1].done():
            if run_clock.now() >= deadline:
                return None
            time.sleep(POLL_SECONDS)
        message, work = pending.pop(rank)
        work.wait()
        if message[0] >= ctx.barriers.sequence:
            return message
