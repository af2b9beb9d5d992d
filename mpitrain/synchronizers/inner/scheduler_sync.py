"""Keeps the learning-rate schedulers and the GradScaler of an optimizer equal on all ranks.

A rank that has run out of batches, or is slower than the others, calls them less often. It copies
their state from the leading rank before it trains again. The program names them with
`optimizer.register_state`. For released programs that do not, two deprecated fallbacks search the
heap and the call stack. Only one GradScaler is ever copied: others may serve other optimizers.
"""

import gc
import pickle
import sys
import weakref
from collections.abc import Callable, Iterable
from itertools import chain
from types import FrameType
from typing import Any

import torch
from torch.amp import GradScaler
from torch.optim.lr_scheduler import LRScheduler

from mpitrain.errors import MPITrainDeprecationWarning, ResultWarning, UsageError
from mpitrain.utils.torch_compat import (
    SCALED_STEP,
    SCALER_STEP,
    chained_schedulers,
    never_compile,
    scale_if_any,
)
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

    @never_compile
    def note_scaler(self) -> None:
        """Call it when a GradScaler is about to step the optimizer, or to skip the step."""
        self.may_scale = True
        self.active_scaler()

    def active_scaler(self) -> GradScaler | None:
        """Return the GradScaler of the step in progress, or None."""
        if isinstance(self.scaler, GradScaler):
            return self.scaler
        scaler = _calling_scaler()
        if scaler is not None:
            self._unregistered, self.may_scale = weakref.ref(scaler), True
        return scaler

    def state(self) -> tuple[list[Any], list[Any], dict[str, Any]]:
        """Return the arguments of `load`."""
        groups, objects = self._optimizer.param_groups, self._objects()
        options = [{key: group[key] for key in group if key != "params"} for group in groups]
        states = [(_name(item), _picklable(item.state_dict())) for item in objects]
        return options, states, self._unregistered_state()

    def load(self, options: list[Any], states: list[Any], scaler_state: dict[str, Any]) -> None:
        """Load what `state` has returned on another rank.

        Args:
            options: Those of each parameter group.
            states: The class name and the state of each object.
            scaler_state: That of a GradScaler that is not registered; empty if there is none.
        """
        objects = self._objects()
        if [_name(item) for item in objects] == [name for name, _ in states]:
            for item, (_, state) in zip(objects, states, strict=True):
                if state:
                    item.load_state_dict(state)
        else:
            _warn_not_loaded([name for name, _ in states])
        if scaler_state:
            self._load_unregistered(scaler_state)
        for group, theirs in zip(self._optimizer.param_groups, options, strict=True):
            group.update(theirs)

    def _registered(self) -> list[Any]:
        return [item for reference in self._references if (item := reference()) is not None]

    def _objects(self) -> list[Any]:
        """Return the registered objects, and the other schedulers unless those are complete."""
        registered = self._registered()
        if self.complete:
            return registered
        found = _search_schedulers(self._optimizer, registered)
        if found:
            _warn_deprecated(_name(found[0]))
        return registered + found

    def _unregistered_state(self) -> dict[str, Any]:
        """Return the state of the scaler that has stepped the optimizer, or of the only one."""
        if isinstance(self.scaler, GradScaler):
            return {}
        scaler = self._unregistered()
        if scaler is not None and scaler.is_enabled():
            _warn_deprecated("GradScaler")
        elif not self.complete:
            # The program may unscale and step by itself. No warning: it may be another optimizer's.
            scaler = _only(_search_scalers())
        return {} if scaler is None else dict(scaler.state_dict())

    def _load_unregistered(self, state: dict[str, Any]) -> None:
        scaler = self._unregistered()
        if scaler is None:  # this rank has had no batch, so among several its own is still unused
            scalers = _search_scalers()
            scaler = _only(scalers) or _only([x for x in scalers if scale_if_any(x) is None])
        if scaler is None:
            _warn_not_loaded(["GradScaler"])
        else:
            scaler.load_state_dict(state)


def _only(scalers: list[GradScaler]) -> GradScaler | None:
    return scalers[0] if len(scalers) == 1 else None


def _warn_not_loaded(names: list[str]) -> None:
    warn(
        "this rank has made fewer steps, and cannot tell which of its objects are to take over "
        f"the state of the leading rank's {names}: {REGISTER} on all ranks",
        ResultWarning,
    )


def _warn_deprecated(name: str) -> None:
    text = f"searching the program for the {name} is deprecated: {REGISTER}"
    warn(text, MPITrainDeprecationWarning)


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


def _search_schedulers(optimizer: torch.optim.Optimizer, registered: list[Any]) -> list[Any]:
    """Return the unregistered schedulers of `optimizer` by class name, without their parts.

    Ranks may find several of one class in different orders, so those must be registered.
    """
    groups = optimizer.param_groups  # shared with its wrappers
    found = _search_heap(LRScheduler)
    ours = [item for item in found if getattr(item.optimizer, "param_groups", None) is groups]
    parts = chain.from_iterable(map(chained_schedulers, ours))  # their state is in their owner's
    covered = set(map(id, chain(registered, parts)))
    return sorted((item for item in ours if id(item) not in covered), key=_name)


def _search_scalers() -> list[GradScaler]:
    return list(filter(GradScaler.is_enabled, _search_heap(GradScaler)))


def _search_heap(base: type) -> list[Any]:
    """Return the instances of `base`, in an order that may differ between ranks.

    Takes about 10 ms, and misses objects after gc.freeze(). gc.get_objects() would hold the tuples
    that other threads are building, which then fail.
    """
    classes = [base]
    for kind in classes:  # the loop appends to it
        subclasses: list[type] = kind.__subclasses__()
        classes += [subclass for subclass in subclasses if subclass not in classes]
    return [item for item in gc.get_referrers(*classes) if issubclass(type(item), base)]


def _calling_scaler() -> GradScaler | None:
    """Return the GradScaler whose step() is on the call stack."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code is SCALER_STEP or frame.f_code is SCALED_STEP:
            scaler: GradScaler = frame.f_locals["self"]
            return scaler
        frame = frame.f_back
    return None
