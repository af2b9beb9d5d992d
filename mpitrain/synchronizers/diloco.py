"""DiLoCo: local steps, then an outer optimizer step on the mean parameter delta."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import SupportsFloat

import torch

from mpitrain.comm.metered import metered
from mpitrain.gradients.arena import flat_view
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.divided.division import NodeDivision
from mpitrain.synchronizers.divided.state import DividedMomentum
from mpitrain.synchronizers.local_steps.averaging import Averaging, OuterUpdate, Period
from mpitrain.synchronizers.local_steps.kernels import OuterStep
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.local_steps.outer_momentum import KIND, OuterMomentum, Pieces
from mpitrain.synchronizers.local_steps.replica import Flats, Replica
from mpitrain.synchronizers.local_steps.shards import Shards
from mpitrain.synchronizers.rounds import JobGroup, Rounds, Tools
from mpitrain.transports.compressed import CompressedTransport
from mpitrain.utils.optimizer_list import state_holders


@dataclass(frozen=True)
class DiLoCo:
    """Take many local steps, then an outer SGD step along the mean parameter delta.

    The defaults suit runs of many rounds: they lengthen a steady delta up to 7 times, and lose to
    plain averaging in a few rounds. For short runs, use `lr=1, momentum=0.3`, or `LocalSGD`.

    `lr=1, momentum=0` is LocalSGD. `lr=1, nesterov=False` is SlowMo with `momentum=0.5`, and BMUF
    with `momentum=1 - 1/ranks`. A single rank also takes the outer step. Memory: a copy of the
    parameters, another with `delay`, and the outer momentum. Sources: Douillard et al., DiLoCo
    (arXiv 2311.08105); Streaming DiLoCo (2501.18512).

    With `delay=1`, a thread runs the exchange, which needs MPI's thread level "serialized" or
    higher. With `between="nodes"`, the outer momentum is not divided if there is no error feedback
    and you pass `shard_state=True` or use SGD without momentum.

    Args:
        every: Steps per round. Lower it if the losses of the ranks diverge.
        lr: Outer learning rate. Lower it if the loss jumps after a round.
        momentum: Outer momentum.
        nesterov: False for plain momentum.
        start: Initial steps that average gradients.
        fragments: Send the parameters in this many parts, spread over the round, to lower the peak
            bandwidth (Streaming DiLoCo). It must divide `every`.
        delay: Steps that training continues while a fragment is in flight.
        mixing: With `delay`, the fraction of its own parameters that each rank keeps.
        between: "nodes" or a `SharedRun`; see `LocalSGD`.
        shard_state: Each rank holds only 1/ranks of the outer momentum, also in its `state_dict()`,
            until `synchronize()` or a save gathers it. It has no effect with a compressor or
            `delay`, because its all-gather can be neither compressed nor overlapped.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.DiLoCo(every=100))`
    """

    every: int = 100
    lr: float = 0.7
    momentum: float = 0.9
    nesterov: bool = True
    start: int = 0
    fragments: int = 1
    delay: int = 0
    mixing: float = 0.0
    between: str | JobGroup = "ranks"
    shard_state: bool = False

    def __post_init__(self) -> None:
        checks.steps(self, every=1, start=0, fragments=1, delay=0)
        checks.between_nodes(self)
        checks.in_range(self, lr=(0, inf), momentum=(0, 1), mixing=(0, 1))
        if not isinstance(self.shard_state, bool):
            raise checks.option_error(self, "shard_state", "give True or False")
        interval, rest = divmod(self.every, self.fragments)
        if rest:
            example = (interval + 1) * self.fragments
            advice = f"give a multiple of fragments={self.fragments}, such as {example}"
            raise checks.option_error(self, "every", advice)
        if self.delay > (longest := min(interval, self.every - 1)):
            advice = f"give at most {longest}, so that a fragment arrives before the next is sent"
            raise checks.option_error(self, "delay", advice)
        if self.mixing and not self.delay:
            advice = "it applies to the steps made during the delay; give delay, too, such as 1"
            raise checks.option_error(self, "mixing", advice)

    @property
    def state_kinds(self) -> tuple[str, ...]:
        return ("moves", KIND) if self.momentum else ("moves",)

    @property
    def background_exchange(self) -> bool:
        return self.delay == 1

    def rounds(self, tools: Tools) -> Rounds:
        outer = OuterSGD(self, tools, tools.divide_state() if self._may_divide(tools) else None)
        method = Averaging(tools, Period(self.every), outer, self.fragments, self.delay)
        return LocalRounds(tools, method, self.start)

    def _may_divide(self, tools: Tools) -> bool:
        """If the outer momentum is all state there is, any rank's `state_dict()` must hold it."""
        if not self.momentum or any(codec.feedback for codec in tools.codecs.values()):
            return True
        return not (_shards_momentum(self, tools) or _is_stateless(tools.optimizer))


def _is_stateless(optimizer: torch.optim.Optimizer) -> bool:
    return all(
        type(each) is torch.optim.SGD and not any(x["momentum"] for x in each.param_groups)
        for each in state_holders(optimizer)
    )


def _shards_momentum(options: DiLoCo, tools: Tools) -> bool:
    """The all-gather of a sharded step could be neither compressed nor hidden by the delay."""
    is_possible = tools.comm.size > 1 and not tools.codecs and not options.delay
    return options.shard_state and options.momentum > 0 and is_possible


class OuterSGD(OuterUpdate):
    """For the mean delta d: v = momentum * v + d, and the step is lr * (d + momentum * v)."""

    narrow_momentum = False  # v is stored in 8 bits

    def __init__(self, options: DiLoCo, tools: Tools, division: NodeDivision | None = None) -> None:
        super().__init__(division)
        self._options = options
        self.amplifies = options.lr != 1 or options.momentum > 0
        self._shards = Shards(tools) if _shards_momentum(options, tools) else None
        comm, narrow = metered(tools.comm, tools.meter), self.narrow_momentum
        self._velocity: OuterMomentum | DividedMomentum = (
            DividedMomentum(division, narrow)
            if division
            else OuterMomentum(tools.params, comm, self._shards, narrow)
        )
        if options.momentum:
            tools.register_state(KIND, self._velocity)

    @property
    def leaves_deltas(self) -> bool:
        return super().leaves_deltas or self._options.mixing > 0

    def prepare(self, orders: Sequence[Sequence[int]]) -> None:
        if isinstance(self._velocity, OuterMomentum):  # a division moves its own
            self._velocity.split(orders)

    def before_exchange(self, regroups: bool) -> None:
        if isinstance(self._velocity, DividedMomentum):
            return
        if regroups:  # the bounds of the shards move
            self._velocity.merge()
        else:
            self._velocity.complete()

    def launch(self, replica: Replica, transport: CompressedTransport) -> None:
        if self._shards is None:
            super().launch(replica, transport)
        else:
            self._shards.reduce_scatter(replica.flats)

    def wait(self, replica: Replica) -> SupportsFloat:
        return super().wait(replica) if self._shards is None else self._shards.norm(replica.flats)

    def apply(self, replica: Replica, own_delta: Flats) -> None:
        replica.apply_delta(self._options.mixing, self._compute_step(replica))

    def finish(self, replica: Replica) -> None:
        replica.apply_delta(steps=self._compute_step(replica))

    def gather_state(self, replicas: Sequence[Replica]) -> None:
        if isinstance(self._velocity, OuterMomentum):
            self._velocity.gather(replicas)

    def outer_steps(self, indices: Sequence[int]) -> list[OuterStep]:
        """Return the settings of this round's step for each of these parameters."""
        options = self._options
        return [OuterStep(options.lr, options.momentum, options.nesterov)] * len(indices)

    def steady_gains(self, indices: Sequence[int]) -> list[float]:
        return [step.steady_gain or 1.0 for step in self.outer_steps(indices)]

    def _compute_step(self, replica: Replica) -> list[OuterStep]:
        """Return each parameter's step, which the replica takes as it writes the weights back.

        A resting parameter takes the mean delta as it is. Its momentum waits, as in torch.
        """
        indices = replica.indices
        steps = dict(zip(indices, self.outer_steps(indices), strict=True))
        steps = {index: step for index, step in steps.items() if index not in replica.resting}
        if self._options.momentum:
            pieces = dict(zip(indices, self._velocity.pieces(indices), strict=True))
            if self._shards is None:
                steps = {i: step._replace(velocity=pieces[i][0][1]) for i, step in steps.items()}
            else:
                self._step_own_pieces(replica, steps, pieces)
                self._shards.all_gather(replica.flats, "outer step")
                steps = {}
        return [steps.get(index, OuterStep()) for index in indices]

    @staticmethod
    def _step_own_pieces(
        replica: Replica, steps: Mapping[int, OuterStep], pieces: Mapping[int, Pieces]
    ) -> None:
        for slot in (slot for slot in replica.arena.slots if slot.index in steps):
            for where, velocity in pieces[slot.index]:
                steps[slot.index]._replace(velocity=velocity).compute(flat_view(slot.view)[where])
