"""A Call: what one verb does to operands of one kind; made once, and carried out by Operations."""

from __future__ import annotations

from typing import Any

from mpitrain.executors.engine import fast_path
from mpitrain.executors.engine.control import stable_hash
from mpitrain.executors.engine.lane import Operation, Work
from mpitrain.executors.runners.prepared import BRIEFLY


class Call:
    """What one verb does to spans of one length and dtype."""

    __slots__ = (
        "again",
        "aware",
        "digest",
        "kept",
        "library",
        "mapped",
        "parts",
        "plan",
        "prepared",
        "what",
    )

    def __init__(
        self,
        what: str,
        plan: Any = None,
        library: Any = None,
        parts: Any = None,
        aware: Any = None,
        mapped: Any = None,
    ) -> None:
        self.what = what  # "all_reduce sum float32 x 1000"
        self.plan = plan
        self.library = library  # (mpi communicator, span) -> library.Call
        self.parts = parts  # on a device: (staging.Segment, its Call in host memory), ...
        self.aware = aware  # on a device: the Plan that MPI follows there
        self.mapped = mapped  # on a device: (staging.Segment, its Plan between windows), ...
        self.digest = stable_hash(what)
        self.prepared: Any = None  # what does `plan` sooner: see `Engine.prepare`
        self.again: Any = None  # what does it where nothing else is under way: `alone.again`
        self.kept: list[Operation] = []  # an Operation that has ended, for the next blocking call

    def prepare(self, engine: Any, lane: Any) -> None:
        """Let it be done sooner in `lane`, the only one in which it is done, if it can be."""
        self.prepared = engine.prepare(lane, self.plan)
        if self.prepared is not None:
            self.again = fast_path.again(
                engine,
                lane,
                Operation(Work(engine, lane, self.what), self.plan, prepared=self.prepared),
                self.digest,
            )

    def operation(self, work: Any, span: Any, keep: Any) -> Operation:
        """Return the Operation that does it on `span`, in host memory."""
        if self.library is None:
            return Operation(work, self.plan, span.address, None, keep, self.prepared)
        return Operation(work, None, span.address, lambda: self.library(work.lane.comm, span), keep)

    def begin(self, lane: Any, address: int, owner: Any, work: Work) -> Work:
        """Submit the plan for memory that begins at `address`, as `work`; return that."""
        lane.books.compare(self.digest)
        return lane.engine.submit(
            lane, Operation(work, self.plan, address, None, owner, self.prepared)
        )

    def do(self, lane: Any, address: int, owner: Any) -> None:
        """Do the plan to memory that begins at `address`. Raises what a Work's wait does."""
        if self.again is not None and self.again.do(address, owner):
            return
        try:
            operation = self.kept.pop()
            operation.address, operation.keep = address, owner
        except IndexError:  # the first call, or another thread has it
            work = Work(lane.engine, lane, self.what)
            operation = Operation(work, self.plan, address, None, owner, self.prepared)
        lane.books.compare(self.digest)
        work = lane.engine.submit(lane, operation, BRIEFLY)
        if not work.ended:
            lane.engine.wait(work)
        if work.error is not None:
            raise work.error
        if operation.local or operation.single:
            operation.keep = None
            self.kept.append(operation)
