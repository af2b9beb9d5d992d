"""Describes a collective once for operands of one length and dtype, and submits it many times."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from mpitrain.collectives import swap
from mpitrain.errors import UsageError
from mpitrain.executors.devices.launch_order import NcclCall
from mpitrain.executors.devices.staging import Segment, segments
from mpitrain.executors.engine import fast_path
from mpitrain.executors.engine.control import stable_hash
from mpitrain.executors.engine.lane import Lane, Operation, Work
from mpitrain.executors.runners.plan import Plan, make_plan
from mpitrain.executors.runners.prepared import BRIEFLY, Prepared
from mpitrain.executors.runners.spans import Span

if TYPE_CHECKING:
    from mpitrain.executors.engine.caller import Caller
    from mpitrain.executors.engine.engine import Engine


@dataclass(slots=True, eq=False)
class Call:
    """How a collective is executed: by `plan`, by `library`, or in one of four ways on devices."""

    what: str  # "all_reduce sum float32 x 1000"
    plan: Any = None  # a Plan, a Staged or an Exchange
    library: Callable[..., object] | None = None  # (MPI communicator, span) -> library.Call
    parts: list[tuple[Segment, Call]] | None = None  # staged through host memory
    aware: Plan | None = None  # CUDA-aware MPI
    mapped: list[tuple[Segment, Plan]] | None = None  # between mapped device windows
    nccl: NcclCall | None = None
    staged: Callable[[], Call] | None = None  # returns the host staging that may replace those
    out_of_place: Call | None = None  # the same Exchange on a table of blocks, once it is used
    prepared: Prepared | None = None
    again: Any = None  # see `fast_path.make_shortcut`
    digest: int = field(init=False)
    _spare: list[Operation] = field(default_factory=list)  # for the next blocking call to reuse

    def __post_init__(self) -> None:
        self.digest = stable_hash(self.what)

    def prepare(self, engine: Engine, lane: Lane) -> None:
        """Speed up later calls, if possible. They must all be made on `lane`."""
        self.prepared = engine.prepare(lane, self.plan)
        if self.prepared is not None:
            operation = Operation(Work(engine, lane, self.what), self.plan, prepared=self.prepared)
            self.again = fast_path.make_shortcut(engine, lane, operation, self.digest)

    def operation(self, work: Work, span: Span, keep: object) -> Operation:
        """Return the operation on `span`, which is in host memory."""
        if (library := self.library) is None:
            return Operation(work, self.plan, span.address, None, keep, self.prepared)
        return Operation(work, None, span.address, lambda: library(work.lane.comm, span), keep)

    def start(self, lane: Lane, address: int, owner: object, work: Work) -> Work:
        """Submit the plan for the buffer at `address`, and return `work`."""
        lane.books.compare(self.digest)
        operation = Operation(work, self.plan, address, None, owner, self.prepared)
        return lane.engine.submit(lane, operation)

    def run(self, lane: Lane, address: int, owner: object) -> None:
        """Run the plan on the buffer at `address` and wait. Raises what `Work.wait` raises."""
        if self.again is not None and self.again.do(address, owner):
            return
        try:
            operation = self._spare.pop()
            operation.address, operation.keep = address, owner
        except IndexError:  # this is the first call, or another thread uses the spare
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
            self._spare.append(operation)


def start_swap(
    caller: Caller, lane: Lane, span: Span, to: int, source: int, value: object, what: str
) -> Work:
    """Send the first half of `span` to rank `to`, and receive the second from rank `source`."""
    size, rank, dtype = caller.size, caller.rank, span.dtype
    if not (0 <= to < size and 0 <= source < size):
        raise UsageError(f"swap(to={to!r}, source={source!r}): ranks must be in 0..{size - 1}")
    if span.count % 2:
        raise UsageError(f"swap needs two halves, to send and to receive: {span.count} is odd")

    def plan(count: int) -> Plan:
        algorithm = swap.algorithm(to, source)
        return make_plan(algorithm, rank, size, count, dtype, piece=caller.engine.piece)

    name = f"swap {dtype.name} x {span.count}" + " on a device" * bool(span.device)
    count = span.count

    def staged() -> Call:
        """Copy the first half to the host and the second back, as in a 2-rank all-gather."""
        parts = segments("all_gather", count, dtype.itemsize, 0, 2)
        return Call(name, parts=[(part, Call(name, plan(part.count))) for part in parts])

    call = Call(name, staged=staged)
    if caller.engine.nccl and caller.suits_nccl(lane, span):
        call.nccl = caller.engine.nccl.call("swap", to=to, source=source)
    elif span.device is None or to == source == rank:
        call.plan = plan(span.count)
    elif caller.aware:
        call.aware = plan(span.count)
    else:
        call = staged()
    return caller.launch(lane, call, span, value, what)
