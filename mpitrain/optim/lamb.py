"""LAMB: AdamW with a learning rate for each tensor."""

import torch
from torch import Tensor

from mpitrain.optim.layerwise import (
    Batch,
    Group,
    LayerwiseOptimizer,
    Params,
    bounded_norms,
    is_number,
    step_counter,
    trust_ratios,
)


class LAMB(LayerwiseOptimizer):
    """Train with AdamW, scaling each tensor's step to the norm of its weights.

    For a tensor `w` with Adam's bias-corrected moments `m` and `v`:

        update = m / (sqrt(v) + eps) + weight_decay * w
        w -= lr * |w| / |update| * update

    The ratio of the norms is 1 if either is 0. Neither the ratio nor the gradients are clipped. It
    is an ordinary torch optimizer and does not communicate. 16-bit parameters have float32 state.
    Source: You et al., Large batch optimization for deep learning: training BERT in 76 minutes
    (ICLR 2020).

    Args:
        params: Parameters or parameter groups. A group can override every other argument.
        lr: The learning rate. A step changes an adapted tensor by this fraction of its norm.
        betas: The decay of the first and the second moment.
        eps: Keeps the denominator above 0.
        weight_decay: The decoupled weight decay.
        min_rms: The ratio counts a tensor as having at least this root mean square. Set it to the
            scale of the other weights if a matrix starts at zero, or that one will barely grow.
        exclude_1d: Whether tensors with fewer than two dimensions, such as biases and the scales
            of normalization layers, get neither the ratio nor weight decay.
        adapt: False sets the ratio to 1, which gives `torch.optim.AdamW`.

    Raises:
        UsageError: If an option is invalid, or in `step()` if a gradient is sparse or complex.

    Example:
        `mt.DistributedOptimizer(mt.LAMB(model.parameters(), lr=0.01), model)`
    """

    def __init__(
        self,
        params: Params,
        lr: float | Tensor = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-6,
        weight_decay: float = 0.01,
        *,
        min_rms: float = 0.0,
        exclude_1d: bool = True,
        adapt: bool = True,
    ) -> None:
        defaults = {
            "lr": lr,
            "betas": betas,
            "eps": eps,
            "weight_decay": weight_decay,
            "min_rms": min_rms,
            "exclude_1d": exclude_1d,
            "adapt": adapt,
        }
        super().__init__(params, defaults)

    def _check_options(self, group: Group) -> None:
        betas, eps = group["betas"], group["eps"]
        is_pair = isinstance(betas, (tuple, list)) and len(betas) == 2
        if not (is_pair and all(is_number(beta, below=1) for beta in betas)):
            raise self._option_error("betas", betas, "give two numbers from 0 to below 1")
        if not is_number(eps) or eps == 0:  # a zero gradient would give 0 / 0
            raise self._option_error("eps", eps, "give a finite number above 0")

    def _update(self, batch: Batch, group: Group) -> None:
        params, grads, lr = batch.params, batch.grads, float(group["lr"])
        beta1, beta2 = map(float, group["betas"])
        for param, state in zip(params, batch.states, strict=True):
            if not state:
                state["step"] = step_counter()
                state["exp_avg"] = torch.zeros_like(param)
                state["exp_avg_sq"] = torch.zeros_like(param)
        steps = [state["step"].add_(1).item() for state in batch.states]
        means = [state["exp_avg"] for state in batch.states]
        squares = [state["exp_avg_sq"] for state in batch.states]
        torch._foreach_lerp_(means, grads, 1 - beta1)
        torch._foreach_mul_(squares, beta2)
        torch._foreach_addcmul_(squares, grads, grads, value=1 - beta2)

        # Computed in one temporary: allocating a second one costs more than these extra passes.
        roots = [(1 - beta2**step) ** 0.5 for step in steps]
        scales = [(1 - beta1**step) / root for root, step in zip(roots, steps, strict=True)]
        updates = torch._foreach_sqrt(squares)
        torch._foreach_add_(updates, [float(group["eps"]) * root for root in roots])
        torch._foreach_mul_(updates, scales)
        torch._foreach_reciprocal_(updates)
        torch._foreach_mul_(updates, means)
        if batch.weight_decay:
            torch._foreach_add_(updates, params, alpha=batch.weight_decay)
        if batch.adapt:
            weight_norms = bounded_norms(torch._foreach_norm(params), batch, group)
            ratios = trust_ratios(weight_norms, torch._foreach_norm(updates))
            torch._foreach_addcmul_(params, updates, list(ratios), value=-lr)
        else:
            torch._foreach_add_(params, updates, alpha=-lr)
