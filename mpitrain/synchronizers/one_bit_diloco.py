"""DiLoCo with short rounds, one bit per weight, and the momentum moved to the outer optimizer."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar

from mpitrain.compressors import Int1
from mpitrain.config import check_choice
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.cocod import OverlapUpdate
from mpitrain.synchronizers.diloco import DiLoCo, OuterSGD
from mpitrain.synchronizers.inner.inner_settings import (
    OUTER_MOMENTUM,
    InnerSettings,
    check_known,
    convert,
)
from mpitrain.synchronizers.local_steps.averaging import Averaging, Period
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.local_steps.replica import Flats, Replica
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools
from mpitrain.transports.compressed import CompressedTransport

OUTER = DiLoCo(lr=1, momentum=OUTER_MOMENTUM)
RESIDUAL_DECAY = 0.85  # per round; an outlier in a block would otherwise arrive many rounds late


@dataclass(frozen=True)
class OneBitDiLoCo:
    """Send under 1 % of the bytes, with the optimizer settings that you tuned for dense training.

    Prefer `LeanDiLoCo`, which continues its checkpoints.

    It is `DiLoCo(every, lr=1, momentum=0.75)` with the compressor `Int1`, unless you give another.
    Within each step it lowers the optimizer's momentum and converts its learning rate. A save or
    `synchronize()` within a round takes the exact mean of the replicas, as `averaged_model()` does.
    A single replica trains as without it. Memory: three copies of the parameters, which the
    ranks of a node divide with `between="nodes"`.

    It differs from `LeanDiLoCo` as follows:

    - It does not measure the noise s, but takes the root of the number of replicas, for up to 8 of
      them. It multiplies the learning rate by s / 4. With large batches that is too much, and a
      rate that suits dense training can diverge.
    - The first beta is at most 0.1. The outer step is Nesterov's. Residuals decay by 0.85 a round.
    - Each rank is a replica by default. Adam's second moments are not shared.
    - Its state has 32 bits. Evaluations and saves take exact means.
    - 16-bit weights get the same lower rate as others, so a fine-tuning run can learn less than
      one rank alone.

    Args:
        every: Steps per round. It sends 3.4 % / `every` of the bytes; longer rounds learn less.
        overlap: Send one of `every` fragments during each step, and apply it a step late. Use it
            if a third of the time is spent waiting. It needs a fourth copy.
        between: "nodes" averages gradients within each node in every step; see `LocalSGD`.
        adjust_optimizer: False leaves the optimizer's settings to you, as is needed for others
            than torch's SGD, Adam, AdamW and Muon.

    Raises:
        UsageError: If an option is invalid. For an unknown optimizer, it says what to set.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer="one_bit_diloco")`
    """

    every: int = 4
    overlap: bool = False
    between: str = "ranks"
    adjust_optimizer: bool = True
    default_compressor: ClassVar[Int1] = Int1()
    state_kinds: ClassVar[tuple[str, ...]] = OUTER.state_kinds

    def __post_init__(self) -> None:
        checks.steps(self, every=1)
        check_choice("between", self.between, ("ranks", "nodes"))
        for name in "overlap", "adjust_optimizer":
            if not isinstance(getattr(self, name), bool):
                raise checks.option_error(self, name, "give True or False")

    @property
    def fragments(self) -> int:
        return self.every if self.overlap else 1

    @property
    def delay(self) -> int:
        return int(self.overlap)

    @property
    def background_exchange(self) -> bool:
        return self.overlap

    def check_optimizer(self, optimizer: Any) -> None:
        if self.adjust_optimizer:
            check_known(optimizer)

    def rounds(self, tools: Tools) -> Rounds:
        comm = tools.comm
        if checks.single_replica(self, comm):
            return EveryStep()
        outer = OneBitUpdate(tools, self.overlap)
        method = Averaging(tools, Period(self.every), outer, self.fragments, self.delay)
        rounds = LocalRounds(tools, method)
        if self.adjust_optimizer:
            replicas = comm.node_count if self.between == "nodes" else comm.size
            conversion = partial(convert, replicas=replicas)
            rounds.settings = InnerSettings(tools.optimizer, conversion)
        return rounds


class OneBitUpdate(OuterSGD):
    """DiLoCo's outer step. With `overlap`, each rank keeps the step that it made meanwhile."""

    outer = OUTER
    finishes_with_mean = True
    repartitions = True  # the result of `Int1` depends on which rank owns a chunk

    def __init__(self, tools: Tools, overlap: bool) -> None:
        super().__init__(self.outer, tools, tools.divide_state())
        self.synchronizes, self.needs_own_delta = not overlap, overlap

    def prepare(self, orders: Sequence[Sequence[int]]) -> None:
        super().prepare(orders)
        for order in orders:  # or a save within the first round would seem to have lost them
            self._velocity.create(order)

    def launch(self, replica: Replica, transport: CompressedTransport) -> None:
        transport.residuals.multiply(RESIDUAL_DECAY)
        super().launch(replica, transport)

    def apply(self, replica: Replica, own_delta: Flats) -> None:
        if self.synchronizes:
            super().apply(replica, own_delta)
        else:
            replica.compute_steps(self._compute_step(replica))
            OverlapUpdate().apply(replica, own_delta)
