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
from mpitrain.backend.work import AsyncWork, Finish
from mpitrain.comm.communicator import Communicator
from mpitrain.errors import Broken, Error, Timeout, UsageError
from mpitrain.executors.engine.lane import Lane, Operation, Work
from mpitrain.executors.runners.spans import check_one, span_of
from mpitrain.utils import run_clock

CHUNK_BYTES = 1 << 30  # longer messages are split, because some MPIs count in a C int
DRAIN_SECONDS = 2.0  # for sends that are still in flight when the program ends
POLL_SECONDS = 50e-6
Chunk = list[Any]  # mpi4py's [memory, datatype]


class P2PChannel(Lane):
    """A channel whose operations are all in flight at once, and differ between ranks."""

    alike = False

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.reserved_tags: set[int] = set()  # see AnySourceReceive

    def drain(self) -> None:
        """Wait briefly for pending sends, and not at all for receives from a named rank."""
        self.cancel_any_source()
        deadline = run_clock.now() + DRAIN_SECONDS
        with contextlib.suppress(Error):
            while self._pending(Send) or self._pending(AnySourceReceive):
                if run_clock.now() > deadline:
                    return
                self.engine.poll()
                time.sleep(POLL_SECONDS)

    def cancel_any_source(self) -> None:
        """Cancel the receives from any rank that no message has matched."""

        def cancel() -> None:
            for receive in self._pending(AnySourceReceive):
                receive.cancel()

        if self._pending(AnySourceReceive):
            with contextlib.suppress(Error):  # a failed engine receives nothing more
                self.engine.exclusively(cancel, "cancelling a recv from any rank")

    def _pending(self, kind: type[Operation]) -> list[Any]:
        return [each for each in (*self.queue, *self.active) if isinstance(each, kind)]


class ChunkTransfer(Operation):
    """One chunk of a message. Only the engine calls the methods of its subclasses."""

    def __init__(self, work: Work, peer: int, tag: int, chunk: Chunk, owner: object) -> None:
        super().__init__(work, keep=owner)
        self.channel: P2PChannel = work.lane
        self.peer, self.tag, self.chunk = peer, tag, chunk


class Send(ChunkTransfer):
    def start(self, runner: Any) -> list[Any]:
        request = self.channel.comm.Isend(self.chunk, self.peer, self.tag)
        self.run = runner.start_request(request, self.work.what)
        return [self.run]


class Receive(ChunkTransfer):
    """It is posted after all chunks of earlier receives with its tag."""

    held_by = "an earlier recv from any rank"
    request: MPI.Request | None = None

    def start(self, runner: Any) -> list[Any]:
        self.held = self.tag in self.channel.reserved_tags
        if self.held:
            return []
        self.request = self.channel.comm.Irecv(self.chunk, self.peer, self.tag)
        self.run = runner.start_request(self.request, self.work.what)
        return [self.run]


