"""SparseLoCo: local steps, then sparse low-bit parameter deltas with decaying error feedback."""

from dataclasses import dataclass
from math import inf

from mpitrain.compressors.fast_sgd import FastSGD, check_options
from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.diloco import DiLoCo, OuterSGD
from mpitrain.synchronizers.local_steps.averaging import Averaging, Period
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.local_steps.replica import Replica
from mpitrain.synchronizers.protocol import CompressorOption
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools
from mpitrain.transports.compressed import CompressedTransport


@dataclass(frozen=True)
class SparseLoCo:
    """Take local steps, then average only the largest parameter deltas, in few bits.

    In each round a rank computes `residual = decay * residual + delta`, sends the residual through
    `FastSGD` and keeps the rest. All ranks move by `lr` times the mean of what was sent. The
    residual takes the place of DiLoCo's outer momentum. A `compressor` given to the optimizer
    replaces `FastSGD`. Memory: three copies of the parameters.

    Each sender sends to all others, so p senders need about p/228 of the bytes of `LocalSGD`. With
    another compressor, `decay` needs one that has error feedback.

    The defaults suit short runs of small models; the authors use `every=30, share=1/64,
    decay=0.95`. With three times the learning rate and Adam's usual momentum, it matches `LocalSGD`
    in `mpitrain compare --tune --seeds 5 --methods local_sgd,sparse_loco`. It falls behind in a
    shorter run with less momentum.

    Source: SparseLoCo (arXiv 2508.15706). Its authors' code selects within blocks of 64 x 64, has
    evenly spaced intervals, and clips long updates. This selects within shorter blocks of
    consecutive elements, does not clip, and sends small tensors dense.

    Args:
        every: Steps per round.
        share: Fraction of each tensor to send in a round.
        bits: Bits per value, from 1 to 8.
        decay: Factor of the residual in each round; 1 is plain error feedback. The authors use
            0.95, which gives a higher loss in short runs.
        lr: Outer learning rate. Unless it is 1, a single rank also takes the outer step.
        per_block: Elements selected from each block of `per_block / share`; see `FastSGD`.
        between: "nodes" averages gradients within each node in every step; see `LocalSGD`.

    Raises:
        UsageError: If an option is invalid, or an option of `FastSGD` is set beside a `compressor`.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.SparseLoCo(every=16))`
    """

    every: int = 8
    share: float = 1 / 32
    bits: int = 2
    decay: float = 0.8
    lr: float = 1.0
    per_block: int | None = 2
    between: str = "ranks"

    def __post_init__(self) -> None:
        checks.steps(self, every=1)
        check_options(self, self.share, self.bits, self.per_block)
        checks.in_range(self, lr=(0, inf))
        decay = self.decay
        if isinstance(decay, bool) or not (isinstance(decay, (int, float)) and 0 <= decay <= 1):
            raise checks.option_error(self, "decay", "give a number from 0 to 1, such as 0.8")
        check_choice("between", self.between, ("ranks", "nodes"))

    @property
    def default_compressor(self) -> FastSGD:
        return FastSGD(self.share, self.bits, self.per_block)

    def check(self, size: int, compressor: CompressorOption) -> None:
        if compressor is not None and self.default_compressor != SparseLoCo().default_compressor:
            raise UsageError(
                f"synchronizer={self!r} with compressor={compressor!r}: the compressor replaces "
                "the one that share, bits and per_block describe; leave out these, or compressor"
            )

    def rounds(self, tools: Tools) -> Rounds:
        if self.lr == 1 and checks.single_replica(self, tools.comm):
            return EveryStep()
        outer = ResidualDecay(self, tools)
        return LocalRounds(tools, Averaging(tools, Period(self.every), outer))


class ResidualDecay(OuterSGD):
    """The outer step without momentum, with the residual decayed before each exchange."""

    def __init__(self, options: SparseLoCo, tools: Tools) -> None:
        super().__init__(DiLoCo(lr=options.lr, momentum=0), tools, tools.divide_state())
        self._decay = options.decay

    def launch(self, replica: Replica, transport: CompressedTransport) -> None:
        transport.residuals.multiply(self._decay)
        super().launch(replica, transport)
