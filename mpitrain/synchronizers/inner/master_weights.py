"""Lets a round's result reach the copies of the weights in an optimizer's state.

The next step would otherwise overwrite it with them. Copies are recognized by their values. That
makes the host wait for a GPU, so the statistics of torch's optimizers are never compared.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from mpitrain.synchronizers.local_steps.replica import wide_dtype
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.dtensors import shard_of
from mpitrain.utils.optimizer_list import state_holders
from mpitrain.utils.subclasses import address_of, has_mean, is_wrapper, values_of

TORCH_STATISTICS = {
    *("step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "mu_product", "sum"),
    *("momentum_buffer", "square_avg", "grad_avg", "acc_delta", "prev", "step_size", "variance"),
}
_Copies = list[tuple[int, Tensor]]  # an index of `Tools.params`, and a tensor of its state


@contextmanager
def on_master_weights(tools: Tools, keeps_copies: bool = False) -> Iterator[None]:
    """Run a block that changes `tools.params`, and write its result to their copies too. Local.

    Copies with more bits stand in for the 16-bit parameters in that list meanwhile: the average of
    rounded weights would lose small updates. With `keeps_copies`, only the parameters change.
    """
    if not (copies := find_copies(tools)):
        yield
        return
    params, current = list(tools.params), tools.params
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


def find_copies(tools: Tools) -> _Copies:
    """Return (parameter index, tensor) for each key of the state whose tensors all are copies."""
    is_torchs_own = all(map(_is_torchs_own, state_holders(tools.optimizer)))
    ignored_keys = TORCH_STATISTICS if is_torchs_own else set()
    states = (state for state in tools.optimizer.state.values() if isinstance(state, dict))
    if all(state.keys() <= ignored_keys for state in states):
        return []
    copies = []
    for candidates in _find_candidates(tools, ignored_keys).values():
        if _are_copies(candidates, tools.params):
            copies += candidates
    return copies


def _find_candidates(tools: Tools, ignored_keys: set[str]) -> dict[object, _Copies]:
    """Return, by key, the tensors in the state that have the size of their trainable parameter."""
    # Matched by address, because `tools.params` may be FSDP2's shards.
    indices = {address_of(param): i for i, param in enumerate(tools.params)}
    candidates: dict[object, _Copies] = defaultdict(list)
    for param, state in tools.optimizer.state.items():
        if not isinstance(param, Tensor):
            continue
        i = indices.get(address_of(shard_of(param)))
        if i is None or not param.requires_grad or not isinstance(state, dict):
            continue
        for key, value in state.items():
            has_its_size = isinstance(value, Tensor) and value.numel() == param.numel()
            if has_its_size and key not in ignored_keys:
                candidates[key].append((i, values_of(shard_of(value))))
    return candidates


def _are_copies(candidates: _Copies, params: Sequence[Tensor]) -> bool:
    """Return whether all tensors of one key round to their parameters, and not by coincidence.

    Moments may be zero like their weights, and a step count may equal a scalar. So one of the
    tensors must have several elements, not all zero.
    """
    if not all(_rounds_to(value, params[i]) for i, value in candidates):
        return False
    return any(value.numel() > 1 and value.any() for _, value in candidates)


def _is_torchs_own(optimizer: Any) -> bool:
    return type(optimizer) is getattr(torch.optim, type(optimizer).__name__, None)


def _rounds_to(value: Tensor, param: Tensor) -> bool:
    if not has_mean(value) or value.numel() != param.numel():
        return False
    weights = values_of(param)
    if is_wrapper(weights):
        return False
    return torch.equal(value.to(weights).reshape(weights.shape), weights)
