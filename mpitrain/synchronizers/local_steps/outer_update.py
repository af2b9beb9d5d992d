"""The part in which LocalSGD, the DiLoCos, CoCoD and EASGD differ: what the mean delta does."""

from collections.abc import Sequence
from typing import SupportsFloat

from mpitrain.compressors.error_feedback import ResidualBuffer
from mpitrain.synchronizers.divided.division import NodeDivision
from mpitrain.synchronizers.local_steps.drift import SampledNorm
from mpitrain.synchronizers.local_steps.replica import Flats, Replica, launch, wait
from mpitrain.transports.compressed import CompressedTransport


class OuterUpdate:
    """Averages the deltas of any fragment and applies the mean, which is in `replica.flats`.

    By default all ranks continue from the mean.
    """

    synchronizes = True  # all ranks have the same parameters after `apply`
    needs_own_delta = False  # otherwise `apply` gets an empty dict
    amplifies = False  # the weights move by more or less than the mean deltas
    finishes_with_mean = False  # a round that ends early takes `Tools.average_model`, not `finish`
    repartitions = False  # after each synchronization, as a resumed run does
    division: NodeDivision | None = None  # then a replica has only this rank's pieces

    def __init__(self, division: NodeDivision | None = None) -> None:
        self.division = division

    @property
    def leaves_deltas(self) -> bool:
        """Whether a parameter may differ from its anchor after `apply`."""
        return not self.synchronizes

    def new_residuals(self) -> ResidualBuffer | None:
        """Return the store for one fragment's residuals; None leaves it to the transport."""
        return None

    def prepare(self, orders: Sequence[Sequence[int]]) -> None:
        """Expect fragments with these parameter indices, which may have no memory yet. Local."""

    def steady_gains(self, indices: Sequence[int]) -> list[float]:
        """Return how many times each parameter's mean delta is applied, over all rounds."""
        return [1.0] * len(indices)

    def before_exchange(self, regroups: bool) -> None:
        """`regroups`: a fragment is about to get more parameters. Collective."""

    def before_send(self, replica: Replica) -> None:
        """Use this rank's delta, which is in `replica.flats`. It is not called in a `finish`."""

    def launch(self, replica: Replica, transport: CompressedTransport) -> None:
        launch(transport, replica.arena, replica.arena.parts)

    def wait(self, replica: Replica) -> SupportsFloat:
        """Wait for the mean, and return its norm. Over NCCL, only the stream waits."""
        wait(replica.arena.parts, block=False)
        return SampledNorm(replica.flats.values())

    def gather_state(self, replicas: Sequence[Replica]) -> None:
        """Make sharded state whole. It may release `replicas`, which are idle. Collective."""

    def apply(self, replica: Replica, own_delta: Flats) -> None:
        replica.apply_delta()

    def finish(self, replica: Replica) -> None:
        """Apply the mean so that all ranks have the same parameters."""
        replica.apply_delta()
