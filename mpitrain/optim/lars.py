"""LARS: SGD with momentum and a learning rate for each tensor."""

from collections.abc import Sequence

import torch
from torch import Tensor

from mpitrain.optim.layerwise import (
    Batch,
    Group,
    LayerwiseOptimizer,
    Params,
    bounded_norms,
    is_number,
    trust_ratios,
)


class LARS(LayerwiseOptimizer):
    """Train with SGD and momentum, scaling each tensor's step to the norm of its weights.

    For a tensor `w` with gradient `g`:

        ratio = trust_coefficient * |w| / (|g| + weight_decay * |w|)
        buffer = momentum * buffer + ratio * (g + weight_decay * w)
        w -= lr * buffer

    The ratio is 1 if its numerator or denominator is 0. It is an ordinary torch optimizer and does
    not communicate. 16-bit parameters have float32 state. Source: You et al., Large batch training
    of convolutional networks (2017). As in `torch.optim.SGD`, `lr` is applied after the momentum.

    Args:
        params: Parameters or parameter groups. A group can override every other argument.
        lr: The learning rate. Before momentum, a step changes an adapted tensor by at most
            `lr * trust_coefficient` of its norm.
        momentum: The decay of the buffer.
        weight_decay: The L2 penalty.
        trust_coefficient: Scales the steps of adapted tensors, but not those of the others.
        nesterov: Whether to use Nesterov momentum.
        min_rms: The ratio counts a tensor as having at least this root mean square. Set it to the
            scale of the other weights if a matrix starts at zero, or that one will barely grow.
        exclude_1d: Whether tensors with fewer than two dimensions, such as biases and the scales
            of normalization layers, get neither the ratio nor weight decay.
        adapt: False sets the ratio to 1, which gives `torch.optim.SGD`.

    Raises:
        UsageError: If an option is invalid, or in `step()` if a gradient is sparse or complex.

    Example:
        `mt.DistributedOptimizer(mt.LARS(model.parameters(), lr=4.0, weight_decay=1e-4), model)`
    """

    def __init__(
        self,
        params: Params,
        lr: float | Tensor = 1.0,
        momentum: float = 0.9,
        *,
        weight_decay: float = 0.0,
        trust_coefficient: float = 1e-3,
        nesterov: bool = False,
        min_rms: float = 0.0,
        exclude_1d: bool = True,
        adapt: bool = True,
    ) -> None:
        defaults = {
            "lr": lr,
            "momentum": momentum,
            "weight_decay": weight_decay,
            "trust_coefficient": trust_coefficient,
            "nesterov": nesterov,
            "min_rms": min_rms,
            "exclude_1d": exclude_1d,
            "adapt": adapt,
        }
        super().__init__(params, defaults)

    def _check_options(self, group: Group) -> None:
        self._check_number("momentum", group["momentum"], below=1)
        if not is_number(trust := group["trust_coefficient"]) or trust == 0:
            raise self._option_error("trust_coefficient", trust, "give a finite number above 0")
        if not isinstance(group["nesterov"], bool):
            raise self._option_error("nesterov", group["nesterov"], "give True or False")

    def _update(self, batch: Batch, group: Group) -> None:
        params, grads, decay = batch.params, batch.grads, batch.weight_decay
        lr, momentum = float(group["lr"]), float(group["momentum"])
        ratios = _ratios(batch, group) if batch.adapt else []
        updates = list(torch._foreach_add(grads, params, alpha=decay)) if decay else grads

        def add_updates(targets: list[Tensor], factor: float) -> None:
            if ratios:
                torch._foreach_addcmul_(targets, updates, list(ratios), value=factor)
            else:
                torch._foreach_add_(targets, updates, alpha=factor)

        if momentum:
            for param, state in zip(params, batch.states, strict=True):
                if state.get("momentum_buffer") is None:
                    state["momentum_buffer"] = torch.zeros_like(param)
            buffers = [state["momentum_buffer"] for state in batch.states]
            torch._foreach_mul_(buffers, momentum)
            add_updates(buffers, 1.0)
            torch._foreach_add_(params, buffers, alpha=-lr * (momentum if group["nesterov"] else 1))
        if group["nesterov"] or not momentum:
            add_updates(params, -lr)


def _ratios(batch: Batch, group: Group) -> Sequence[Tensor]:
    weight_norms, grad_norms = torch._foreach_norm(batch.params), torch._foreach_norm(batch.grads)
    bounded = list(bounded_norms(weight_norms, batch, group))
    return trust_ratios(
        torch._foreach_mul(bounded, float(group["trust_coefficient"])),
        torch._foreach_add(grad_norms, weight_norms, alpha=batch.weight_decay),
    )
