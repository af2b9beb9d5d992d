"""Counts what a method sends beside its rounds, as `Traffic.other`.

Code that saves, evaluates or broadcasts gets a `MeteredComm` in place of its `Comm`, and so needs
no counting of its own. Pickled objects are not counted: they hold only names and checksums.
"""

from typing import Any, Protocol, cast

from torch import Tensor

from mpitrain.utils.protocols import Channel, Comm, Work


class Counter(Protocol):
    def add_other(self, nbytes: float, off_node: float) -> None: ...


def metered(comm: Comm, meter: Counter) -> Comm:
    """Return `comm`, with its tensor collectives counted by `meter`."""
    return cast(Comm, MeteredComm(comm, meter))


def metered_channel(channel: Channel, comm: Comm, meter: Counter) -> Channel:
    """Return a channel of `comm`, with its all-reduces and broadcasts counted by `meter`."""
    return cast(Channel, MeteredChannel(channel, MeteredComm(comm, meter)))


def reduces_by_node(comm: Comm, nbytes: int, on_device: bool) -> bool:
    """Say whether an all-reduce runs within each node first, which a ring does not."""
    if on_device and comm.device_backend == "nccl":
        return False
    return 1 < comm.node_count < comm.size and comm.chosen("all_reduce", nbytes) == "hierarchical"


class MeteredComm:
    """A `Comm` that counts this rank's bytes, and the part of them that leaves its node."""

    def __init__(self, comm: Comm, meter: Counter) -> None:
        self._comm, self._meter = comm, meter

    def __getattr__(self, name: str) -> Any:
        return getattr(self._comm, name)

    def all_reduce(self, x: Tensor, op: str = "sum") -> Any:
        self.count_all_reduce(x)
        return self._comm.all_reduce(x, op)

    def broadcast(self, x: Tensor, root: int = 0) -> Any:
        self.count_broadcast(x, root)
        return self._comm.broadcast(x, root)

    def all_gather_v(self, x: Tensor) -> Any:
        joined = cast(Any, self._comm).all_gather_v(x)
        self.count_half(joined)
        return joined

    def count_all_reduce(self, x: Tensor) -> None:
        self._count_ring(2 * x.nbytes, reduces_by_node(self._comm, x.nbytes, not x.is_cpu))

    def count_half(self, x: Tensor) -> None:
        """Count a reduce-scatter or an all-gather, of which `x` holds all chunks."""
        self._count_ring(x.nbytes, by_node=False)

    def count_broadcast(self, x: Tensor, root: int) -> None:
        """Count a chain from `root`. Any tree has the same sum over all ranks."""
        comm = self._comm
        following = (comm.rank + 1) % comm.size
        if following != root:
            leaves_node = comm.nodes[following] != comm.nodes[comm.rank]
            self._meter.add_other(x.nbytes, x.nbytes if leaves_node else 0)

    def _count_ring(self, nbytes: int, by_node: bool) -> None:
        """Count a ring of all ranks, or else one within each node and one between the nodes."""
        comm = self._comm
        members = comm.node_count if by_node else comm.size
        from_node = nbytes * (members - 1) / members if comm.node_count > 1 else 0
        self._meter.add_other(nbytes * (comm.size - 1) / comm.size, from_node / comm.local_size)


class MeteredChannel:
    def __init__(self, channel: Channel, comm: MeteredComm) -> None:
        self._channel, self._comm = channel, comm

    def all_reduce(self, flat: Tensor, **options: Any) -> Work:
        self._comm.count_all_reduce(flat)
        return self._channel.all_reduce(flat, **options)

    def broadcast(self, flat: Tensor, root: int = 0, **options: Any) -> Work:
        self._comm.count_broadcast(flat, root)
        return self._channel.broadcast(flat, root=root, **options)
