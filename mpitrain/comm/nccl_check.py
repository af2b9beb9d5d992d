"""Compares one small all-reduce over NCCL with MPI's result, before NCCL carries anything.

Creating a communicator blocks until all ranks have joined it, and cannot be interrupted (NCCL's
user guide, "Fault Tolerance": that takes a nonblocking one). An error on one rank therefore looks
like a hang on the others. So each rank calls NCCL in a thread, and the ranks poll each other over
MPI. After an error, a thread that is still blocked is left behind.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy
import torch
import torch.distributed as dist

from mpitrain import config
from mpitrain.comm import nccl, rendezvous
from mpitrain.errors import Timeout
from mpitrain.runtime import exit_hooks, mpi_lifecycle
from mpitrain.utils import cpu_share, gpu_threads, run_clock

if TYPE_CHECKING:
    from mpitrain.comm.communicator import Communicator

COUNT = 1024
POLL_SECONDS = 0.02
ABORT_SECONDS = 2.0  # that the ranks wait for their threads after an error
MAX_MESSAGE = 300  # characters of NCCL's error


class CheckResult(NamedTuple):
    problem: str  # the same on all ranks; '' if NCCL is right
    store: Any = None
    group: Any = None


def run(comm: Communicator, keep_group: bool) -> CheckResult:
    """Try NCCL. Collective. A hang ends the process.

    keep_group: Whether to return the process group that has passed, or to destroy it.
    """
    # Sums of small integers are exact in float32, in any order.
    values = (torch.arange(COUNT, dtype=torch.float32, device="cpu") + comm.rank) % 251
    expected = comm.all_reduce(values.clone())
    exchange = _Exchange(comm, rendezvous.connector_of(comm), values, expected)
    threading.Thread(target=exchange.run, name="mpitrain nccl check", daemon=True).start()
    if _wait(comm, exchange):
        problem = _first_problem(comm, exchange.problem)  # before aborts cause further errors
        exchange.cancelled.set()
        exchange.ended.wait(ABORT_SECONDS)
        return CheckResult(problem)
    exchange.keeps_group = keep_group
    exchange.passed.set()
    _wait(comm, exchange, until_end=True)
    return CheckResult("", exchange.store, exchange.group)


class _Exchange:
    """One rank's side of the check. Only its thread touches the group, also to end it."""

    def __init__(
        self,
        comm: Communicator,
        connect: Callable[[], Any],
        values: torch.Tensor,
        expected: torch.Tensor,
    ) -> None:
        self._place, self._device, self._timeout = (comm.rank, comm.size), comm.device, comm.timeout
        self._connect, self._values, self._expected = connect, values, expected
        self.store: Any = None
        self.group: Any = None
        self.problem = ""
        self.keeps_group = False
        self.answered, self.ended = threading.Event(), threading.Event()  # set by the thread
        self.passed, self.cancelled = threading.Event(), threading.Event()  # the ranks' verdict

    @cpu_share.all_cores()  # NCCL's own threads inherit them
    def run(self) -> None:
        gpu_threads.bind()
        try:
            self._all_reduce()
        except Exception as error:
            self.problem = " ".join(str(error).split())[:MAX_MESSAGE] or type(error).__name__
        self.answered.set()
        while not (self.passed.wait(POLL_SECONDS) or self.cancelled.is_set()):
            pass
        if self.group is not None and not self.keeps_group:
            with contextlib.suppress(RuntimeError):  # the group may be in any state
                self.group.abort() if self.cancelled.is_set() else self.group.shutdown()
            self.group = None
        self.ended.set()

    def _all_reduce(self) -> None:
        self.store = self._connect()
        store = dist.PrefixStore("nccl check", self.store)
        self.group = nccl.new_group(store, *self._place, self._timeout, self._device)
        with torch.cuda.stream(stream := torch.cuda.Stream(self._device)):
            x = self._values.to(self._device)
            dist.all_reduce(x, group=self.group)
            while not stream.query():
                if self.cancelled.wait(POLL_SECONDS):
                    return
            if not torch.equal(x.cpu(), self._expected):
                self.problem = "its sum differs from MPI's"


def _wait(comm: Communicator, exchange: _Exchange, until_end: bool = False) -> bool:
    """Wait for the threads of all ranks, or for the first error; return whether there is one."""
    event = exchange.ended if until_end else exchange.answered
    seconds = max(comm.timeout, mpi_lifecycle.MIN_INIT_SECONDS)
    warn_after = config.environment().warn_after
    began, has_warned = run_clock.now(), False
    while True:
        is_waiting = not event.wait(POLL_SECONDS)
        state = numpy.array([bool(exchange.problem), is_waiting], numpy.int64)
        any_failed, any_waiting = comm.all_reduce(state, "max")
        if any_failed or not any_waiting:
            return bool(any_failed)
        waited = run_clock.now() - began
        if waited > seconds and is_waiting:
            exit_hooks.fail(Timeout(_describe_hang(seconds)), comm.rank)
        if waited > warn_after and comm.rank == 0 and not has_warned:
            mpi_lifecycle.warn(0, _describe_hang(warn_after), urgent=True)
            has_warned = True


def _describe_hang(seconds: float) -> str:
    return (
        f"NCCL's first exchange has not completed after {seconds:g} s; set NCCL_DEBUG=INFO to see "
        "why, check NCCL_SOCKET_IFNAME, or set MPITRAIN_DEVICE_BACKEND=mpi"
    )


def _first_problem(comm: Communicator, own: str) -> str:
    problems = comm.all_gather_object(own)
    rank = next(rank for rank, problem in enumerate(problems) if problem)
    return f"NCCL fails on rank {rank} ({problems[rank]}); set NCCL_DEBUG=INFO for details"
