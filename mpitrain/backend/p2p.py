"""Messages: from one rank to another, in a lane where nothing waits for its turn."""

from __future__ import annotations

import contextlib
import math
import sys
import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from mpi4py import MPI

from mpitrain.backend.work import Act
from mpitrain.errors import Error, Timeout, UsageError
from mpitrain.executors.engine.lane import Lane, Operation, Work
from mpitrain.executors.runners import library
from mpitrain.executors.runners.spans import Span, span_of

PIECE = 1 << 30  # bytes: longer messages travel in several, for some MPIs count in a C int
PATIENCE = 2.0  # seconds for what was sent and not received when the program ends
PAUSE = 50e-6, 2e-3  # seconds between two looks for a message from anybody: from, to


class Post(Lane):
    """A lane whose operations are under way all at once, and differ from rank to rank."""

    alike = False

    def drain(self) -> None:
        """Give what was sent a moment to arrive; what nobody has sent is not waited for."""
        end = time.monotonic() + PATIENCE
        with contextlib.suppress(Error):
            while any(operation.keep[1] for operation in (*self.active, *self.queue)):
                if time.monotonic() > end:
                    return
                self.engine.poll()
                time.sleep(PAUSE[0])


class Pieces:
    """A message that travels in several, with the methods of a Work: the last may arrive first."""

    def __init__(self, works: Sequence[Work]) -> None:
        self._works = works

    @property
    def error(self) -> Exception | None:
        """Why it has failed, if it has."""
        return next((work.error for work in self._works if work.error is not None), None)

    def done(self) -> bool:
        """Say whether all have ended, well or badly."""
        return all(work.done() for work in self._works)

    def wait(self, timeout: float | None = None) -> None:
        """Return when all have ended."""
        for work in self._works:
            work.wait(timeout)


class Messages:
    """Those among the ranks of `comm`, a Communicator. Collective to make."""

    def __init__(self, comm: Any, name: str) -> None:
        self._engine = comm._engine
        self._lane = Post(
            self._engine, comm._duplicate(name), f"{comm._name} {name}", sys.maxsize, comm._ranks
        )
        self._engine.lanes.append(self._lane)
        self._size, self._last_tag = comm.size, comm.mpi.Get_attr(MPI.TAG_UB)

    def send(self, x: Any, peer: int, tag: int, what: str = "") -> Work | Pieces:
        """Send `x`, a host tensor or array, to rank `peer`; return a Work at once."""
        return self._start(x, True, peer, tag, f"send to rank {peer}{what}")

    def recv(self, x: Any, peer: int, tag: int, what: str = "") -> Work | Pieces:
        """Fill `x` with what rank `peer` sends; return a Work at once."""
        return self._start(x, False, peer, tag, f"recv from rank {peer}{what}")

    def sender(self, tag: int) -> int | None:
        """Return a rank whose message with this tag waits to be received, None if none does."""
        self._check_tag(tag)
        status = MPI.Status()
        found = self._engine.exclusively(
            lambda: self._lane.comm.Iprobe(MPI.ANY_SOURCE, tag, status), "looking for a message"
        )
        return status.Get_source() if found else None

    def _check_tag(self, tag: int) -> None:
        if not 0 <= tag <= self._last_tag:
            raise UsageError(f"tag={tag}: this MPI takes tags from 0 to {self._last_tag}")

    def _start(self, x: Any, sends: bool, peer: int, tag: int, what: str) -> Work | Pieces:
        self._check_tag(tag)
        if not 0 <= peer < self._size:
            raise UsageError(f"{what}: give a rank from 0 to {self._size - 1}")
        span = span_of(x, "send" if sends else "recv", writable=not sends)
        nbytes = span.count * span.dtype.itemsize
        works = [
            self._piece(span, offset, min(PIECE, nbytes - offset), sends, peer, tag, what)
            for offset in range(0, max(nbytes, 1), PIECE)
        ]
        if not sends:
            works[-1]._settle = span.settle
        return works[0] if len(works) == 1 else Pieces(works)

    def _piece(
        self, span: Span, offset: int, nbytes: int, sends: bool, peer: int, tag: int, what: str
    ) -> Work:
        lane = self._lane
        memory = MPI.memory.fromaddress(span.address + offset, nbytes)

        def begin() -> Any:
            post = lane.comm.Isend if sends else lane.comm.Irecv
            return library.Call(post([memory, MPI.BYTE], peer, tag))

        work = Work(self._engine, lane, what)
        work.awaited_until = math.inf  # it may lie there for hours: only who waits has a deadline
        self._engine.submit(lane, Operation(work, call=begin, keep=(span.owner, sends)))
        return work


class Received(Act):
    """Messages from any rank, whom to look for begins when somebody waits for them."""

    def __init__(
        self, messages: Messages, tensors: Sequence[Any], tag: int, seconds: float | None
    ) -> None:
        super().__init__([], list(tensors), None, seconds)
        self._messages, self._tag = messages, tag
        self._sender: int | None = None

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Return when they are there."""
        seconds = (
            (timeout.total_seconds() if timeout else 0)
            or self._seconds
            or (self._messages._engine.timeout)
        )
        end, pause = time.monotonic() + seconds, PAUSE[0]
        while not self._look():
            if time.monotonic() > end:
                raise Timeout(f"recv from any rank: nobody has sent anything for {seconds:g} s")
            time.sleep(pause)
            pause = min(2 * pause, PAUSE[1])
        return super().wait(timeout)

    def is_completed(self) -> bool:
        """Say whether they are there."""
        return self._look() and super().is_completed()

    def source_rank(self) -> int:
        """Return who sent them."""
        self.wait()
        assert self._sender is not None
        return self._sender

    _source_rank = source_rank

    def _look(self) -> bool:
        with self._lock:
            if self._sender is None:
                self._sender = self._messages.sender(self._tag)
                if self._sender is not None:
                    self.works = [
                        self._messages.recv(x, self._sender, self._tag) for x in self._tensors
                    ]
            return self._sender is not None
