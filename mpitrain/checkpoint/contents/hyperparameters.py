"""Finds the settings of optimizers and schedulers that a load overrides, and can keep them.

The program's settings are those at its first `load`. `settings.compare` judges them against the
values with which the saved run began, and not against those that training has reached. For each
object, a checkpoint records:

    saved  the current values of all settings whose first value is known
    start  the first values of those that have moved since

A run that saved before any `load` has only "start", with the optimizer's default rate, and older
releases have no record. Then torch's own records serve: `initial_lr`, `base_lrs`, and the settings
of its schedulers, which are constant. Everything else is unknown.
"""

import warnings
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau, SequentialLR
from torch.utils.weak import WeakIdKeyDictionary

from mpitrain.checkpoint.contents.names import unwrapped_optimizer, unwrapped_scheduler
from mpitrain.checkpoint.settings import (
    NO_RECORD,
    SettingVerdict,
    compare,
    group_options,
    plain,
    summarize,
)
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.utils.optimizer_list import has_known_step, members_of
from mpitrain.utils.torch_compat import chained_schedulers

# Entries in the state of torch's schedulers that are not settings.
PROGRESS = {"last_epoch", "_step_count", "_last_lr", "T_cur", "T_i", "_is_initial"}
PROGRESS |= {"best", "num_bad_epochs", "cooldown_counter", "_get_lr_called_within_step"}
# The constants that they store in a parameter group. We read "lr" from its "initial_lr".
SCHEDULER_OPTIONS = {"lr", "max_lr", "min_lr", "max_momentum", "base_momentum"}
OVERRIDDEN = (
    "load() overrides settings of the program: %s. Pass keep_settings=True to use the program's, "
    "or keep_settings=False to accept the checkpoint's"
)
UNRECORDED = (
    "keep_settings=True cannot tell whether you or training changed these values: %s. If load() "
    "uses the wrong one, assign the other after it in this start"
)
NOT_REPLAYED = (
    "load() keeps these settings, but cannot compute the rate that their schedule has at this "
    "step: %s. The saved rate continues, even if it is 0; in this start, assign it after load()"
)
Values = dict[str, Any]
Notes = dict[str, list[str]]  # the phrases for each warning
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
    for name, item in parts["state"].items():
        if name.startswith("scheduler["):  # see `with_schedulers`
            items[name] = item
        elif isinstance(unwrapped_scheduler(item), Optimizer | LRScheduler):
            items[f"state[{name!r}]"] = item
    found = []
    for label, item in items.items():
        with suppress(Exception):  # it may be None, or have no state before the first step
            found.append(Settings(label, unwrapped_scheduler(unwrapped_optimizer(item))))
    return found


def scheduler_settings(scheduler: Any) -> Values:
    """Return the settings that a load would replace, by names such as ".T_max".

    They are unknown if reading them would run the program's own `state_dict`.
    """
    scheduler = unwrapped_scheduler(scheduler)
    if not _has_torch_state_dict(scheduler):
        return {}
    places = _places(_scheduler_state(scheduler))
    return {name: _readable(owner[key]) for name, (owner, key) in places if key != "base_lrs"}


def _has_torch_state_dict(scheduler: Any) -> bool:
    method = getattr(type(scheduler), "state_dict", None)
    is_torch = getattr(method, "__module__", None) == LRScheduler.__module__
    return is_torch and all(map(_has_torch_state_dict, chained_schedulers(scheduler)))


def resolve(
    objects: list["Settings"], records: Values | None, keep: bool | None, warns: bool
) -> None:
    """Report or undo what a load has overridden. Without a checkpoint, `records` is None. Local."""
    notes: Notes = {OVERRIDDEN: [], UNRECORDED: [], NOT_REPLAYED: []}
    schedulers = [each for each in objects if not each.is_optimizer]
    if records is not None:
        for each in objects:
            each.compare(records.get(each.label, {}), has_scheduler=bool(schedulers))
            if keep:
                each.keep(notes, scheduled=any(x.groups is each.groups for x in schedulers))
            elif each.is_first:
                notes[OVERRIDDEN] += each.describe(each.changed)
        for each in schedulers if keep else ():
            others = [x for x in objects if x.groups is each.groups and x is not each]
            _set_rates(each, others, notes)
    for each in objects:
        each.remember()
    for text, phrases in notes.items():
        if phrases and warns and keep is not False:
            LOG.warning(text, summarize(phrases))