class AnySourceReceive(Receive):
    """A whole message: its first chunk from any rank, and then the others from that sender.

    Until those are posted, later receives with the tag are held back, or they would match them.
    That starves none: the next message with the tag matches this receive in any case.
    """

    def __init__(self, work: Work, tag: int, chunks: list[Chunk], owner: object) -> None:
        super().__init__(work, MPI.ANY_SOURCE, tag, chunks[0], owner)
        self._later_chunks = chunks[1:]
        self._unfinished = len(chunks)
        self._is_cancelled = False

    def start(self, runner: Any) -> list[Any]:
        """Post what can be posted. The engine calls this again after each chunk's end."""
        if self.request is None:
            runs = super().start(runner)
            if runs and self._later_chunks:
                self.channel.reserved_tags.add(self.tag)
            if self._is_cancelled:
                self.cancel()
            return runs
        chunks = self._take_later_chunks()
        requests = [self.channel.comm.Irecv(chunk, self.peer, self.tag) for chunk in chunks]
        return [runner.start_request(request, self.work.what) for request in requests]

    def end(self, run: Any) -> bool:
        status = run.status
        if status.Is_cancelled():
            self._take_later_chunks()
            self.work.error = Broken("recv from any rank: its process group was destroyed")
            return True
        self.peer = self.work.value = status.Get_source()
        self._unfinished -= 1
        return not self._unfinished

    def cancel(self) -> None:
        self._is_cancelled = True
        if self.request:  # false once it has completed
            self.request.Cancel()

    def _take_later_chunks(self) -> list[Chunk]:
        chunks, self._later_chunks = self._later_chunks, []
        if chunks:
            self.channel.reserved_tags.remove(self.tag)
        return chunks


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
        self.engine, mpi = comm.engine, comm.duplicate(name)
        label = f"{comm.name} {name}"
        self._channel = P2PChannel(self.engine, mpi, label, sys.maxsize, comm.job_ranks)
        self.engine.lanes.append(self._channel)
        self._size, self._max_tag = comm.size, comm.mpi.Get_attr(MPI.TAG_UB)

    def send(self, x: Any, peer: int, tag: int, purpose: str = "") -> Work | ChunkedWork:
        return self._start(x, True, peer, tag, f"send to rank {peer}{purpose}")

    def recv(self, x: Any, peer: int, tag: int, purpose: str = "") -> Work | ChunkedWork:
        return self._start(x, False, peer, tag, f"recv from rank {peer}{purpose}")

    def recv_any(self, x: Any, tag: int) -> Work:
        """Receive from any rank. The Work's result is the sender."""
        self._check_tag(tag)
        chunks, owner, settle = _split(x, is_send=False)
        work = self._new_work("recv from any rank")
        work.settle = settle
        self.engine.submit(self._channel, AnySourceReceive(work, tag, chunks, owner))
        return work

    def close(self) -> None:
        """Let no receive from any rank take a message of the next group that uses this channel."""
        self._channel.cancel_any_source()

    def _check_tag(self, tag: int) -> None:
        if not 0 <= tag <= self._max_tag:
            raise UsageError(f"tag={tag}: this MPI takes tags from 0 to {self._max_tag}")

    def _new_work(self, label: str) -> Work:
        work = Work(self.engine, self._channel, label)
        work.awaited_until = math.inf  # it may be pending for hours: only a wait times out
        return work

    def _start(self, x: Any, is_send: bool, peer: int, tag: int, label: str) -> Work | ChunkedWork:
        self._check_tag(tag)
        if not 0 <= peer < self._size:
            raise UsageError(f"{label}: give a rank from 0 to {self._size - 1}")
        chunks, owner, settle = _split(x, is_send)
        kind = Send if is_send else Receive
        works = [self._new_work(label) for _ in chunks]
        works[-1].settle = settle
        for work, chunk in zip(works, chunks, strict=True):
            self.engine.submit(self._channel, kind(work, peer, tag, chunk, owner))
        return works[0] if len(works) == 1 else ChunkedWork(works)


def _split(x: Any, is_send: bool) -> tuple[list[Chunk], object, Finish]:
    """Return a message's chunks in host memory, their owner, and what completes a receive."""
    name, to_device = "send" if is_send else "recv", None
    if isinstance(x, Tensor) and not x.is_cpu:
        check_one(x, name)
        x, to_device = (to_host(x, name), None) if is_send else receive_buffer(x, name)
    span = span_of(x, name, writable=not is_send)
    nbytes = span.count * span.dtype.itemsize
    chunks = [
        [MPI.memory.fromaddress(span.address + offset, min(CHUNK_BYTES, nbytes - offset)), MPI.BYTE]
        for offset in range(0, max(nbytes, 1), CHUNK_BYTES)
    ]
    return chunks, span.owner, None if is_send else to_device or span.settle


class AnySourceWork(AsyncWork):
    """A receive from any rank into the only one of `tensors`."""

    def __init__(
        self, messages: Messages, tensors: Sequence[Any], tag: int, seconds: float | None
    ) -> None:
        if len(tensors) != 1:
            raise UsageError(f"recv from any rank: give one tensor, not {len(tensors)}")
        self._receive = messages.recv_any(tensors[0], tag)
        self._engine = messages.engine
        super().__init__([self._receive], list(tensors), None, seconds)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """After a timeout, the receive is still pending and may be awaited again."""
        seconds = timeout.total_seconds() if timeout else self._seconds or self._engine.timeout
        self._engine.wait_at_most(self._receive, seconds)
        if not self._receive.ended:
            raise Timeout(f"recv from any rank: no message has arrived in {seconds:g} s")
        return super().wait(timeout)

    def source_rank(self) -> int:
        self.wait()
        return int(self._receive.value)

    _source_rank = source_rank
