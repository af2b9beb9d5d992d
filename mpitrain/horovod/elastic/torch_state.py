"""The state of an elastic program: what a commit keeps, and a restart puts back."""

import copy
from collections.abc import Callable, Iterable
from typing import Any

import torch

from mpitrain.errors import UsageError
from mpitrain.horovod import state as collectives
from mpitrain.horovod.elastic.sampler import ElasticSampler
from mpitrain.horovod.optimizer import sorted_by_name
from mpitrain.utils.checkpointable import is_stateful

Committed = dict[str, Any]  # by attribute: a copy of its state dict, or of its value


class TorchState:
    """Hold the objects that `hvd.elastic.run` restores. Each argument becomes an attribute.

    An object with `state_dict` and `load_state_dict` is restored in place. Any other value must be
    picklable, and is replaced. After a restart all ranks have the state of rank 0, and each its own
    random generators. Whatever is not in the state is as the program creates it.

    Args:
        model: A module, or None.
        optimizer: Its optimizer, or None.
        kwargs: Further modules, optimizers, schedulers, samplers, counters and so on.
    """

    def __init__(self, model: Any = None, optimizer: Any = None, **kwargs: Any) -> None:
        values = {"model": model, "optimizer": optimizer, **kwargs}
        if taken := [name for name in values if hasattr(TorchState, name)]:
            raise UsageError(f"TorchState({taken[0]}=...): that is a method; choose another name")
        vars(self).update(values)
        self._names = list(values)
        self._reset_callbacks: list[Callable[[], object]] = []
        self._on_commit: Callable[[Committed], None] | None = None  # set by `run`
        self._committed: Committed = {}
        TorchState.save(self)

    def commit(self) -> None:
        """Keep the state, for `restore` and for a restart. All ranks must call it.

        Under `mpitrain launch --max-restarts`, it takes a snapshot in /dev/shm of every node.
        """
        self.save()
        if self._on_commit is not None:
            self._on_commit(self._committed)

    def check_host_updates(self) -> None:
        """Do nothing: the ranks change only at a restart."""

    def register_reset_callbacks(self, callbacks: Iterable[Callable[[], object]]) -> None:
        """Have these called after a restart, before `sync`, as to scale a learning rate."""
        self._reset_callbacks.extend(callbacks)

    def save(self) -> None:
        """Copy the state within this process, for `restore`."""
        self._committed = {}  # freed before the next copy is made
        self._committed = {name: _copy_of(getattr(self, name)) for name in self._names}

    def restore(self) -> None:
        """Go back to the last `commit` or `save`."""
        for name, saved in copy.deepcopy(self._committed).items():
            self._load(name, saved)

    def sync(self) -> None:
        """Give all ranks the state of rank 0. All ranks must call it."""
        others = {}
        for name in sorted(self._names):
            value = getattr(self, name)
            if isinstance(value, torch.nn.Module):
                collectives.broadcast_parameters(value.state_dict(), 0)
            elif isinstance(value, torch.optim.Optimizer):
                collectives.broadcast_optimizer_state(value, 0)
            else:
                others[name] = value.state_dict() if is_stateful(value) else value
        for name, saved in collectives.broadcast_object(others).items():
            self._load(name, saved)

    def reset(self) -> None:
        """Do nothing. A subclass may react to a restart here."""

    def on_reset(self) -> None:
        """Call `reset` and the registered callbacks."""
        self.reset()
        for callback in self._reset_callbacks:
            callback()

    def _load(self, name: str, saved: Any) -> None:
        value = getattr(self, name)
        if not is_stateful(value):
            setattr(self, name, saved)
        elif saved or not isinstance(saved, dict):  # a disabled GradScaler has an empty one
            with sorted_by_name(value):
                value.load_state_dict(saved)

    def _continue_from(self, committed: Committed) -> None:
        """Take the state of a commit before the restart."""
        self._committed = committed
        self.restore()
        self.on_reset()

    def _samplers(self) -> list[ElasticSampler]:
        values = (getattr(self, name) for name in self._names)
        return [value for value in values if isinstance(value, ElasticSampler)]


def _copy_of(value: Any) -> Any:
    with sorted_by_name(value):
        return copy.deepcopy(value.state_dict() if is_stateful(value) else value)