class Settings:
    """The settings of one optimizer or scheduler. The program's are those at its first load."""

    def __init__(self, label: str, item: Any) -> None:
        self.label, self.item = label, item
        self.is_optimizer = not label.startswith("scheduler") and hasattr(item, "param_groups")
        self.is_first = item not in _last_load
        self.changed: Values = {}  # by name, the value with which the saved run began
        self._assumed: Values = {}  # saved values without a record, which `keep` replaces
        self._unknown: Values = {}  # those which an optimizer or a scheduler may have moved
        state = self._read()
        self._now = _values(state)
        first = state, _rates(self.groups), self._now
        self.state, self.rates, self._start = _last_load.get(item, first)
        self._places = dict(_places(self.state))
        self._default_rate = _plain(getattr(item, "defaults", {}).get("lr"))

    @property
    def kept(self) -> Values:
        """The checkpoint's values that `keep` replaces."""
        return self.changed | self._assumed

    @property
    def record(self) -> Values:
        """What a checkpoint stores."""
        if self.is_first:
            rates = [name for name in self._now if name.endswith(".lr")]
            return {"start": dict.fromkeys(rates, self._default_rate)}
        saved = {name: self._now[name] for name in self._start if name in self._now}
        moved = {name: self._start[name] for name in saved if self._start[name] != saved[name]}
        return {"start": moved, "saved": saved}

    @property
    def groups(self) -> Any:
        owner = self.item if self.is_optimizer else getattr(self.item, "optimizer", None)
        return getattr(owner, "param_groups", ())

    def _read(self) -> Values:
        if self.is_optimizer:
            return {"param_groups": _copy([group_options(group) for group in self.groups])}
        return _scheduler_state(self.item)

    def _own(self, name: str) -> Any:
        owner, key = self._places[name]
        return _copy(owner[key])

    def compare(self, record: Values, has_scheduler: bool) -> None:
        """Judge the program's settings. Call it after the load."""
        self._start = {}
        for name, saved in _values(self._read()).items():
            if name not in self._places:
                continue
            self._start[name] = own = _plain(self._own(name))
            if own == saved:  # the load has overridden nothing
                continue
            first = self._first_value(name, saved, record)
            verdict = compare(first, own)
            if verdict is SettingVerdict.CHANGED:
                self.changed[name] = self._start[name] = first
            elif verdict is SettingVerdict.UNKNOWN:
                LOG.info("%s%s has no record; the checkpoint has %r", self.label, name, saved)
                is_of_other_rank = name in record.get("saved", {})  # only rank 0 would be told
                if self._only_the_program_sets(name, has_scheduler) and not is_of_other_rank:
                    self._assumed[name] = saved
                    del self._start[name]  # so that keep_settings=True applies in a later start too
                else:
                    self._unknown[name] = saved

    def _first_value(self, name: str, saved: Any, record: Values) -> Any:
        """Return the value with which the saved run began, or NO_RECORD."""
        (group, key), starts = self._places[name], record.get("start", {})
        if name in record.get("saved", {}):
            is_own = record["saved"][name] == saved  # the record is that of rank 0
            return starts.get(name, saved) if is_own else NO_RECORD
        if not self.is_optimizer:
            is_torch = type(self.item).__module__ == LRScheduler.__module__
            return saved if is_torch or key == "base_lrs" else NO_RECORD
        own = _plain(group[key])
        if key in SCHEDULER_OPTIONS and "initial_lr" in self.groups[0]:
            return saved
        if key == "lr" and own == self._default_rate:
            return starts.get(name, NO_RECORD)
        if key in ("momentum", "betas") and "max_momentum" in group:  # the scheduler sets it
            return own if key == "momentum" else [own[0], *saved[1:]]
        return NO_RECORD

    def _only_the_program_sets(self, name: str, has_scheduler: bool) -> bool:
        """Return whether no optimizer or scheduler can have moved this value."""
        if name.endswith(".lr"):
            return not has_scheduler
        return self.is_optimizer and has_known_step(getattr(self.item, "inner", self.item))

    def keep(self, notes: Notes, scheduled: bool) -> None:
        """Write the program's values back. A scheduled rate changes in proportion."""
        notes[UNRECORDED] += self.describe(self._assumed, " (using the program's)")
        notes[UNRECORDED] += self.describe(self._unknown, " (using the checkpoint's)")
        state = {"param_groups": self.groups} if self.is_optimizer else self._read()
        places = dict(_places(state))
        for name, old in self.kept.items():
            (target, key), value = places[name], self._own(name)
            self._start[name] = _plain(value)
            if key == "lr" and "initial_lr" in target:
                target["initial_lr"] = value
            scales = key == "lr" and self.is_optimizer and (scheduled or "initial_lr" in target)
            target[key] = value * (target[key] / old) if scales and old else value
        if self.kept and not self.is_optimizer:
            self.item.load_state_dict(state)

    def remember(self) -> None:
        with suppress(TypeError):  # it may not take weak references
            _last_load[self.item] = self.state, self.rates, self._start

    def describe(self, saved: Values, note: str = "") -> list[str]:
        return [
            f"{self.label}{name} is {_plain(self._own(name))!r:.60} in the program and "
            f"{value!r:.60} in the checkpoint{note}"
            for name, value in saved.items()
            if not name.endswith(".base_lrs")  # it repeats the optimizer's rate
        ]


