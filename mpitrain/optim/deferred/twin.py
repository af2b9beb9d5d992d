"""Twins: optimizers like the wrapped one, over other tensors, made anew for every update.

The wrapped optimizer holds all there is: hyper-parameters, attributes, state by parameter. A twin
takes them as they are at step() and keeps nothing, so what a program changes between steps counts.
What a twin may be used for is found by `shardability`.
"""

import copy
from collections import defaultdict
from typing import Any

import torch
from torch.optim import Optimizer

from mpitrain.utils import torch_compat

Options = list[dict[str, Any]]  # of each param group, without its parameters

_FIXED = (bool, int, float, complex, str, bytes, type(None))


def clone(optimizer: Optimizer, options: Options, params: list[list[torch.Tensor]],
          state: dict[Any, Any]) -> Optimizer:
    """Return an optimizer like `optimizer` over `params`, a list for each group.

    Attributes are shared, as by a shallow copy; step hooks are not, see `hooked`.
    """
    twin = object.__new__(type(optimizer))
    twin.__dict__.update(optimizer.__dict__)
    twin.__dict__.pop("step", None)  # a learning-rate scheduler's wrapper, bound to the original
    torch_compat.drop_step_hooks(twin)
    twin.state = defaultdict(dict, state)
    twin.param_groups = [{**mine, "params": some}
                         for mine, some in zip(options, params, strict=True)]
    return twin


def copy_attributes(param: torch.Tensor, piece: torch.Tensor) -> torch.Tensor:
    """Give `piece` the immutable attributes of `param`, such as `no_weight_decay`; return it."""
    vars(piece).update({k: value for k, value in vars(param).items() if isinstance(value, _FIXED)})
    return piece


def step(twin: Optimizer) -> Any:
    """Let a twin step, without the hooks that torch calls around every optimizer's step."""
    return torch_compat.without_hooks(type(twin).step)(twin)


def hooked(optimizer: Optimizer, update: Any) -> Any:
    """Return update(), with the hooks around it that `optimizer` has for its steps."""
    torch_compat.mark_stepped(optimizer)  # for a scheduler made before the wrapping
    for hook in torch_compat.step_pre_hooks(optimizer).values():
        hook(optimizer, (), {})
    result = update()
    for hook in torch_compat.step_post_hooks(optimizer).values():
        hook(optimizer, (), {})
    return result


def options_of(optimizer: Optimizer) -> Options:
    """Return the hyper-parameters of each group, and whatever else steps keep there."""
    return [{key: value for key, value in group.items() if key != "params"}
            for group in optimizer.param_groups]


def fresh(options: Options) -> Options:
    """Return a copy that nobody changes in place: tensors and containers are copied, too.

    The names of the parameters are shared: every bucket would copy those of the whole model.
    """
    return [{key: value if key == "param_names" else _fresh(value) for key, value in group.items()}
            for group in options]


def _fresh(value: Any) -> Any:
    if isinstance(value, _FIXED):
        return value
    if isinstance(value, tuple) and all(isinstance(item, _FIXED) for item in value):
        return value
    return value.detach().clone() if torch.is_tensor(value) else copy.deepcopy(value)


def take_over(options: Options, optimizer: Optimizer) -> None:
    """Let the groups of `optimizer` hold `options`, as its own step would have left them."""
    for group, mine in zip(optimizer.param_groups, options, strict=True):
        for key in [key for key in group if key != "params" and key not in mine]:
            del group[key]
        group.update(mine)
