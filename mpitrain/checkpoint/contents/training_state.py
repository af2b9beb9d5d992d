"""Snapshots the objects given to `Checkpoints.load`, so that a loop can resume mid-epoch."""

import copy
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from mpitrain.checkpoint.contents import per_rank, rng
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.utils.checkpointable import (
    checkpointable,
    is_collective,
    is_optimizer,
    last_epoch_of,
    traits_of,
)
from mpitrain.utils.optimizer_list import members_of


class TrainingState:
    """Implements `utils.checkpointable.TrainingState` for the arguments of `load`."""

    def __init__(self, parts: Parts) -> None:
        optimizer, scheduler, scaler = parts.optimizer, parts.scheduler, parts.scaler
        named = list(parts.state.values())
        schedulers = [item for item in named if isinstance(item, LRScheduler)]
        # The state of a compressor or synchronizer goes with the optimizer's tensors.
        local = [item for item in named if not is_collective(item)]
        objects = scheduler, scaler, parts.extra, *local
        self._has_data = parts.data is not None
        self._streams = parts.streams
        self._optimizers = [optimizer, *(item for item in named if isinstance(item, Optimizer))]
        self._schedulers = [scheduler, *schedulers]
        self._objects = [x for x in objects if x is not None and not isinstance(x, Optimizer)]
        self._restore_loaded: Callable[[], None] | None = None
        self._members = [] if optimizer is None else members_of(optimizer)
        for member in (each for each in self._members if traits_of(each).communicates):
            attached = [s for s in schedulers if s.optimizer.param_groups is member.param_groups]
            objects = scheduler, scaler, *attached
            checkpointable(member).follow_schedulers(objects, is_complete=False)

    def loaded(self) -> None:
        """Remember the random state that a checkpoint has just restored."""
        if self._has_data:  # nothing else calls `start`
            self._restore_loaded = self._snapshot_generators()

    def start(self) -> None:
        """Undo what the program has drawn from the random generators since the load."""
        for member in self._members:
            checkpointable(member).follow_schedulers((), is_complete=True)
        if self._restore_loaded is not None:
            self._restore_loaded()
            self._restore_loaded = None

    def snapshot(self) -> Callable[[], None]:
        """Return a function that restores all but the model and the optimizer's tensors."""
        options = [
            {key: value for key, value in group.items() if key != "params" and not callable(value)}
            for group in self._groups()
        ]
        options, states = copy.deepcopy((options, list(map(per_rank.get_state, self._objects))))
        restore_generators = self._snapshot_generators()

        def restore() -> None:
            for group, saved in zip(self._groups(), options, strict=False):
                group.update(saved)
            for item, state in zip(self._objects, states, strict=True):
                # A needless load would end the loop over a second Sampler or another loader.
                if isinstance(item, dict) or _digest(item.state_dict()) != _digest(state):
                    per_rank.set_state(item, state)
            restore_generators()

        return restore

    def schedule(self) -> list[Any]:
        """Return a value that changes when a scheduler steps."""
        epochs = list(map(last_epoch_of, self._schedulers))
        return epochs + [repr(group.get("lr")) for group in self._groups()]

    def _groups(self) -> list[dict[str, Any]]:
        return [group for x in filter(is_optimizer, self._optimizers) for group in x.param_groups]

    def _snapshot_generators(self) -> Callable[[], None]:
        shared = rng.capture()
        own = [(stream, stream.capture()) for stream in self._streams.values()]

        def restore() -> None:
            rng.restore(shared)
            for stream, state in own:
                stream.restore(state)

        return restore


def _digest(state: Any) -> int:
    return per_rank.Row(state, "state").digest
