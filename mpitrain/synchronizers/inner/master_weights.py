"""Lets a round's result reach the copies of the weights in an optimizer's state.

The next step would otherwise overwrite it with them. Copies are recognized by their values. That
makes the host wait for a GPU, so the statistics of torch's optimizers are never compared.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor

from mpitrain.synchronizers.local_steps.replica import wide_dtype
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.digests import has_mean
from mpitrain.utils.dtensors import shard_of
from mpitrain.utils.optimizer_list import state_holders
from mpitrain.utils.subclasses import address_of, is_wrapper, values_of

TORCH_STATISTICS = {
    *("step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "mu_product", "sum"),
    *("momentum_buffer", "square_avg", "grad_avg", "acc_delta", "prev", "step_size", "variance"),
}


@contextmanager
def on_master_weights(tools: Tools, keeps_copies: bool = False) -> Iterator[None]:
    """Run a block that changes `tools.params`, and write its result to their copies too. Local.

    Copies with more bits stand in for the 16-bit parameters in that list meanwhile: the average of
    rounded weights would lose small updates. With `keeps_copies`, only the parameters change.
    """
    if not (copies := find_copies(tools)):
        yield
        return
    params, current = list(tools.params), cast(list[Tensor], tools.params)
    wider = {i: copy for i, copy in copies if copy.itemsize > params[i].itemsize}
    for i, param in enumerate(params):
        # Also without a copy: another rank may have one, and the anchors must stay equal.
        if wider and param.requires_grad and wide_dtype(param) != param.dtype:
            values = wider.get(i, param).detach()
            values = values.to(param.device, wide_dtype(param), copy=keeps_copies)
            current[i] = values.view(param.shape).requires_grad_()
    try:
        yield
    finally:
        with torch.no_grad():
            for i, target in *(() if keeps_copies else copies), *enumerate(params):
                if address_of(target) != address_of(current[i]):
                    target.copy_(current[i].reshape(target.shape))
        current[:] = params


def find_copies(tools: Tools) -> list[tuple[int, Tensor]]:
    """Return (parameter index, tensor) for each key of the state whose tensors all are copies."""
    is_torchs_own = all(map(_is_torchs_own, state_holders(tools.optimizer)))
    unrelated = TORCH_STATISTICS if is_torchs_own else set()
    states = (state for state in tools.optimizer.state.values() if isinstance(state, dict))
    if all(state.keys() <= unrelated for state in states):
        return []
    params, copies = tools.params, []
    indices = {address_of(param): i for i, param in enumerate(params)}  # they may be FSDP2's shards
    by_key: dict[object, list[tuple[int, Tensor]]] = defaultdict(list)
    for param, state in tools.optimizer.state.items():
        i = indices.get(address_of(shard_of(param))) if isinstance(param, Tensor) else None
        if i is None or not (param.requires_grad and isinstance(state, dict)):
            continue
        for key, value in state.items():
            has_its_size = isinstance(value, Tensor) and value.numel() == param.numel()
            if has_its_size and key not in unrelated:
                by_key[key].append((i, values_of(shard_of(value))))
    for entries in by_key.values():
        # Moments may be zero like their weights, and a step count may equal a scalar.
        are_equal = all(_rounds_to(value, params[i]) for i, value in entries)
        if are_equal and any(value.numel() > 1 and value.any() for _, value in entries):
            copies += entries
    return copies


def _is_torchs_own(optimizer: Any) -> bool:
    return type(optimizer) is getattr(torch.optim, type(optimizer).__name__, None)


def _rounds_to(value: Tensor, param: Tensor) -> bool:
    comparable = has_mean(value) and value.numel() == param.numel()
    if not comparable or is_wrapper(param := values_of(param)):
        return False
    return torch.equal(value.to(param).reshape(param.shape), param)
