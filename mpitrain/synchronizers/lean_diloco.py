"""One-bit DiLoCo for real jobs: many replicas, large vocabularies, little memory, cheap saves."""

from dataclasses import dataclass
from typing import Any, ClassVar

from mpitrain.compressors import Int1
from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.inner.inner_settings import InnerSettings, check_known, update_rule
from mpitrain.synchronizers.lean.averaging import LeanAveraging
from mpitrain.synchronizers.lean.noise import NoiseEstimate
from mpitrain.synchronizers.lean.saves import LeanSaves
from mpitrain.synchronizers.lean.settings import ADAMS, LeanSettings
from mpitrain.synchronizers.lean.update import LeanUpdate
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.one_bit_diloco import OUTER
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools
from mpitrain.utils.optimizer_list import check_not_zero, state_holders


@dataclass(frozen=True)
class LeanDiLoCo:
    """Send about 1 % of the bytes, with the optimizer settings that you tuned for dense training.

    Every few steps, the replicas average their parameter deltas with `Int1`, unless you give
    another compressor, and take an outer step with momentum. Within each step it converts the
    optimizer's settings, by the noise that it measures in the deltas. A save costs about 8 rounds,
    because it clears residuals and first moments. A single replica trains as without it.
    Memory: 1.5 copies of the parameters, which the ranks of a replica divide.

    **Conversion.** Adam and Muon divide by the size of one replica's gradient, which exceeds that
    of the mean gradient. Their steps must therefore grow by the noise s: the norm of a replica's
    delta over that of the mean delta. For n replicas, s is between 1 and the root of n. It is
    measured in each round, from a sketch of 1 kB. For SGD, s is 1.

    - SGD: the momentum is at most 0.1. The rate is multiplied by 0.2 (1 - new momentum) / (1 - your
      momentum).
    - Adam and AdamW: the first beta, which is their momentum, is at most 0.3. The rate is
      multiplied by 0.2 min(s, 2). A decoupled weight decay is divided by s.
    - Muon: the momentum is at most 0.85. The rate is multiplied by 1.5, and the weight decay is
      divided by s. It keeps most of its momentum, or it would orthogonalize mostly noise.
    - Above 4 replicas, the second beta of torch's Adam is raised to the power 4/n, with n at most
      32. Moments of 16 bits are too coarse for that, and keep your beta.
    - 16-bit weights would round the shorter steps away. A group that trains such weights takes
      steps at least as long as in dense training, and its mean delta is scaled down instead. At
      high rates that costs a little.

    Schedulers, logs and checkpoints see your settings. Step hooks may see the converted ones, and
    so does a closure that is passed by position under DDP or FSDP2.

    **Outer step.** The mean delta d is multiplied by the part of s that the rate has not taken.
    Then v = 0.8 v + d, and the weights move by 1.5 d + 0.7 v. Residuals decay by 0.9 per round.
    For Muon's parameters, d is multiplied by 0.4 s / 1.5, v = 0.6 v + d, and the weights move by
    1.5 d + 0.4 v.

    **Rare rows**, as in an embedding, have second moments near zero on most replicas. Every 16
    steps, the replicas therefore scale Adam's `exp_avg_sq` to their common means by row and by
    column. Quantized moments are left as they are.

    **Saves and evaluations.** Within a round, and always with `overlap`, an evaluation, a save and
    `synchronize()` take the weights from the round's start plus the one-bit mean of the deltas.
    These last steps get no outer momentum. A save and `close()` take each chunk of the second
    moments, or of SGD's or Muon's momentum, from one replica, in bfloat16. Other optimizer state is
    averaged uncompressed, and with `adjust_optimizer=False` all of it is.

    **State.** The residual and the outer momentum have 8 bits, except for float64 and complex
    parameters. Checkpoints hold that momentum in bfloat16. With another compressor that has error
    feedback, the buckets are exchanged one after another, so that only one has a float residual.

    **Speed.** For float32 and bfloat16 weights, a round runs as fused C or Triton kernels. They
    give the same bits as the torch code that serves all other cases. The C kernels use one thread,
    and the 8-bit state makes a round take more CPU time than one of `OneBitDiLoCo`. With `overlap`,
    a blocking collective after a step, such as the stop check, can queue behind a fragment.

    Args:
        every: Steps per round. It sends 3.4 % / `every` of the bytes; longer rounds learn less.
        overlap: Send one of `every` fragments during each step, and apply it a step late. Use it
            if a third of the time is spent waiting. It needs another copy.
        between: What a replica is. "auto" takes "nodes" if there are several, and else "ranks".
            A node's ranks average their gradients in every step. Under FSDP2 the mesh decides.
        adjust_optimizer: True converts torch's SGD, Adam, AdamW and Muon. "adamw" also takes any
            other optimizer for an AdamW, such as that of bitsandbytes; "adam" is for one that adds
            its weight decay to the gradient. False leaves the settings to you.

    Raises:
        UsageError: If an option is invalid. For an unknown optimizer, it says what to set.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer="lean_diloco")`
    """

    every: int = 4
    overlap: bool = False
    between: str = "auto"
    adjust_optimizer: bool | str = True
    default_compressor: ClassVar[Int1] = Int1()
    state_kinds: ClassVar[tuple[str, ...]] = OUTER.state_kinds
    lean_state: ClassVar[bool] = True

    def __post_init__(self) -> None:
        checks.steps(self, every=1)
        check_choice("between", self.between, ("auto", "ranks", "nodes"))
        if not isinstance(self.overlap, bool):
            raise checks.option_error(self, "overlap", "give True or False")
        if not (isinstance(self.adjust_optimizer, bool) or self.adjust_optimizer in ADAMS):
            advice = "give True, False, or for another package's optimizer 'adam' or 'adamw'"
            raise checks.option_error(self, "adjust_optimizer", advice)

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
        if self.adjust_optimizer is True:
            check_known(optimizer, "LeanDiLoCo")
        elif self.adjust_optimizer:
            self._check_has_betas(optimizer)

    def _check_has_betas(self, optimizer: Any) -> None:
        check_not_zero(optimizer)
        for member in (each for each in state_holders(optimizer) if update_rule(each) is None):
            if not all({"lr", "betas"} <= group.keys() for group in member.param_groups):
                raise UsageError(
                    f"LeanDiLoCo(adjust_optimizer={self.adjust_optimizer!r}) converts lr and "
                    f"betas, which the groups of {type(member).__name__} lack: pass "
                    "adjust_optimizer=False, and convert its settings yourself"
                )

    def rounds(self, tools: Tools) -> Rounds:
        comm = tools.comm
        if checks.single_replica(self, comm):
            return EveryStep()
        noise = NoiseEstimate(tools, comm.node_count if self.between == "nodes" else comm.size)
        settings = LeanSettings(tools, noise, self.adjust_optimizer)
        outer = LeanUpdate(tools, self.overlap, noise, settings)
        method = LeanAveraging(
            tools, self.every, outer, self.fragments, self.delay, noise, settings
        )
        rounds = LocalRounds(tools, method)
        rounds.cheap_saves = LeanSaves(tools, method, knows_optimizer=bool(self.adjust_optimizer))
        if self.adjust_optimizer:
            rounds.settings = InnerSettings(tools.optimizer, settings.convert)
        return rounds
