"""The state of an elastic program: what a commit keeps, and a restart puts back."""

from collections.abc import Callable, Iterable
from pprint import pformat
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from mpitrain.comm.replicas import ADDRESS
from mpitrain.errors import UsageError
from mpitrain.horovod import state as collectives
from mpitrain.horovod.elastic.commit import Commit, pack, unpack
from mpitrain.horovod.elastic.sampler import ElasticSampler
from mpitrain.horovod.optimizer import sorted_by_name
from mpitrain.utils.checkpointable import is_stateful
from mpitrain.utils.digests import exact_digest

Saved = tuple[bool, Any]  # of an attribute: whether it is loaded in place; its state dict or value


class TorchState:
    """Hold the objects that `hvd.elastic.run` restores. Each argument becomes an attribute.

    An argument with `state_dict` and `load_state_dict` is restored in place. Any other value must
    be picklable, and is replaced. After a restart all ranks have the state of rank 0, and each its
    own random generators. Whatever is not in the state is as the program creates it.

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
        self._in_place = {name for name, value in values.items() if is_stateful(value)}
        self._reset_callbacks: list[Callable[[], object]] = []
        self._on_commit: Callable[[Commit], None] | None = None  # set by `run`
        self._committed: Commit = {}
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
        self._committed = pack({name: self._saved(name) for name in self._names})

    def restore(self) -> None:
        """Go back to the last `commit` or `save`."""
        for name, saved in unpack(self._committed).items():
            self._load(name, saved)

    def sync(self) -> None:
        """Give all ranks the state of rank 0. All ranks must call it."""
        others = {}
        for name in sorted(self._names):
            value = getattr(self, name) if name in self._in_place else None
            if isinstance(value, torch.nn.Module):
                collectives.broadcast_parameters(value.state_dict(), 0)
            elif isinstance(value, torch.optim.Optimizer):
                collectives.broadcast_optimizer_state(value, 0)
            else:
                others[name] = self._saved(name)
        for name, saved in collectives.broadcast_object(others).items():
            self._load(name, saved)

    def reset(self) -> None:
        """Do nothing. A subclass may react to a restart here."""

    def on_reset(self) -> None:
        """Call `reset` and the registered callbacks."""
        self.reset()
        for callback in self._reset_callbacks:
            callback()

    def _saved(self, name: str) -> Saved:
        value = getattr(self, name)
        if name in self._in_place and is_stateful(value):
            with sorted_by_name(value):
                return True, value.state_dict()
        if isinstance(value, (torch.optim.Optimizer, LRScheduler)):  # a copy would train nothing
            raise UsageError(
                f"state.{name} has become a {type(value).__name__}, which a restart could not "
                "restore: create it before the TorchState, and pass it there"
            )
        return False, value

    def _load(self, name: str, saved: Saved) -> None:
        in_place, content = saved
        if not in_place:
            setattr(self, name, content)
        elif content or not isinstance(content, dict):  # a disabled GradScaler has an empty one
            with sorted_by_name(value := getattr(self, name)):
                value.load_state_dict(content)

    def _continue_from(self, committed: Commit) -> None:
        """Take the state of a commit before the restart."""
        self._committed = committed
        self.restore()
        self.on_reset()

    def _samplers(self) -> list[ElasticSampler]:
        values = (getattr(self, name) for name in self._names)
        return [value for value in values if isinstance(value, ElasticSampler)]

    def _digest(self) -> int:
        """Return a digest of the weights, the samplers and the plain values.

        It leaves out the optimizers, whose rates may depend on the number of ranks.
        """
        parts: list[object] = [sampler.state_dict() for sampler in self._samplers()]
        for name in sorted(self._names):
            value = getattr(self, name)
            if isinstance(value, torch.nn.Module):
                tensors = sorted(value.state_dict().items())
                parts += [exact_digest(x) for _, x in tensors if torch.is_tensor(x)]
            elif not is_stateful(value):
                text = pformat(value, width=1)  # sorts sets, but only those that exceed the width
                parts.append(ADDRESS.sub("", text))
        return exact_digest(parts)
