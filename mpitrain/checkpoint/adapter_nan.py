"""Finds NaN in the training state of a framework adapter, in memory or in a loaded checkpoint.

Only trained parameters and their optimizer state count. Buffers and frozen parameters may hold NaN
on purpose, and infinity is a legal value, as in a mask.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist

from mpitrain.errors import Diverged
from mpitrain.utils.checkpointable import optimizer_slots
from mpitrain.utils.dtensors import shard_of
from mpitrain.utils.subclasses import data_of, is_wrapper
from mpitrain.utils.torch_compat import unwrapped_name

FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
OPTIMIZER_STATE = "the optimizer's state"


def find_nan(model: torch.nn.Module, optimizers: Iterable[Any] = ()) -> str:
    """Return what holds NaN on the first rank that has any, or ''. Collective."""
    found = _find_local_nan(model, optimizers)
    if not dist.is_initialized():
        return found
    by_rank = [found] * dist.get_world_size()
    dist.all_gather_object(by_rank, found)
    return next(filter(None, by_rank), "")


def _find_local_nan(model: torch.nn.Module, optimizers: Iterable[Any]) -> str:
    trained = {name: param for name, param in model.named_parameters() if param.requires_grad}
    for name, param in trained.items():
        if holds_nan(param):
            return f"parameter {unwrapped_name(name)!r}"
    for optimizer in optimizers:
        states = optimizer_slots(optimizer)
        for param, state in states.items() if isinstance(states, Mapping) else ():
            if getattr(param, "requires_grad", True) and holds_nan(state):
                return OPTIMIZER_STATE
    return ""


def find_saved_nan(weights: Iterable[tuple[str, Any]], model: torch.nn.Module | None) -> str:
    """Return which of the saved `weights` holds NaN and is trained in `model`, or ''. Local."""
    parameters = () if model is None else model.named_parameters(remove_duplicate=False)
    trained = {unwrapped_name(name) for name, param in parameters if param.requires_grad}
    for name, tensor in weights:
        if unwrapped_name(name) in trained and holds_nan(tensor):
            return f"parameter {unwrapped_name(name)!r}"
    return ""


def holds_nan(value: Any) -> bool:
    """Return whether a tensor, or any in nested containers, holds NaN."""
    # A sum is the fastest pass and needs no memory, but infinities of both signs give NaN too.
    return any(each.sum().isnan() and each.isnan().any() for each in _floats(value))


def _floats(value: Any) -> Iterator[torch.Tensor]:
    """Yield this rank's dense floating-point tensors in `value`."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from _floats(item)
    elif isinstance(value, torch.Tensor) and not torch.nn.parameter.is_lazy(value):
        for part in data_of(shard_of(value)):
            has_values = part.layout is torch.strided and not part.is_meta and not is_wrapper(part)
            if has_values and (part.dtype in FLOATS or part.is_complex()):
                yield part.detach()


def diverged(found: str, step: int, kept: str) -> Diverged:
    """Return the error for a save at `step`. `kept` is the path of its checkpoint, or ''."""
    where = f"; this one is in {kept!r}" if kept else ""
    return Diverged(
        f"training has diverged: {found} holds NaN at step {step}. Earlier checkpoints are "
        f"intact{where}. Lower the learning rate or fix the data, and start again; "
        "`mpitrain ckpt rollback` goes back further"
    )
