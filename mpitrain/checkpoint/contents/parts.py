"""Holds the arguments of a save, a snapshot or a load as one record.

A method that is registered on a DDP or FSDP2 model joins `state` unasked. It goes with the
optimizer: saving it ends a round of local steps, which a save of the weights alone does only if it
would otherwise mix the shards of different replicas.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any

from torch.nn import Module
from torch.optim import Optimizer

from mpitrain.checkpoint.contents import dtensors, names
from mpitrain.checkpoint.contents.streams import RandomStream
from mpitrain.checkpoint.format.layout import part_labels
from mpitrain.errors import UsageError
from mpitrain.utils import registered_methods
from mpitrain.utils.checkpointable import (
    HasStateDict,
    checkpointable,
    is_collective,
    is_stateful,
    traits_of,
)

FURTHER_SCHEDULER = "scheduler["  # begins the keys in `state` of all but the first of a list


@dataclass(frozen=True)
class Parts:
    """The objects of one call. None stands for an argument that was left out."""

    model: Module | None = None
    optimizer: Any = None  # like torch's; several are one `SavedOptimizers`
    scheduler: HasStateDict | None = None
    scaler: HasStateDict | None = None
    data: HasStateDict | None = None
    extra: dict[str, Any] | None = None
    state: Mapping[str, HasStateDict | dict[Any, Any]] = field(default_factory=dict)
    streams: Mapping[str, RandomStream] = field(
        default_factory=dict
    )  # the program's own generators
    dropped: frozenset[str] = frozenset()  # "scheduler", "scaler": given as False, now or earlier

    @staticmethod
    def of(
        model: Any, optimizer: Any, scheduler: Any, scaler: Any, data: Any, extra: Any, state: Any
    ) -> Parts:
        """Return the record of the arguments as the program gave them. Raises UsageError."""
        droppable = {"scheduler": scheduler, "scaler": scaler}
        dropped = {name for name, item in droppable.items() if item is False}
        optimizer = names.as_one_optimizer(optimizer)
        check_state_argument(state)
        first_scheduler, further_schedulers = _split_schedulers(scheduler)
        return Parts(
            model=model,
            optimizer=optimizer,
            scheduler=None if scheduler is False else first_scheduler,
            scaler=None if scaler is False else scaler,
            data=data,
            extra=extra,
            state={**further_schedulers, **(state or {})},
            dropped=frozenset(dropped),
        )

    @property
    def stateful(self) -> dict[str, Any]:
        """Those of scheduler, scaler and data that were given, by name."""
        return _given(scheduler=self.scheduler, scaler=self.scaler, data=self.data)

    @property
    def given(self) -> dict[str, Any]:
        """All arguments but `state` that were given, by name."""
        return _given(model=self.model, optimizer=self.optimizer, **self.stateful, extra=self.extra)

    @property
    def labels(self) -> list[str]:
        """What `Reader.parts` will say of their checkpoint."""
        keys = [key for key, item in self.state.items() if not is_collective(item)]
        return part_labels(self.given, keys)

    @property
    def has_optimizer(self) -> bool:
        in_state = any(isinstance(item, Optimizer) for item in self.state.values())
        return in_state or self.optimizer is not None

    @property
    def is_resumable(self) -> bool:
        """Whether training continues from them, as it does not from weights alone."""
        return self.has_optimizer or bool(self.stateful)

    def find_lost(self, saved_labels: Iterable[str]) -> list[str]:
        """Return the parts of a checkpoint that these lack, other than those that were dropped."""
        known = {*self.labels, *self.dropped}
        lost = [label for label in saved_labels if label not in known]
        if "scheduler" in self.dropped:
            return [label for label in lost if not label.startswith(f"state['{FURTHER_SCHEDULER}")]
        return lost

    # -- registered methods ----------------------------------------------------------------------

    def omitted_methods(self, ranks: int) -> list[Any]:
        """Return the model's methods that are not in `state`, and that so many ranks can save."""
        if self.model is None:
            return []
        methods = registered_methods.find(names.unwrapped(self.model).parameters())
        passed = [*self.state.values(), *map(checkpointable, self.state.values())]
        omitted = [method for method in methods if not any(method is item for item in passed)]
        return [method for method in omitted if traits_of(method).ranks <= ranks]

    def with_methods_to_save(self, ranks: int) -> Parts:
        methods = self.omitted_methods(ranks)
        if methods and not self.has_optimizer:
            is_sharded = dtensors.is_sharded(self.model)
            methods = [x for x in methods if is_sharded and traits_of(x).is_within_round]
        return self.with_methods(methods, _method_keys())

    def with_methods(self, methods: list[Any], keys: Iterable[str]) -> Parts:
        """Add `methods` to `state` under the `keys` that are free, as long as those last."""
        free_keys = (key for key in keys if key not in self.state)
        return replace(self, state={**self.state, **dict(zip(free_keys, methods, strict=False))})


def check_state_argument(state: object) -> None:
    """Raise UsageError unless it is None, or names objects that can be loaded in place."""
    if state is None:
        return
    if not isinstance(state, Mapping) or not all(isinstance(name, str) for name in state):
        hint = "give a dict of objects by name, such as {'meter': meter}"
        raise UsageError(f"state={state!r:.60}: {hint}")
    for name, item in state.items():
        if not is_stateful(item) and not isinstance(item, dict):
            raise UsageError(
                f"state[{name!r}] is a {type(item).__name__}, which cannot be loaded in place: "
                "put it into a dict, or give it state_dict() and load_state_dict()"
            )


def _split_schedulers(argument: Any) -> tuple[Any, dict[str, Any]]:
    """Return the first scheduler of a list, and the others under their keys in `state`."""
    if is_stateful(argument) or not isinstance(argument, list | tuple):
        return argument, {}
    further = {f"{FURTHER_SCHEDULER}{number}]": x for number, x in enumerate(argument) if number}
    check_state_argument(further)
    return next(iter(argument), None), further


def _given(**arguments: Any) -> dict[str, Any]:
    return {name: item for name, item in arguments.items() if item is not None}


def _method_keys() -> Iterator[str]:
    yield "method"
    for number in count(1):
        yield f"method[{number}]"
