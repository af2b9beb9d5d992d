"""Finds the settings of optimizers and schedulers that a load overrides, and can keep them.

Training moves some values, such as a rate under ReduceLROnPlateau. A checkpoint records those as
they were at the start, in {"start": {name: value}, "complete": bool} for each object. The record
is complete if the objects had been given to `load`. All other values are compared directly.
"""

import copy
import warnings
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.utils.weak import WeakIdKeyDictionary

from mpitrain.checkpoint.contents.names import unwrapped_optimizer, unwrapped_scheduler
from mpitrain.checkpoint.experiment import NOT_OPTIONS, SHOWN
from mpitrain.checkpoint.settings import plain
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.utils.optimizer_list import has_known_step, members_of

# Entries in the state of torch's schedulers that are not settings.
PROGRESS = {"last_epoch", "_step_count", "_last_lr", "T_cur", "T_i", "_is_initial"}
PROGRESS |= {"best", "num_bad_epochs", "cooldown_counter", "_get_lr_called_within_step"}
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
        if isinstance(unwrapped_scheduler(item), Optimizer | LRScheduler):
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
    if records is None:
        records = {each.label: each.record for each in objects if each.record["complete"]}
    schedulers = [each for each in objects if not each.is_optimizer]
    for each in objects:
        each.compare(records.get(each.label, {}), scheduled=bool(schedulers))
    for each in objects if keep else ():
        each.keep(scheduled=any(scheduler.groups is each.groups for scheduler in schedulers))
    for groups in {id(each.groups): each.groups for each in schedulers if keep}.values():
        _replay([each for each in objects if each.groups is groups])
    for each in objects:
        each.remember()
    phrases = [text for each in objects for text in each.describe(unknown=bool(keep))]
    if phrases and warns and keep is not False:
        text = (
            "keep_settings=True leaves these as saved, because the checkpoint does not record "
            "whether training moved them: %s. To change one, assign it after load()"
            if keep
            else "load() overrides settings of the program: %s. Pass keep_settings=True to use "
            "the program's, or keep_settings=False to accept the checkpoint's"
        )
        LOG.warning(text, "; ".join(phrases[:SHOWN]))


class Settings:
    """The settings of one optimizer or scheduler, as they are when this object is created."""

    def __init__(self, label: str, item: Any) -> None:
        self.label, self.item = label, item
        self.is_optimizer = label != "scheduler" and hasattr(item, "param_groups")
        self.state = self._read()
        self.rates = [copy.copy(group.get("lr")) for group in self.groups]
        self._places = dict(_places(self.state))
        self._values = self._saved = _values(self.state)
        self.changed: Values = {}  # by name, the value with which the saved run began
        self._unknown: list[str] = []
        self._start: Values = {}
        self.record = {"start": self._moved(), "complete": item in _last_load}
        if item in _last_load:  # a rollback: the program's values are still those of its start
            self._values = self._values | self._moved()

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

    def _moved(self) -> Values:
        """Return the first values of what has changed during the run."""
        if self.item in _last_load:
            own, loaded, start = _last_load[self.item]
            return {k: x for k, x in own.items() if self._values.get(k) != loaded.get(k)} | start
        defaults = getattr(self.item, "defaults", {}) if self.is_optimizer else {}
        rates = {name: repr(x) for name, x in self._values.items() if name.endswith(".lr")}
        if "lr" not in defaults or len(set(rates.values())) != 1 or "initial_lr" in self.groups[0]:
            return {}
        return dict.fromkeys(rates, _plain(defaults["lr"]))

    def compare(self, record: Values, scheduled: bool) -> None:
        self._saved, self._start = _values(self._read()), dict(record.get("start", {}))
        for name, value in self._values.items():
            saved = self._saved.get(name, value)
            if value in (saved, self._start.get(name, saved)):
                continue
            if record.get("complete") or name in self._start or self._is_fixed(name, scheduled):
                self.changed[name] = self._start.get(name, saved)
            else:
                self._start[name] = value
                self._unknown.append(name)

    def _is_fixed(self, name: str, scheduled: bool) -> bool:
        """Say whether torch's optimizers and schedulers leave this value alone."""
        if not self.is_optimizer:
            return type(self.item).__module__ == LRScheduler.__module__
        group, key = self._places[name]
        if key == "lr":
            return not scheduled or "initial_lr" in self.groups[0]
        cycles = key in ("betas", "momentum") and "max_momentum" in group
        return not cycles and has_known_step(getattr(self.item, "inner", self.item))

    def keep(self, scheduled: bool) -> None:
        """Write the changed values back. A scheduled rate changes in proportion."""
        state = {"param_groups": self.groups} if self.is_optimizer else self._read()
        places = dict(_places(state))
        for name, old in self.changed.items():
            (target, key), value = places[name], self._places[name][0][places[name][1]]
            if name in self._start:
                self._start[name] = self._values[name]
            if key == "lr" and "initial_lr" in target:
                target["initial_lr"] = value
            scales = key == "lr" and self.is_optimizer and (scheduled or "initial_lr" in target)
            target[key] = value * (target[key] / old) if scales and old else value
        if self.changed and not self.is_optimizer:
            self.item.load_state_dict(state)

    def remember(self) -> None:
        with suppress(TypeError):  # it may not take weak references
            _last_load[self.item] = self._values, _values(self._read()), self._start

    def describe(self, unknown: bool) -> Iterator[str]:
        saved = {name: self._saved[name] for name in self._unknown} if unknown else self.changed
        for name, value in saved.items():
            if not name.endswith(".base_lrs"):  # it repeats the optimizer's rate
                own = f"{self._values[name]!r:.60} in the program"
                yield f"{self.label}{name} is {own} and {value!r:.60} in the checkpoint"


def _replay(objects: list[Settings]) -> None:
    """Step an optimizer's changed schedulers from their start to the saved position.

    Most compute each rate from the last, so a cosine that has reached 0 would stay there.
    """
    schedulers = [each for each in objects if not each.is_optimizer]
    for item in (each.item for each in schedulers):
        if isinstance(item, ReduceLROnPlateau) or not has_known_step(item):
            return
    changed = [x for each in objects for x in each.changed if not each.is_optimizer or "lr" in x]
    # A state dict does not show whether a function has changed.
    functions = [x for each in schedulers for x in _values(each.state) if x.endswith("lr_lambdas")]
    counts = [_position(each.item.state_dict()) - _position(each.state) for each in schedulers]
    if not (changed or functions) or min(counts) < 0:
        return
    for group, rate in zip(schedulers[0].groups, schedulers[0].rates, strict=True):
        group["lr"] = rate
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that the optimizer has not stepped
        for each, count in zip(schedulers, counts, strict=True):
            each.item.load_state_dict(each.state)
            for _ in range(count):
                each.item.step()


def _position(state: Values) -> int:
    return int(state["last_epoch"]) if "last_epoch" in state else _position(state["_schedulers"][0])


def _places(state: Any, prefix: str = "") -> Iterator[tuple[str, Place]]:
    for key, value in state.items():
        if type(value) is list and set(map(type, value)) == {dict} and key != "lr_lambdas":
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
    """Copy the containers, which a load may change in place. Other objects may be large."""
    if type(value) is dict:
        return {key: _copy(item) for key, item in value.items()}
    return list(map(_copy, value)) if type(value) is list else value
