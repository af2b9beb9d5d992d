"""1-bit Adam: after a dense warm-up the variance is frozen, and the momentum is sent in one bit.

Unlike the paper, we compress the momentum divided by the frozen denominator: the update itself.
A sign gives all values of a block the same magnitude, which a tiny denominator would otherwise
turn into a huge step. The division is linear and equal on all ranks, so the mean is unchanged.

The optimizer's state stays valid for plain Adam: "step" is frozen together with the variance, and
with it both bias corrections. The corrected momentum goes on as a moving average of the gradients.
"""

from dataclasses import dataclass
from math import sqrt
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from mpitrain.compressors.sign_bits import ScaledSigns
from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.local_steps.replica import wide_dtype
from mpitrain.synchronizers.momentum_exchange import Group, MomentumExchange, check_no_compressor
from mpitrain.synchronizers.protocol import CompressorOption
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools

# The largest update, in learning rates: about Adam's for a sudden gradient, (1 - 0.9) / sqrt(1 -
# 0.999). A frozen variance sets no such bound, and is zero for an embedding row that it never saw.
MAX_UPDATE = 3.0


@dataclass(frozen=True)
class OneBitAdam:
    """Freeze Adam's variance after a warm-up, then average its momentum in one bit per value.

    It needs `torch.optim.Adam` or `AdamW`. The ranks' values and their mean each take 1.09 bits,
    with error feedback for both, and all ranks have the same model after each step. No value moves
    by more than 3 times the learning rate in a step, even if its variance is zero. Small tensors
    stay with dense Adam. Memory: about five more copies of the parameters.
    Source: Tang et al., 1-bit Adam (arXiv 2102.02888).

    After the warm-up, or from the first `join()` on, the exchange runs in `step()`. What
    `MajorityVote` says about overlap, clipping, step hooks and buffers then holds here too.

    Args:
        start: Steps of dense Adam. Let them outlast the warm-up of the learning rate. A parameter
            that is added or unfrozen later stays dense for as many steps of its own.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.OneBitAdam(start=2000))`
    """

    start: int = 1000
    codec: ClassVar[ScaledSigns] = ScaledSigns(MAX_UPDATE)
    replaces_step: ClassVar[bool] = True
    sends_gradients: ClassVar[bool] = True

    def __post_init__(self) -> None:
        checks.steps(self, start=1)

    def check(self, size: int, compressor: CompressorOption) -> None:
        check_no_compressor(self, compressor)

    def check_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        if type(optimizer) not in (torch.optim.Adam, torch.optim.AdamW):
            raise UsageError(
                f"synchronizer={self!r} continues the update of torch's Adam, not that of "
                f"{type(optimizer).__name__}: wrap torch.optim.Adam or torch.optim.AdamW, or "
                "choose compressor='one_bit'"
            )

    def rounds(self, tools: Tools) -> Rounds:
        if tools.comm.size == 1:
            return EveryStep()
        return WarmUpRounds(tools, FrozenVariance(tools, self.codec, self.start), self.start)


class WarmUpRounds(LocalRounds):
    """Within `join`, backward cannot stop averaging, so the warm-up would never end there."""

    def before_join(self) -> None:
        if not self.local:  # `step()` continues the warm-up, as for a parameter that is added late
            self._set_local(True)


class Frozen(NamedTuple):
    """What follows from the frozen state of one parameter."""

    variance: Tensor  # the optimizer's own tensor, which a load replaces
    denominator: Tensor  # the root of the bias-corrected variance, plus eps
    steps: float


class FrozenVariance(MomentumExchange):
    """Averages the update that each rank's gradient would give with the frozen variance."""

    def __init__(self, tools: Tools, codec: ScaledSigns, start: int) -> None:
        super().__init__(tools, codec)
        self._start = start
        self._frozen: dict[Tensor, Frozen] = {}  # by parameter
        # One rank's gradient is up to sqrt(size) times as large as the mean that the variance saw.
        self._limit = codec.limit * sqrt(tools.comm.size)

    def snapshot(self) -> None:
        self._frozen.clear()  # a save averages the state in place, which may round it

    def _can_compress(self, param: Tensor) -> bool:
        state = self._tools.optimizer.state.get(param, {})
        if param in self._frozen and self._frozen[param].variance is not state.get("exp_avg_sq"):
            del self._frozen[param]
        return param in self._frozen or float(state.get("step", 0)) >= self._start

    def _write(self, param: Tensor, group: Group, grad: Tensor, out: Tensor, weight: float) -> None:
        denominator, beta, correction = self._factors(param, group)
        momentum = self._tools.optimizer.state[param]["exp_avg"].to(out.dtype)
        grad = grad.to(out.dtype)
        if group["maximize"]:
            grad = torch.neg(grad, out=out)
        if group["weight_decay"] and not group["decoupled_weight_decay"]:
            grad = torch.add(grad, param, alpha=group["weight_decay"], out=out)
        torch.add(grad, momentum, alpha=beta / correction / (1 - beta), out=out)
        torch.addcdiv(out.new_zeros(()), out, denominator, value=(1 - beta) * weight, out=out)
        out.clamp_(-self._limit * weight, self._limit * weight)

    def _update(self, param: Tensor, group: Group, result: Tensor) -> None:
        denominator, _, correction = self._factors(param, group)
        momentum, rate = self._tools.optimizer.state[param]["exp_avg"], float(group["lr"])
        torch.addcmul(result.new_zeros(()), result, denominator, value=correction, out=momentum)
        if group["weight_decay"] and group["decoupled_weight_decay"]:
            param.mul_(1 - rate * group["weight_decay"])
        param.add_(result, alpha=-rate)

    def _factors(self, param: Tensor, group: Group) -> tuple[Tensor, float, float]:
        """Return the denominator, the momentum's beta and its bias correction."""
        beta1, beta2 = map(float, group["betas"])
        if param not in self._frozen:
            state, dtype = self._tools.optimizer.state[param], wide_dtype(param)
            steps = float(state["step"])
            variance = state["max_exp_avg_sq" if group["amsgrad"] else "exp_avg_sq"].to(dtype)
            denominator = (variance / (1 - beta2**steps)).sqrt_().add_(group["eps"])
            self._frozen[param] = Frozen(state["exp_avg_sq"], denominator, steps)
        frozen = self._frozen[param]
        return frozen.denominator, beta1, 1 - beta1**frozen.steps
