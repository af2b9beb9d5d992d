"""The objects given to `Checkpoints.load`, as a training loop needs them to resume mid-epoch."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from mpitrain.checkpoint import per_rank, rng


class TrainingState:
    """See `resume.TrainingState`. parts: the arguments of `load`; streams: generators."""

    def __init__(self, parts: Mapping[str, Any], streams: Mapping[str, Any]) -> None:
        self._streams = streams
        named = list((parts["state"] or {}).values())
        self._optimizers = [
            parts["optimizer"],
            *(item for item in named if isinstance(item, Optimizer)),
        ]
        self._schedulers = [
            parts["scheduler"],
            *(item for item in named if isinstance(item, LRScheduler)),
        ]
        self._objects = [
            item
            for item in (parts["scheduler"], parts["scaler"], parts["extra"], *named)
            if item is not None and not isinstance(item, Optimizer)
        ]
        self._restore_loaded: Callable[[], None] | None = None
        self._companions = getattr(parts["optimizer"], "companions", None)
        if self._companions is not None:
            groups = parts["optimizer"].param_groups
            self._companions.add(
                [
                    parts["scheduler"],
                    parts["scaler"],
                    *(
                        item
                        for item in self._schedulers[1:]
                        if item.optimizer.param_groups is groups
                    ),
                ]
            )

    def loaded(self) -> None:
        """Note that a checkpoint has just set the random generators."""
        self._restore_loaded = self._snapshot_generators()

    def start(self) -> None:
        """Undo what the program has drawn from the random generators since the load."""
        if self._companions is not None:
            self._companions.complete = True
        if self._restore_loaded is not None:
            self._restore_loaded()
            self._restore_loaded = None

    def snapshot(self) -> Callable[[], None]:
        """Return a function that restores all but the model and the optimizer's tensors."""
        options, states = copy.deepcopy(
            (
                [
                    {
                        key: value
                        for key, value in group.items()
                        if key != "params" and not callable(value)
                    }
                    for group in self._groups()
                ],
                [per_rank.get_state(item) for item in self._objects],
            )
        )
        restore_generators = self._snapshot_generators()

        def restore() -> None:
            for group, saved in zip(self._groups(), options, strict=False):
                group.update(saved)
            for item, state in zip(self._objects, states, strict=True):
                # a load would end the loop over a second Sampler, or that of another loader
                if (
                    isinstance(item, dict)
                    or per_rank.Row(item.state_dict(), "state").digest
                    != per_rank.Row(state, "state").digest
                ):
                    per_rank.set_state(item, state)
            restore_generators()

        return restore

    def schedule(self) -> list[Any]:
        """Return a value that changes when a scheduler steps."""
        return [
            *(getattr(scheduler, "last_epoch", None) for scheduler in self._schedulers),
            *(repr(group.get("lr")) for group in self._groups()),
        ]

    def _groups(self) -> list[dict[str, Any]]:
        return [
            group
            for optimizer in self._optimizers
            for group in getattr(optimizer, "param_groups", ())
        ]

    def _snapshot_generators(self) -> Callable[[], None]:
        shared = rng.capture()
        own = [(stream, stream.capture()) for stream in self._streams.values()]

        def restore() -> None:
            rng.restore(shared)
            for stream, state in own:
                stream.restore(state)

        return restore
