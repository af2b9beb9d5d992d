"""Majority vote on the signs of each rank's momentum: distributed Signum and Lion."""

from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor
from torch.optim import Optimizer

from mpitrain.compressors.sign_bits import Votes
from mpitrain.errors import UsageError
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.local_steps.rank_status import Summary
from mpitrain.synchronizers.momentum_exchange import Group, MomentumExchange, check_no_compressor
from mpitrain.synchronizers.protocol import CompressorOption
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools
from mpitrain.utils.gpu_streams import HostCopy


@dataclass(frozen=True)
class MajorityVote:
    """Step with the majority of the signs of the ranks' momenta. It needs `Lion` or `Signum`.

    Each rank keeps its own momentum, which a save averages. The signs and the result each take
    1.03 bits per value, and all ranks have the same model after each step. Small tensors average
    dense gradients instead. Memory: one more copy of the parameters.

    The exchange runs in `step()`, so nothing overlaps with backward. Clipping and overflows affect
    only a rank's own gradients. The wrapped optimizer and its step hooks see only the small
    tensors, after the large ones have been updated. Buffers and stop requests are synchronized
    every 16 steps.

    A zero votes at random, and a tie is decided at random; the following step takes the opposite
    sign, so that neither moves a parameter over time. An aligned group of 32 zeros abstains, and
    one of 32 ties leaves its parameters in place.

    Sources: Bernstein et al., signSGD with majority vote (ICLR 2019); for the exchange without a
    server, Lion Cub (arXiv 2411.16462).

    Example:
        `mt.DistributedOptimizer(mt.Lion(model.parameters()), model, synchronizer="majority_vote")`
    """

    codec: ClassVar[Votes] = Votes()
    replaces_step: ClassVar[bool] = True
    sends_gradients: ClassVar[bool] = True

    def check(self, size: int, compressor: CompressorOption) -> None:
        check_no_compressor(self, compressor)

    def check_optimizer(self, optimizer: Optimizer) -> None:
        if not hasattr(optimizer, "apply_signs"):
            raise UsageError(
                f"synchronizer={self!r} votes on the signs of a momentum, which "
                f"{type(optimizer).__name__} does not provide: wrap mt.Lion or mt.Signum, or "
                "with Adam choose synchronizer='one_bit_adam'"
            )

    def rounds(self, tools: Tools) -> Rounds:
        if tools.comm.size == 1:
            return EveryStep()
        return LocalRounds(tools, MomentumVote(tools, self.codec))


class MomentumVote(MomentumExchange):
    """Holds the vote between the two halves of a `SignOptimizer`'s update."""

    def __init__(self, tools: Tools, codec: Votes) -> None:
        super().__init__(tools, codec)
        self._optimizer: Any = tools.optimizer
        self._unread: list[tuple[list[int], HostCopy]] = []  # indices, and if their sums are finite

    def _find_diverged(self) -> list[int]:
        """A NaN would vote at random. A GPU's is read a step later, to spare the host a wait."""
        params = self._tools.params
        by_device: dict[torch.device, dict[int, Tensor]] = {}
        for index in self._large:
            if (grad := params[index].grad) is not None:
                wide = torch.float32 if grad.dtype == torch.float16 else grad.dtype
                by_device.setdefault(grad.device, {})[index] = grad.sum(dtype=wide)
        due = self._unread
        self._unread = []
        for device, sums in by_device.items():
            finite = HostCopy(torch.stack(list(sums.values())).isfinite())
            (due if device.type == "cpu" else self._unread).append((list(sums), finite))
        return [
            index
            for indices, finite in due
            for index, is_finite in zip(indices, finite.result().tolist(), strict=True)
            if not is_finite
        ]

    def _write(self, param: Tensor, group: Group, grad: Tensor, out: Tensor, weight: float) -> None:
        self._optimizer.advance_momentum(param, group, grad, out)

    def _update(self, param: Tensor, group: Group, result: Tensor) -> None:
        self._optimizer.apply_signs(param, group, result)

    def finish(self, summary: Summary) -> None:
        """Keep this rank's momenta out of the broadcast that follows uneven step counts."""
        voted, state = [self._tools.params[index] for index in self._codes], self._optimizer.state
        own = {param: state.pop(param) for param in voted if param in state}
        try:
            super().finish(summary)
        finally:
            self._optimizer.state.update(own)
