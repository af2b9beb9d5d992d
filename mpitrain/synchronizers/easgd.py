"""Elastic averaging SGD: replicas and a shared centre are pulled towards each other."""

from dataclasses import dataclass

from mpitrain.synchronizers import checks
from mpitrain.synchronizers.local_steps.averaging import Averaging, OuterUpdate, Period
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.local_steps.replica import Flats, Replica, multiply
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools


@dataclass(frozen=True)
class EASGD:
    """Pull each rank's parameters towards a shared centre, and the centre towards their mean.

    The replicas differ until `synchronize()`, which takes the mean of them and the centre. Every
    rank stores the centre, so there is no server. Memory: twice the parameters. Source: the
    synchronous form in Zhang et al., Deep learning with elastic averaging SGD (NeurIPS 2015).

    Args:
        every: Steps between two pulls.
        pull: The fraction of its distance to the mean that the centre moves; 0.9 in the paper. A
            rank moves `pull / ranks` of its distance to the centre.
        start: Initial steps that average gradients.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.EASGD(every=10))`
    """

    every: int = 10
    pull: float = 0.9
    start: int = 0

    def __post_init__(self) -> None:
        checks.steps(self, every=1, start=0)
        checks.in_range(self, pull=(0.001, 1.001))

    def rounds(self, tools: Tools) -> Rounds:
        if tools.comm.size == 1:
            return EveryStep()
        outer = ElasticUpdate(self.pull, tools.comm.size)
        return LocalRounds(tools, Averaging(tools, Period(self.every), outer), self.start)


class ElasticUpdate(OuterUpdate):
    """The anchors are the centre. The sum of the centre and all replicas is preserved."""

    synchronizes = False

    def __init__(self, pull: float, size: int) -> None:
        self._pull, self._size = pull, size

    def before_send(self, replica: Replica) -> None:
        replica.add_to_params(replica.flats, -self._pull / self._size)

    def apply(self, replica: Replica, own_delta: Flats) -> None:
        multiply(replica.flats, self._pull)
        replica.advance_anchors()

    def finish(self, replica: Replica) -> None:
        multiply(replica.flats, self._size / (self._size + 1))
        replica.apply_delta()
