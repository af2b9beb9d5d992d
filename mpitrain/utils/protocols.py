"""The interfaces that the Communicator and its stand-ins (threaded ranks, one process) share."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol, TypeVar

T = TypeVar("T")
Bounds = Sequence[int] | None  # where each rank's chunk of a flat tensor starts; None: even chunks


class Work(Protocol):
    """A collective in flight."""

    def done(self) -> bool: ...
    def wait(self, timeout: float | None = None, block: bool = False) -> Any: ...


def wait_for_transfer(work: Work, timeout: float | None = None, block: bool = False) -> None:
    """Wait for `work`, and block the host too if it is the host that moves a device's data.

    That bounds how far the host runs ahead of such transfers. With NCCL it need not wait.
    """
    transfer = getattr(work, "crossing", None)
    work.wait(timeout, block=block or transfer is None or transfer.host_driven)


class Channel(Protocol):
    """An ordered queue of in-place collectives on flat tensors. `what` labels them in errors."""

    lane: Any  # the engine's queue, by which the control all-reduce knows the channel

    def all_reduce(
        self, flat: Any, op: str = "mean", algorithm: str = "auto", what: str | None = None
    ) -> Work: ...
    def reduce_scatter(
        self, flat: Any, op: str = ..., algorithm: str = ..., what: Any = ..., bounds: Bounds = ...
    ) -> Work: ...
    def all_gather(
        self, flat: Any, algorithm: str = "auto", what: str | None = None, bounds: Bounds = None
    ) -> Work: ...
    def broadcast(
        self, flat: Any, root: int = 0, algorithm: str = "auto", what: str | None = None
    ) -> Work: ...
    def all_to_all(self, flat: Any, what: str | None = None) -> Work: ...
    def all_to_all_v(
        self, flat: Any, sent: Any, received: Any, what: str | None = None
    ) -> Work: ...
    def swap(
        self, flat: Any, to: int, source: int | None = None, what: str | None = None
    ) -> Work: ...


class NcclChannel(Protocol):
    """What a `Channel` can also do if NCCL carries its GPU tensors."""

    direct: Channel  # of the same ranks, for use inside `enqueue`; only the stream waits for it

    def enqueue(self, function: Callable[[], None], tensors: Sequence[Any], what: str) -> Work:
        """Run the kernels and collectives of `function` on a side stream, as one collective.

        They follow the work on the current stream, which has allocated `tensors`.
        """


class Group(Protocol):
    """What samplers and checkpoints need. `comm.alone.Alone`, without MPI, has only this."""

    rank: int
    size: int
    node: int
    node_count: int
    local_rank: int
    local_size: int

    @property
    def nodes(self) -> Sequence[int]: ...  # by rank
    @property
    def timeout(self) -> float: ...
    @property
    def thread_safe(self) -> bool: ...  # whether another thread may use channels of its own
    def all_gather_object(self, o: T) -> list[T]: ...
    def broadcast_object(self, o: T, root: int = 0) -> T: ...
    def all_reduce(self, x: Any, op: str = "sum", *args: Any, **kwargs: Any) -> Any: ...
    def barrier(self) -> None: ...
    def announce(self, what: str) -> Any: ...  # a context that extends the timeout
    def note_step(self, step: int, saved: bool = False) -> None: ...


class Comm(Group, Protocol):
    """A group of ranks with all collectives; see `Communicator`."""

    control: Any  # the per-step control all-reduce, `executors.engine.control.Control`
    single_queue: bool  # whether all channels share one order, and make progress only in waits
    can_split: bool

    @property
    def reproducible(self) -> bool: ...  # whether sums must not depend on buckets or nodes
    @property
    def job_ranks(self) -> Sequence[int]: ...  # by rank: its rank before any `split`
    @property
    def device_backend(self) -> str: ...  # what carries GPU tensors, such as "mpi" or "nccl"
    def uses_nccl(self, devices: Iterable[Any]) -> bool:
        """Return whether NCCL carries all ranks' tensors on these devices. Collective."""

    def chosen(self, collective: str, nbytes: int) -> str: ...  # the algorithm behind "auto"
    def all_gather(self, x: Any, *args: Any, **kwargs: Any) -> Any: ...
    def broadcast(self, x: Any, root: int = 0, *args: Any, **kwargs: Any) -> Any: ...
    def split(self, color: int | None, key: int = 0) -> Any: ...  # a Comm, or None without color
    def lane(self, name: str, bulk: bool = False) -> Channel: ...
    def retire(self, lane: Channel, finish: Any) -> None: ...
