"""Averages this rank's shards of a delta over the nodes, with the bits of an undivided exchange.

A compressed shard goes straight to the peers. A dense bucket is made whole for its all-reduce over
all ranks, whose order of summation would otherwise change.
"""

from collections.abc import Callable, Sequence

from torch import Tensor

from mpitrain.compressors import Compressor, ResidualBuffer
from mpitrain.compressors.fused import divide_
from mpitrain.gradients.arena import Part
from mpitrain.synchronizers.divided.division import NodeDivision
from mpitrain.synchronizers.divided.layout import ShardArena
from mpitrain.synchronizers.divided.state import DividedResiduals
from mpitrain.synchronizers.local_steps.replica import multiply
from mpitrain.synchronizers.rounds import NamedState
from mpitrain.transports.compressed import CompressedTransport, bucket_compressor
from mpitrain.utils.protocols import Comm, Work, wait_for_transfer


class WholeBucket:
    """The all-reduce of a dense bucket, whose memory it frees when it ends."""

    crossing = None

    def __init__(self, work: Work, mean: Tensor, shard: Tensor) -> None:
        self._in_flight: tuple[Work, Tensor, Tensor] | None = work, mean, shard

    def wait(self, timeout: float | None = None, block: bool = False) -> None:
        """Copy the `mean` of this rank's elements to its `shard`. The host need not wait."""
        if self._in_flight is not None:
            (work, mean, shard), self._in_flight = self._in_flight, None
            wait_for_transfer(work, timeout)
            shard.copy_(mean)


class DividedTransport:
    """Wraps a transport with a divided hierarchy. If `blocking`, one bucket at a time is whole."""

    def __init__(
        self,
        division: NodeDivision,
        transport: CompressedTransport,
        state: DividedResiduals,
        blocking: bool,
    ) -> None:
        self._division, self._transport, self._state = division, transport, state
        self._blocking = blocking
        self.residuals = transport.residuals
        self.next_phase = transport.next_phase
        self.continue_in_background = transport.continue_in_background

    def begin(self, arena: ShardArena, adds: bool) -> None:
        """Turn this rank's compressed shards in `arena` into its node's term of the mean."""
        comm = self._division.comm
        self._transport.begin(arena.layout.without_memory, adds)  # type: ignore[arg-type]
        used = [slot.index for slot in arena.slots if slot.used]
        residuals = self._state.pop_on_every_rank(used)
        for slot in (slot for slot in arena.slots if slot.bucket.kind[2] is not None):
            _average_within_node(slot.view, residuals.get(slot.index), comm)
        compressed = {kind: flat for kind, flat in arena.flats.items() if kind[2] is not None}
        multiply(compressed, comm.local_size * comm.node_count / comm.size)

    def start(self, part: Part) -> Work | WholeBucket:
        if bucket_compressor(part) is not None:
            return self._transport.start(part)
        whole, shard = self._division.gather_shards(part.span, part.bounds)
        work = WholeBucket(self._transport.start_on(part, whole), shard, part.span)
        if self._blocking:
            work.wait()
        return work

    def average_once(self, compressor: Compressor, pieces: Tensor) -> None:
        """See `CompressedTransport`. It is collective among the ranks that own these `pieces`."""
        comm = self._division.comm
        pieces.mul_(comm.local_size * comm.node_count / comm.size)  # larger nodes count more
        self._transport.average_once(compressor, pieces)


def new_transports(
    division: NodeDivision,
    buffers: Sequence[ResidualBuffer | None],
    blocking: bool,
    register_state: Callable[[str, NamedState], None],
) -> list[DividedTransport]:
    """Return a transport for each fragment's residuals in `buffers`, and register these."""
    transports = [division.new_transport(buffer) for buffer in buffers]
    for transport in transports:
        transport.residuals.in_place = True  # an exchange of deltas is never rolled back
    state = DividedResiduals(division, [transport.residuals for transport in transports])
    register_state("moves", state)
    return [DividedTransport(division, transport, state, blocking) for transport in transports]


def _average_within_node(delta: Tensor, residual: Tensor | None, comm: Comm) -> None:
    """Compute the mean of the node's equal deltas here, to which its other ranks add `residual`.

    The terms are added one by one, because a compressor amplifies any difference in rounding.
    """
    is_power_of_two = comm.local_size.bit_count() == 1
    if comm.local_size == 1 or residual is None and is_power_of_two:
        return
    other = delta if residual is None else delta + residual
    first, *rest = (delta if rank == comm.local_rank else other for rank in range(comm.local_size))
    total = first.clone()
    for term in rest:
        total += term
    delta.copy_(divide_(total, comm.local_size))
