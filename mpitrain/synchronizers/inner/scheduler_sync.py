"""Keeps the learning-rate schedulers and the GradScaler of an optimizer equal on all ranks.

A rank that has run out of batches, or is slower than the others, calls them less often. It copies
their state from the leading rank before it trains again. The program names them with
`optimizer.register_state`. For released programs that do not, two deprecated fallbacks search the
heap and the call stack; they are at the end of this file.
"""

import gc
import pickle
import sys
import weakref
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any

import torch
from torch.amp import GradScaler
from torch.optim.lr_scheduler import LRScheduler

from mpitrain.errors import MPITrainDeprecationWarning, ResultWarning, UsageError
from mpitrain.utils.torch_compat import SCALED_STEP, SCALER_STEP
from mpitrain.utils.user_code import warn

REGISTER = "call optimizer.register_state(scheduler, scaler)"


class SchedulerSync:
    """The schedulers and the scaler of the torch `optimizer`. No method communicates."""

    def __init__(self, optimizer: torch.optim.Optimizer, scaler: Any = None) -> None:
        self.complete = False  # whether the program has registered them all
        self.may_scale = False  # whether `active_scaler` is worth calling in every step
        self._optimizer, self.scaler = optimizer, scaler  # the scaler is passed or registered
        self._references: list[Callable[[], Any]] = []
        self._unregistered: Callable[[], Any] = lambda: None  # a scaler that has called step()
        self.add([scaler] if isinstance(scaler, GradScaler) else [])

    def add(self, objects: Iterable[Any]) -> None:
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
            if isinstance(item, GradScaler):
                self.scaler, self.may_scale = self.scaler or item, True

    def require_scaler(self) -> None:
        if self.scaler is None:
            raise UsageError(
                "this compressor needs the loss scale for its residuals or threshold: pass the "
                "GradScaler, DistributedOptimizer(..., scaler=scaler)"
            )

    def active_scaler(self) -> GradScaler | None:
        """Return the GradScaler of the step in progress, or None."""
        if isinstance(self.scaler, GradScaler):
            return self.scaler
        scaler = _calling_scaler()
        if scaler is not None:
            self._unregistered, self.may_scale = weakref.ref(scaler), True
        return scaler

    def state(self) -> tuple[list[Any], list[Any]]:
        """Return the options of each parameter group, and (class name, state) of each object."""
        groups, objects = self._optimizer.param_groups, self._all()
        options = [{key: group[key] for key in group if key != "params"} for group in groups]
        scheduled = any("initial_lr" in group for group in groups)
        if scheduled and all(isinstance(item, GradScaler) for item in objects):
            warn(
                "the optimizer has a scheduler that is not registered, so ranks that made fewer "
                f"steps cannot catch up with its schedule: {REGISTER}",
                ResultWarning,
            )
        return options, [(_name(item), _picklable(item.state_dict())) for item in objects]

    def load(self, options: list[Any], states: list[Any]) -> None:
        """Load what `state` has returned on another rank."""
        objects = self._all()
        if [_name(item) for item in objects] == [name for name, _ in states]:
            for item, (_, state) in zip(objects, states, strict=True):
                if state:
                    item.load_state_dict(state)
        else:
            warn(
                f"this rank has {[_name(item) for item in objects]} and cannot load the state of "
                f"the leading rank's {[name for name, _ in states]}: {REGISTER} on all ranks",
                ResultWarning,
            )
        for group, theirs in zip(self._optimizer.param_groups, options, strict=True):
            group.update(theirs)

    def _registered(self) -> list[Any]:
        return [item for reference in self._references if (item := reference()) is not None]

    def _all(self) -> list[Any]:
        registered = self._registered()
        candidates = [self._unregistered()] if self.complete else _search_heap(self._optimizer)
        known = {id(None), *map(id, registered)}
        found = [item for item in candidates if id(item) not in known]
        if found:
            text = f"searching the program for the {_name(found[0])} is deprecated: {REGISTER}"
            warn(text, MPITrainDeprecationWarning)
        return registered + found


def _reference(item: Any) -> Callable[[], Any]:
    """Return a weak reference if possible: a scheduler would keep its optimizer alive."""
    try:
        return weakref.ref(item)
    except TypeError:
        return lambda: item


def _name(item: Any) -> str:
    return type(item).__qualname__


def _picklable(state: dict[str, Any]) -> dict[str, Any] | None:
    """Return `state`, or None if it cannot be sent because it holds a lambda, for example."""
    try:
        pickle.dumps(state)
    except Exception:  # a class may raise anything
        return None
    return state


# -- deprecated fallbacks; do not extend -----------------------------------------------------------


def _search_heap(optimizer: torch.optim.Optimizer) -> list[Any]:
    """Return the schedulers of `optimizer` and all scalers, in the same order on all ranks.

    Takes about 10 ms, and misses objects after gc.freeze(). gc.get_objects() would hold the tuples
    that other threads are building, which then fail.
    """
    kinds = LRScheduler, GradScaler
    classes: list[type] = list(kinds)
    for kind in classes:  # the loop appends to it
        subclasses: list[type] = kind.__subclasses__()
        classes += [subclass for subclass in subclasses if subclass not in classes]
    found = [item for item in gc.get_referrers(*classes) if issubclass(type(item), kinds)]
    groups = optimizer.param_groups  # shared with its wrappers
    scalers = [item for item in found if not isinstance(item, LRScheduler)]
    schedulers = [item for item in found if isinstance(item, LRScheduler)]
    ours = [item for item in schedulers if getattr(item.optimizer, "param_groups", None) is groups]
    return sorted(ours + scalers, key=_name)


def _calling_scaler() -> GradScaler | None:
    """Return the GradScaler whose step() is on the call stack."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code is SCALER_STEP or frame.f_code is SCALED_STEP:
            scaler: GradScaler = frame.f_locals["self"]
            return scaler
        frame = frame.f_back
    return None
