"""Finds the settings of optimizers and schedulers that a load overrides, and can keep them.

Training moves some values, such as a rate under ReduceLROnPlateau. So a checkpoint records for each
object "start", the first values of what has moved, and "saved", the current values of all that was
followed. That begins at the first `load`. Without one, "start" has only the default rate.
"""

import warnings
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau
from torch.utils.weak import WeakIdKeyDictionary

from mpitrain.checkpoint.contents.names import unwrapped_optimizer, unwrapped_scheduler
from mpitrain.checkpoint.experiment import NOT_OPTIONS, SHOWN
from mpitrain.checkpoint.settings import plain
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.utils.optimizer_list import has_known_step, members_of

# Entries in the state of torch's schedulers that are not settings.
PROGRESS = {"last_epoch", "_step_count", "_last_lr", "T_cur", "T_i", "_is_initial"}
PROGRESS |= {"best", "num_bad_epochs", "cooldown_counter", "_get_lr_called_within_step"}
OVERRIDDEN = (
    "load() overrides settings of the program: %s. Pass keep_settings=True to use the program's, "
    "or keep_settings=False to accept the checkpoint's"
)
UNKNOWN = (
    "load() uses these saved values, as the checkpoint does not record whether training moved "
    "them: %s. If you have changed one, assign it after load()"
)
NOT_REPLAYED = (
    "load() keeps these settings, but cannot compute the rate that their schedule has at this "
    "step: %s. The saved rate continues, even if it is 0; in this start, assign it after load()"
)
Values = dict[str, Any]
Place = tuple[dict[str, Any], str]  # a value's dict and key
_last_load = WeakIdKeyDictionary()  # see `Settings.remember`


def record(parts: Mapping[str, Any]) -> Values:
    """Return what a checkpoint of `parts` stores. Local."""
    return {each.label: each.record for each in settings_of(parts)}


def settings_of(parts: Mapping[str, Any]) -> list["Settings"]:
    """Return the current settings of the optimizers and schedulers in the arguments of `load`."""
    members = enumerate(members_of(parts["optimizer"]))
    items = {f"optimizer[{n}]" if n else "optimizer": each for n, each in members}
    items["scheduler"] = parts["scheduler"]
    for name, item in (parts.get("state") or {}).items():
        if name.startswith("scheduler["):  # see `with_schedulers`
            items[name] = item
        elif isinstance(unwrapped_scheduler(item), Optimizer | LRScheduler):
            items[f"state[{name!r}]"] = item
    found = []
    for label, item in items.items():
        with suppress(Exception):  # it may be None, or have no state before the first step
            found.append(Settings(label, unwrapped_scheduler(unwrapped_optimizer(item))))
    return found


def resolve(
    objects: list["Settings"], records: Values | None, keep: bool | None, warns: bool
) -> None:
    """Report or undo what a load has overridden. Without a checkpoint, `records` is None. Local."""
    schedulers = [each for each in objects if not each.is_optimizer]
    notes: dict[str, list[str]] = {OVERRIDDEN: [], UNKNOWN: [], NOT_REPLAYED: []}
    for each in objects if records is not None else ():
        each.compare((records or {}).get(each.label, {}), scheduled=bool(schedulers))
        notes[UNKNOWN] += each.describe(each.unknown | (each.likely_moved if keep else {}))
        if keep:
            each.keep(scheduled=any(x.groups is each.groups for x in schedulers))
        elif each.is_first:
            notes[OVERRIDDEN] += each.describe(each.changed)
    for each in schedulers if keep and records is not None else ():
        if not _set_rates(each, [x for x in objects if x.groups is each.groups and x is not each]):
            notes[NOT_REPLAYED] += each.describe(each.changed)
    for each in objects:
        each.remember()
    for text, phrases in notes.items():
        if phrases and warns and keep is not False:
            LOG.warning(text, "; ".join(phrases[:SHOWN]))


