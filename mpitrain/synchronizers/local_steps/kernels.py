"""The two passes of a round over the weights: before the exchange, and after it.

Each works on one parameter and its buffer, which holds the anchor while the rank trains and the
delta during the exchange; see `replica`. The buffer has the parameter's shape, at least 32 bits,
and no gaps in memory. The private torch functions define the bits; see `sweep` for their kernels.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from mpitrain.compressors.int8_blocks import Int8Blocks
from mpitrain.compressors.sweeps import sweep
from mpitrain.gradients.arena import flat_view

CACHE_CHUNK = 1 << 17  # elements of which three copies stay in a CPU's cache


class OuterStep(NamedTuple):
    """SGD on the mean delta d of one parameter. The default takes d as it is."""

    lr: float = 1.0
    momentum: float = 0.0
    nesterov: bool = True
    velocity: Tensor | Int8Blocks | None = None  # flat, in the delta's order in memory
    # With a `lookahead`, d is multiplied by `gain` first, and the step is lr * (d + lookahead * v).
    lookahead: float | None = None
    gain: float = 1.0

    @property
    def steady_gain(self) -> float:
        """How many times d is applied, in this and all later steps."""
        lookahead = self.momentum if self.lookahead is None else self.lookahead
        return self.gain * self.lr * (1 + lookahead / (1 - self.momentum))

    def compute(self, delta: Tensor) -> None:
        """Update v = momentum * v + d, and replace d by lr * (d + momentum * v), or by lr * v."""
        if self.velocity is not None or self.lr != 1:
            _take(self, None, delta)


def swap_delta(param: Tensor, buffer: Tensor) -> None:
    """Replace the anchor in `buffer` by `param` - anchor, and `param` by the anchor."""
    sweep(_swap_delta, param, buffer)


def step_and_write_back(param: Tensor, buffer: Tensor, step: OuterStep) -> None:
    """Add `step` of the mean delta in `buffer` to `param`; copy the sum back as the new anchor."""
    _take(step, param, buffer)


def _take(step: OuterStep, param: Tensor | None, buffer: Tensor) -> None:
    lr, momentum, velocity = float(step.lr), float(step.momentum), step.velocity
    if isinstance(velocity, Int8Blocks):
        gain, lookahead = float(step.gain), momentum if step.lookahead is None else step.lookahead
        sweep(_narrow_outer_step, param, buffer, velocity, gain, lr, momentum, lookahead)
        return
    if step.lookahead is not None and velocity is not None:  # in float64, which has no kernels
        delta = flat_view(buffer).mul_(step.gain)
        delta.add_(velocity.mul_(momentum).add_(delta), alpha=step.lookahead)
        velocity = None
    sweep(_outer_step, param, buffer, velocity, lr, momentum, bool(step.nesterov))


def _swap_delta(param: Tensor, buffer: Tensor) -> None:
    for values, anchor in zip(_in_cache(param), _in_cache(buffer), strict=True):
        delta = values - anchor
        values.copy_(anchor)
        anchor.copy_(delta)


def _outer_step(
    param: Tensor | None,
    buffer: Tensor,
    velocity: Tensor | None,
    lr: float,
    momentum: float,
    nesterov: bool,
) -> None:
    if velocity is not None:
        delta = flat_view(buffer)
        torch.add(delta, velocity, alpha=momentum, out=velocity)
        if nesterov:
            delta.add_(velocity, alpha=momentum)
        else:
            delta.copy_(velocity)
    if lr != 1:
        buffer.mul_(lr)
    if param is not None:
        param.add_(buffer)
        buffer.copy_(param)


def _narrow_outer_step(
    param: Tensor | None,
    buffer: Tensor,
    velocity: Int8Blocks,
    gain: float,
    lr: float,
    momentum: float,
    lookahead: float,
) -> None:
    """The step uses the new velocity before it is rounded. No product is fused with a sum."""
    for where, chunk in velocity.chunks():
        delta = flat_view(buffer)[where].mul_(gain)
        new = chunk.decode().mul_(momentum).add_(delta)
        chunk.encode(new)
        delta.copy_(new.mul_(lookahead).add_(delta))
    _outer_step(param, buffer, None, lr, momentum, nesterov=True)


def _in_cache(tensor: Tensor) -> Sequence[Tensor]:
    """Split a large CPU tensor by rows."""
    if tensor.numel() <= CACHE_CHUNK or not tensor.is_cpu:
        return (tensor,)
    return tensor.split(max(1, CACHE_CHUNK * len(tensor) // tensor.numel()))
