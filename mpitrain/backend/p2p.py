"""Point-to-point messages, on a channel whose operations do not wait for each other."""

import contextlib
import math
import sys
import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from mpi4py import MPI
from torch import Tensor

from mpitrain.backend.host_staging import receive_buffer, to_host
from mpitrain.backend.work import AsyncWork
from mpitrain.comm.communicator import Communicator
from mpitrain.errors import Error, Timeout, UsageError
from mpitrain.executors.engine.lane import Lane, Operation, Work
from mpitrain.executors.runners.library import Call
from mpitrain.executors.runners.spans import check_one, span_of
from mpitrain.utils import run_clock

CHUNK_BYTES = 1 << 30  # longer messages are split, because some MPIs count in a C int
DRAIN_SECONDS = 2.0  # for sends that are still in flight when the program ends
POLL_SECONDS = 50e-6, 2e-3  # the shortest and the longest pause


class P2PChannel(Lane):
    """A channel whose operations are all in flight at once, and differ between ranks."""

    alike = False

    def drain(self) -> None:
        """Wait briefly for pending sends, and not at all for pending receives."""
        deadline = run_clock.now() + DRAIN_SECONDS
        with contextlib.suppress(Error):
            while any(operation.keep[1] for operation in (*self.active, *self.queue)):
                if run_clock.now() > deadline:
                    return
                self.engine.poll()
                time.sleep(POLL_SECONDS[0])


class ChunkedWork:
    """The Work of a message in several chunks, which may complete in any order."""

    def __init__(self, works: Sequence[Work]) -> None:
        self._works = works

    @property
    def error(self) -> Exception | None:
        return next((work.error for work in self._works if work.error is not None), None)

    def done(self) -> bool:
        return all(work.done() for work in self._works)

    def wait(self, timeout: float | None = None) -> None:
        for work in self._works:
            work.wait(timeout)


class Messages:
    """Nonblocking send and receive of tensors and arrays. All ranks must construct it."""

    def __init__(self, comm: Communicator, name: str) -> None:
        self.engine, mpi = comm._engine, comm._duplicate(name)
        label = f"{comm._name} {name}"
        self._channel = P2PChannel(self.engine, mpi, label, sys.maxsize, comm._ranks)
        self.engine.lanes.append(self._channel)
        self._size, self._max_tag = comm.size, comm.mpi.Get_attr(MPI.TAG_UB)

    def send(self, x: Any, peer: int, tag: int, purpose: str = "") -> Work | ChunkedWork:
        return self._start(x, True, peer, tag, f"send to rank {peer}{purpose}")

    def recv(self, x: Any, peer: int, tag: int, purpose: str = "") -> Work | ChunkedWork:
        return self._start(x, False, peer, tag, f"recv from rank {peer}{purpose}")

    def probe(self, tag: int) -> int | None:
        """Return a rank whose message with `tag` can be received, or None."""
        self._check_tag(tag)
        status = MPI.Status()
        found = self.engine.exclusively(
            lambda: self._channel.comm.Iprobe(MPI.ANY_SOURCE, tag, status), "looking for a message"
        )
        return status.Get_source() if found else None

    def _check_tag(self, tag: int) -> None:
        if not 0 <= tag <= self._max_tag:
            raise UsageError(f"tag={tag}: this MPI takes tags from 0 to {self._max_tag}")

    def _start(self, x: Any, is_send: bool, peer: int, tag: int, label: str) -> Work | ChunkedWork:
        self._check_tag(tag)
        if not 0 <= peer < self._size:
            raise UsageError(f"{label}: give a rank from 0 to {self._size - 1}")
        name, to_device = "send" if is_send else "recv", None
        if isinstance(x, Tensor) and not x.is_cpu:
            check_one(x, name)
            x, to_device = (to_host(x, name), None) if is_send else receive_buffer(x, name)
        span = span_of(x, name, writable=not is_send)
        channel, nbytes = self._channel, span.count * span.dtype.itemsize

        def submit(offset: int) -> Work:
            chunk = MPI.memory.fromaddress(span.address + offset, min(CHUNK_BYTES, nbytes - offset))

            def call() -> Call:
                post = channel.comm.Isend if is_send else channel.comm.Irecv
                return Call(post([chunk, MPI.BYTE], peer, tag))

            work = Work(self.engine, channel, label)
            work.awaited_until = math.inf  # it may be pending for hours: only a wait times out
            self.engine.submit(channel, Operation(work, call=call, keep=(span.owner, is_send)))
            return work

        works = [submit(offset) for offset in range(0, max(nbytes, 1), CHUNK_BYTES)]
        if not is_send:
            works[-1]._settle = to_device or span.settle
        return works[0] if len(works) == 1 else ChunkedWork(works)


class AnySourceWork(AsyncWork):
    """A receive from any rank. It probes for a sender only when it is polled or awaited."""

    def __init__(
        self, messages: Messages, tensors: Sequence[Any], tag: int, seconds: float | None
    ) -> None:
        super().__init__([], list(tensors), None, seconds)
        self._messages, self._tag = messages, tag
        self._sender: int | None = None

    def wait(self, timeout: timedelta | None = None) -> bool:
        default = self._seconds or self._messages.engine.timeout
        seconds = timeout.total_seconds() if timeout else default
        deadline, pause = run_clock.now() + seconds, POLL_SECONDS[0]
        while not self._probe():
            if run_clock.now() > deadline:
                raise Timeout(f"recv from any rank: nobody has sent anything for {seconds:g} s")
            time.sleep(pause)
            pause = min(2 * pause, POLL_SECONDS[1])
        return super().wait(timeout)

    def is_completed(self) -> bool:
        return self._probe() and super().is_completed()

    def source_rank(self) -> int:
        self.wait()
        assert self._sender is not None
        return self._sender

    _source_rank = source_rank

    def _probe(self) -> bool:
        with self._lock:
            if self._sender is None and (sender := self._messages.probe(self._tag)) is not None:
                self._sender = sender
                self.works = [self._messages.recv(x, sender, self._tag) for x in self._tensors]
            return self._sender is not None
