"""One-bit DiLoCo for real jobs: many replicas, large vocabularies, little memory, cheap saves."""

from dataclasses import dataclass
from typing import Any, ClassVar

from mpitrain.comm.ranks import in_job
from mpitrain.compressors import Int1
from mpitrain.config import check_choice
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.inner.inner_settings import InnerSettings, check_known
from mpitrain.synchronizers.local_steps.averaging import Averaging, Period
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.one_bit_diloco import OUTER, OneBitUpdate
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools


@dataclass(frozen=True)
class LeanDiLoCo:
    """Send about 1 % of the bytes, with the optimizer settings that you tuned for dense training.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer="lean_diloco")`
    """

    every: int = 4
    overlap: bool = False
    between: str = "auto"
    adjust_optimizer: bool = True
    default_compressor: ClassVar[Int1] = Int1()
    state_kinds: ClassVar[tuple[str, ...]] = OUTER.state_kinds

    def __post_init__(self) -> None:
        checks.steps(self, every=1)
        check_choice("between", self.between, ("auto", "ranks", "nodes"))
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
            rounds.settings = InnerSettings(
                tools.optimizer, replicas, announces=in_job()[0] == comm.rank == 0
            )
        return rounds