def _set_rates(scheduler: Settings, others: list[Settings], notes: Notes) -> None:
    """Set the rates that the program's schedule has at the saved position.

    `others` share its parameter groups. Most schedulers compute each rate from the last, so a
    cosine that has reached 0 would stay there. They are stepped again from their start. A state
    dict does not show whether a function has changed, so functions are always evaluated. Where one
    gives only a factor, a changed function looks like a rate set by hand, so the saved rate stays.
    """
    item, saved_rates = scheduler.item, _rates(scheduler.groups)
    if isinstance(item, ReduceLROnPlateau):
        return
    if not _can_replay(scheduler, others):
        notes[NOT_REPLAYED] += scheduler.describe(scheduler.kept)
        return
    is_changed = scheduler.kept or any("lr" in name for each in others for name in each.kept)
    active = item if is_changed else _active_scheduler(item)
    if type(active) is LambdaLR:
        pairs = zip(active.base_lrs, active.lr_lambdas, strict=True)
        _assign_rates(scheduler.groups, [base * f(active.last_epoch) for base, f in pairs])
    elif is_changed:
        _replay(scheduler)
    elif any("lr_lambdas" in name for name, _ in _places(active.state_dict())):
        saved_state = _copy(item.state_dict())
        _replay(scheduler)
        if (rates := _rates(scheduler.groups)) != saved_rates:  # or the loop has set them
            notes[UNRECORDED].append(
                f"the rates are {rates} by the program's {scheduler.label} and {saved_rates} in "
                "the checkpoint (using the checkpoint's)"
            )
        item.load_state_dict(saved_state)
        _assign_rates(scheduler.groups, saved_rates)


def _can_replay(scheduler: Settings, others: list[Settings]) -> bool:
    """Return whether it is torch's, alone on its optimizer, and not ahead of the checkpoint."""
    if not (has_known_step(scheduler.item) and all(each.is_optimizer for each in others)):
        return False
    with suppress(LookupError):  # a subclass may have another state
        return _position(_scheduler_state(scheduler.item)) >= _position(scheduler.state)
    return False


def _replay(scheduler: Settings) -> None:
    item = scheduler.item
    count = _position(item.state_dict()) - _position(scheduler.state)
    item.load_state_dict(_copy(scheduler.state))
    _assign_rates(scheduler.groups, _copy(scheduler.rates))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that the optimizer has not stepped
        for _ in range(count):
            item.step()


def _rates(groups: Any) -> list[Any]:
    return [_copy(group.get("lr")) for group in groups]


def _assign_rates(groups: Any, rates: list[Any]) -> None:
    for group, rate in zip(groups, rates, strict=False):
        group["lr"] = rate


def _active_scheduler(scheduler: Any) -> Any:
    """Return the scheduler itself, or the member of a `SequentialLR` whose turn it is."""
    if type(scheduler) is not SequentialLR or not chained_schedulers(scheduler):
        return scheduler
    index = bisect_right(scheduler.state_dict()["_milestones"], scheduler.last_epoch)
    return _active_scheduler(chained_schedulers(scheduler)[index])


def _scheduler_state(scheduler: Any) -> Values:
    state = scheduler.state_dict()
    return _copy(dict(state)) if isinstance(state, Mapping) else {}  # only a dict names settings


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


def _readable(value: Any) -> Any:
    return _plain(sorted(value.elements()) if type(value) is Counter else value)  # of milestones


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