class Settings:
    """The settings of one optimizer or scheduler. The program's are those at its first load."""

    def __init__(self, label: str, item: Any) -> None:
        self.label, self.item = label, item
        self.is_optimizer = not label.startswith("scheduler") and hasattr(item, "param_groups")
        self.state, self.rates = self._read(), _copy([group.get("lr") for group in self.groups])
        self.changed: Values = {}  # by name, the value with which the saved run began
        self.unknown: Values = {}  # the saved values that differ, if the record is incomplete
        self.likely_moved: Values = {}  # likewise: counters, and rates that a scheduler has lowered
        now, self.is_first = _values(self.state), item not in _last_load
        self._places = dict(_places(self.state))
        self._start: Values = {}
        if self.is_first:
            rate = getattr(item, "defaults", {}).get("lr") if self.is_optimizer else None
            self.record = {"start": {x: _plain(rate) for x in now if x.endswith(".lr")}}
            return
        self.state, self.rates, loaded, start = _last_load[item]
        self._places.update(_places(self.state))
        own = _values(self.state)
        self._start = {k: x for k, x in own.items() if now.get(k) != loaded.get(k)} | start
        self.record = {"start": self._start, "saved": {k: now[k] for k in own if k in now}}

    @property
    def groups(self) -> Any:
        owner = self.item if self.is_optimizer else getattr(self.item, "optimizer", None)
        return getattr(owner, "param_groups", ())

    def _read(self) -> Values:
        if not self.is_optimizer:
            return dict(_copy(self.item.state_dict()))
        groups = [{k: x for k, x in each.items() if k not in NOT_OPTIONS} for each in self.groups]
        for options, group in zip(groups, self.groups, strict=True):
            options["lr"] = group.get("initial_lr", group.get("lr"))
        return {"param_groups": _copy(groups)}

    def _own(self, name: str) -> Any:
        owner, key = self._places[name]
        return _copy(owner[key])

    def compare(self, record: Values, scheduled: bool) -> None:
        self._start, starts = {}, record.get("start", {})
        for name, saved in _values(self._read()).items():
            if name not in self._places:
                continue
            value, (group, key) = _plain(self._own(name)), self._places[name]
            is_recorded = (name, saved) in record.get("saved", {}).items()  # those of rank 0
            if is_recorded and name in starts:
                self._start[name] = starts[name]
            if value in (saved, self._start.get(name, saved)):
                continue
            cycles = key in ("betas", "momentum") and "max_momentum" in group
            if not is_recorded and (cycles or (name, value) in starts.items()):
                self._start[name] = value
            elif (
                is_recorded
                or name not in record.get("saved", ())
                and self._is_fixed(key, scheduled)
            ):
                self.changed[name] = self._start.get(name, saved)
            else:
                self._start[name] = value
                is_lowered = key == "lr" and type(value) is type(saved) is float and saved < value
                is_progress = is_lowered or not value or value in (-1, "inf", "-inf")
                (self.likely_moved if is_progress else self.unknown)[name] = saved

    def _is_fixed(self, key: str, scheduled: bool) -> bool:
        """Say whether torch's optimizers and schedulers leave this value alone."""
        if not self.is_optimizer:
            return key == "base_lrs" or type(self.item).__module__ == LRScheduler.__module__
        if key == "lr":
            return not scheduled or "initial_lr" in self.groups[0]
        return has_known_step(getattr(self.item, "inner", self.item))

    def keep(self, scheduled: bool) -> None:
        """Write the changed values back. A scheduled rate changes in proportion."""
        state = {"param_groups": self.groups} if self.is_optimizer else self._read()
        places = dict(_places(state))
        for name, old in self.changed.items():
            (target, key), value = places[name], self._own(name)
            if name in self._start:
                self._start[name] = _plain(value)
            if key == "lr" and "initial_lr" in target:
                target["initial_lr"] = value
            scales = key == "lr" and self.is_optimizer and (scheduled or "initial_lr" in target)
            target[key] = value * (target[key] / old) if scales and old else value
        if self.changed and not self.is_optimizer:
            self.item.load_state_dict(state)

    def remember(self) -> None:
        with suppress(TypeError):  # it may not take weak references
            _last_load[self.item] = self.state, self.rates, _values(self._read()), self._start

    def describe(self, saved: Values) -> Iterator[str]:
        for name, value in saved.items():
            if not name.endswith(".base_lrs"):  # it repeats the optimizer's rate
                own = f"{_plain(self._own(name))!r:.60} in the program"
                yield f"{self.label}{name} is {own} and {value!r:.60} in the checkpoint"


def _set_rates(scheduler: Settings, others: list[Settings]) -> bool:
    """Set the rates that the program's schedule has at the saved position, or return False.

    `others` share its parameter groups. Most schedulers compute each rate from the last, so a
    cosine that has reached 0 would stay there. They are stepped again from their start.
    """
    item = scheduler.item
    if isinstance(item, ReduceLROnPlateau):
        return True
    if not has_known_step(item) or not all(each.is_optimizer for each in others):
        return False
    rates, count = _copy(scheduler.rates), 0
    if type(item) is LambdaLR:  # its state dict does not show whether a function has changed
        pairs = zip(item.base_lrs, item.lr_lambdas, strict=True)
        rates = [base * function(item.last_epoch) for base, function in pairs]
    elif not (scheduler.changed or any("lr" in name for x in others for name in x.changed)):
        return True
    elif (count := _position(item.state_dict()) - _position(scheduler.state)) < 0:
        return False
    else:
        item.load_state_dict(_copy(scheduler.state))
    for group, rate in zip(scheduler.groups, rates, strict=False):
        group["lr"] = rate
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that the optimizer has not stepped
        for _ in range(count):
            item.step()
    return True


def _position(state: Values) -> int:
    return int(state["last_epoch"]) if "last_epoch" in state else _position(state["_schedulers"][0])


def _places(state: Any, prefix: str = "") -> Iterator[tuple[str, Place]]:
    for key, value in state.items():
        if type(value) is list and set(map(type, value)) == {dict}:
            for index, each in enumerate(value):
                yield from _places(each, f"{prefix}.{key}[{index}]")
        elif type(value) is dict and set(map(type, value)) == {str}:
            yield from _places(value, f"{prefix}.{key}")
        elif key not in PROGRESS:
            yield f"{prefix}.{key}", (state, key)


def _values(state: Values) -> Values:
    return {name: _plain(owner[key]) for name, (owner, key) in _places(state)}


def _plain(value: Any) -> Any:
    if torch.is_tensor(value):  # a larger one is state
        value = value.item() if value.numel() == 1 else None
    return plain(value)


def _copy(value: Any) -> Any:
    """Copy containers and rates, which may change in place. Other objects may be large."""
    if torch.is_tensor(value) and value.numel() == 1:
        return value.detach().clone()
    if type(value) is dict:
        return {key: _copy(item) for key, item in value.items()}
    return list(map(_copy, value)) if type(value) is list else value
