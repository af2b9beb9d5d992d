"""Finds at a load what a save of the same objects would refuse, perhaps hours later.

It encodes their state as a save does, but copies no tensor and does not communicate. A new
optimizer has no state yet, so its tensors are checked after its first step.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from weakref import WeakSet

import torch
from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from mpitrain.checkpoint.contents import names
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.contents.state import state_of
from mpitrain.checkpoint.format.rawbytes import check_plain
from mpitrain.checkpoint.format.tree import Tensors, encode
from mpitrain.errors import UsageError
from mpitrain.utils.checkpointable import inner_optimizer, is_stateful
from mpitrain.utils.dtensors import shard_of
from mpitrain.utils.optimizer_list import has_known_step, members_of
from mpitrain.utils.subclasses import is_wrapper
from mpitrain.utils.torch_compat import tree_leaves

_watched: WeakSet[Optimizer] = WeakSet()


def find_refusals(parts: Parts) -> Iterator[UsageError]:
    """Yield the error of each of these arguments that cannot be saved. Local; never raises."""
    items = parts.given | {f"state/{name}": item for name, item in parts.state.items()}
    for name, item in items.items():
        try:
            state, tensors = _read_state(name, item, parts), Tensors()
            encode(state, f"/{name}", tensors)
            for path, tensor in tensors.items():
                local = shard_of(tensor) if name == "model" else tensor
                if is_wrapper(local):
                    encode(local, path, Tensors())
                check_plain(local, path)
        except UsageError as error:
            yield error
        except Exception:  # it may be lazy, or have no state before the first step
            continue


def watch_optimizers(parts: Parts) -> None:
    """Make the first step raise UsageError if it creates tensors that a load cannot restore."""
    for item in *members_of(parts.optimizer), *parts.state.values():
        inner = inner_optimizer(item) if isinstance(item, Optimizer) else None
        if isinstance(inner, Optimizer) and not has_known_step(inner) and inner not in _watched:
            _watched.add(inner)
            with suppress(AttributeError):  # a wrapper that has not called Optimizer.__init__
                inner.register_step_post_hook(_FirstStepCheck())


class _FirstStepCheck:
    """It stays registered, because torch lets no hook remove itself."""

    is_due = True

    def __call__(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling() or not (self.is_due and optimizer.state):
            return
        self.is_due = False
        for tensor in filter(is_wrapper, map(shard_of, tree_leaves([*optimizer.state.values()]))):
            try:
                encode(tensor, "/optimizer/state", Tensors())
            except UsageError as error:
                name = type(optimizer).__name__
                raise UsageError(f"Checkpoints cannot save the state of {name}: {error}") from None


def _read_state(name: str, item: Any, parts: Parts) -> Any:
    if name == "model":
        return names.model_state(item)
    if name == "optimizer":  # its state may be sharded, and is empty before the first step
        names.group_names(item, parts.model)
        options = (pair for group in item.param_groups for pair in group.items())
        return {key: x for key, x in options if key != "params" and not callable(x)}
    if not is_stateful(item):
        return state_of(name, item) if name in parts.stateful else dict(item)
    # That of another object may communicate, start a loader, or step a new optimizer as DCP does.
    return item.state_dict() if isinstance(item, Module | LRScheduler) else {}
