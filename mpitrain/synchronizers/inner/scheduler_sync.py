"""Keeps the learning-rate schedulers and the GradScaler of an optimizer equal on all ranks.

A rank that has run out of batches, or is slower than the others, calls them less often. It copies
their state from the leading rank before it trains again. The program names them with `scaler=`,
`optimizer.register_state` or `Checkpoints.load`.

One that it has not named cannot be copied, but leaves a trace on the optimizer: a scheduler of
torch sets `initial_lr`, and `GradScaler.step` reads `_step_supports_amp_scaling`.
"""

import pickle
import weakref
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
from torch.amp import GradScaler

from mpitrain.errors import ResultWarning, UsageError
from mpitrain.utils.checkpointable import HasStateDict
from mpitrain.utils.refusals import refuse
from mpitrain.utils.torch_compat import never_compile
from mpitrain.utils.user_code import warn

REGISTER = "call optimizer.register_state(scheduler, scaler) on all ranks"
BEHIND = "this rank has made fewer steps than the leading one"


class LeaderState(NamedTuple):
    """What a rank that has made fewer steps copies."""

    options: list[dict[str, Any]]  # of each parameter group
    names: list[str]  # of the registered objects' classes
    states: list[dict[str, Any] | None]  # of those objects; None if it cannot be sent
    lacks_scaler: bool  # whether a GradScaler that is not registered has stepped the optimizer


class SchedulerSync:
    """The schedulers and the scaler of the torch `optimizer`. No method communicates."""

    def __init__(self, optimizer: torch.optim.Optimizer, scaler: Any = None) -> None:
        self.complete = False  # whether the program has registered all its schedulers
        self.scaler = scaler
        self._optimizer = optimizer
        self._is_scaled = False  # whether a GradScaler has stepped the optimizer
        self._references: list[Callable[[], HasStateDict | None]] = []
        if isinstance(scaler, GradScaler):
            self.add([scaler])

    def add(self, objects: Iterable[object]) -> None:
        """Register `objects`, except None and those that are registered already."""
        for item in objects:
            if item is None or any(item is other for other in self._registered()):
                continue
            if not (hasattr(item, "state_dict") and hasattr(item, "load_state_dict")):
                raise UsageError(
                    f"register_state({item!r:.60}): pass objects with state_dict() "
                    "and load_state_dict(), such as a scheduler or a GradScaler"
                )
            self._references.append(_reference(item))
            if self.scaler is None and isinstance(item, GradScaler):
                self.scaler = item

    @never_compile
    def note_scaler(self) -> None:
        """Call it when a GradScaler is about to step the optimizer, or to skip the step."""
        self._is_scaled = True

    def require_scaler(self) -> None:
        """Raise UsageError if a GradScaler steps the optimizer, and we were not given it."""
        if self._is_scaled and self.scaler is None:
            raise UsageError(
                "this compressor needs the loss scale for its residuals or threshold: pass the "
                "GradScaler, DistributedOptimizer(..., scaler=scaler)"
            )

    def state(self) -> LeaderState:
        """Return the arguments of `load`."""
        groups, objects = self._optimizer.param_groups, self._registered()
        return LeaderState(
            options=[{key: group[key] for key in group if key != "params"} for group in groups],
            names=[_name(item) for item in objects],
            states=[_picklable(item.state_dict()) for item in objects],
            lacks_scaler=self._is_scaled and self.scaler is None,
        )

    def load(
        self,
        options: list[dict[str, Any]],
        names: list[str],
        states: list[dict[str, Any] | None],
        lacks_scaler: bool,
    ) -> None:
        """Load the `LeaderState` of another rank."""
        if lacks_scaler:
            refuse("unregistered_state", f"{BEHIND}, and its loss scale may differ: {REGISTER}")
        if self._lacks_scheduler():
            self._check_rates(options)
        self._load_objects(names, states)
        for group, theirs in zip(self._optimizer.param_groups, options, strict=True):
            group.update(theirs)

    def _registered(self) -> list[HasStateDict]:
        return [item for reference in self._references if (item := reference()) is not None]

    def _lacks_scheduler(self) -> bool:
        """Return whether the optimizer has a scheduler of torch, and none is registered."""
        if self.complete or any(item is not self.scaler for item in self._registered()):
            return False
        return any("initial_lr" in group for group in self._optimizer.param_groups)

    def _check_rates(self, options: list[dict[str, Any]]) -> None:
        """Raise if the rates show that the scheduler is behind; equal ones prove nothing."""
        own = [float(group["lr"]) for group in self._optimizer.param_groups]
        leading = [float(group["lr"]) for group in options]
        if own != leading:
            refuse(
                "unregistered_state",
                f"{BEHIND}, and its scheduler has reached the rates {own} instead of {leading}: "
                f"{REGISTER}",
            )
        else:
            warn(
                f"{BEHIND}. If its scheduler steps with the batches, it is behind: {REGISTER}",
                ResultWarning,
            )

    def _load_objects(self, names: list[str], states: list[dict[str, Any] | None]) -> None:
        objects = self._registered()
        if [_name(item) for item in objects] != names:
            warn(
                f"{BEHIND}, and cannot tell which of its objects are to take over the state of "
                f"that rank's {names}: {REGISTER}",
                ResultWarning,
            )
            return
        for item, state in zip(objects, states, strict=True):
            if state:
                item.load_state_dict(state)


def _reference(item: Any) -> Callable[[], HasStateDict | None]:
    """Return a weak reference if possible: a scheduler would keep its optimizer alive."""
    try:
        return weakref.ref(item)
    except TypeError:
        return lambda: item


def _name(item: object) -> str:
    return type(item).__qualname__


def _picklable(state: dict[str, Any]) -> dict[str, Any] | None:
    """Return `state`, or None if it cannot be sent because it holds a lambda, for example."""
    try:
        pickle.dumps(state)
    except Exception:  # a class may raise anything
        return None
    return state
