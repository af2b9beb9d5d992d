"""Finds the settings of optimizers and schedulers that a load overrides, and keeps the edited.

The program's settings are those at its first `load`. `settings.compare` judges them against the
values with which the saved run began, and not against those that training has reached. For each
object, a checkpoint records:

    saved  the current values of all settings whose first value is known
    start  the first values of those that have moved since

A run that saved before any `load` has only "start", with the optimizer's defaults, and older
releases have no record. Then torch's own records serve: `initial_lr`, `base_lrs`, and the settings
of its schedulers, which are constant. Everything else is unknown.

Where a load has replaced a value of the program, what follows depends on the saved run's first one:

    the same  Training has moved the value, so the loaded one stays.
    another   The user has changed it. The program's value is written back, unless
              keep_settings=False.
    unknown   The loaded value stays. keep_settings=True warns, and writes the program's value back
              if no optimizer or scheduler can have moved it.
"""

import warnings
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau, SequentialLR
from torch.utils.weak import WeakIdKeyDictionary

from mpitrain.checkpoint.contents.names import unwrapped_optimizer, unwrapped_scheduler
from mpitrain.checkpoint.settings import (
    NO_RECORD,
    SettingVerdict,
    compare,
    conceal,
    group_options,
    plain,
    summarize,
)
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.errors import Mismatch
from mpitrain.utils.optimizer_list import has_known_step, members_of
from mpitrain.utils.torch_compat import chained_schedulers

# Entries in the state of torch's schedulers that are not settings.
PROGRESS = {"last_epoch", "_step_count", "_last_lr", "T_cur", "T_i", "_is_initial"}
PROGRESS |= {"best", "num_bad_epochs", "cooldown_counter", "_get_lr_called_within_step"}
LENGTHS = {"T_max", "total_steps"}  # after which the rate would rise again, or torch would raise
# The constants that they store in a parameter group. We read "lr" from its "initial_lr".
SCHEDULER_OPTIONS = {"lr", "max_lr", "min_lr", "max_momentum", "base_momentum"}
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
_first_loads = WeakIdKeyDictionary()  # a FirstLoad for each optimizer or scheduler


class FirstLoad(NamedTuple):
    """What an optimizer or a scheduler held before its first load, remembered for later ones."""

    state: Values  # a scheduler's state dict, or the options of an optimizer's groups
    rates: list[Any]  # of the parameter groups
    start: Values  # by name, the values with which the run began; each load updates them


def record(parts: Mapping[str, Any]) -> Values:
    """Return what a checkpoint of `parts` stores. Local."""
    return {each.label: each.record for each in settings_of(parts)}


def settings_of(parts: Mapping[str, Any]) -> list["Settings"]:
    """Return the current settings of the optimizers and schedulers in the arguments of `load`."""
    items = {}
    for number, optimizer in enumerate(members_of(parts["optimizer"])):
        label = f"optimizer[{number}]" if number else "optimizer"
        items[label] = optimizer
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
    """Undo what a load has overridden. Without a checkpoint, `records` is None. Local.

    keep: None for the settings that are known to be edited, True also for the unknown, or False.
    """
    notes: Notes = {UNRECORDED: [], NOT_REPLAYED: []}
    if records is not None:
        has_scheduler = any(not settings.is_optimizer for settings in objects)
        for settings in objects:
            settings.compare(records.get(settings.label, {}), has_scheduler=has_scheduler)
            if keep is None:
                settings.leave_unknown()
        if keep is not False:
            _undo_overrides(objects, notes, only_edited=keep is None)
    for settings in objects:
        settings.remember()
    for warning, phrases in notes.items():
        if phrases and warns:
            LOG.warning(warning, summarize(phrases))


def _undo_overrides(objects: list["Settings"], notes: Notes, only_edited: bool) -> None:
    """Write the program's settings back, then set the rates that follow from its schedules."""
    schedulers = [settings for settings in objects if not settings.is_optimizer]
    for settings in objects:
        for phrase in settings.describe(settings.changed):
            LOG.info("%s; the program's applies", phrase)
        is_scheduled = any(scheduler.groups is settings.groups for scheduler in schedulers)
        settings.keep(notes, scheduled=is_scheduled)
    for scheduler in schedulers:
        with_same_groups = [settings for settings in objects if settings.groups is scheduler.groups]
        others = [settings for settings in with_same_groups if settings is not scheduler]
        if not only_edited or scheduler.kept or _has_new_rate(others):
            _set_rates(scheduler, others, notes)
        elif all(other.is_optimizer for other in others):
            _follow_edited_function(scheduler)


def _follow_edited_function(scheduler: "Settings") -> None:
    """Set the rates of a LambdaLR whose function no longer gives those that it has set last.

    A function that still gives the first rates may read the position from a variable that the
    program has not restored yet.
    """
    active = _active_scheduler(scheduler.item)
    if type(active) is LambdaLR and _rates(scheduler.groups) == active.get_last_lr():
        rates = _evaluate_lambdas(active)
        if rates not in (active.get_last_lr(), scheduler.rates):
            _assign_rates(scheduler.groups, rates)


def _has_new_rate(optimizers: list["Settings"]) -> bool:
    return any("lr" in name for settings in optimizers for name in settings.kept)


class Settings:
    """The settings of one optimizer or scheduler. The program's are those at its first load.

    Create it before a load. After the load, call `compare`, then `keep` if the program's settings
    are to win, and `remember`. A setting's name is its path, such as ".param_groups[0].lr".
    """

    def __init__(self, label: str, item: Any) -> None:
        self.label = label
        self.item = item
        self.is_optimizer = not label.startswith("scheduler") and hasattr(item, "param_groups")
        self.is_first = item not in _first_loads
        state = self._read_state()
        self._current = _values(state)
        self._defaults = _plain_defaults(item)

        this_load = FirstLoad(state=state, rates=_rates(self.groups), start=self._current)
        first_load = _first_loads.get(item, this_load)
        self.state = first_load.state
        self.rates = first_load.rates
        self._start = first_load.start
        self._places = dict(_places(self.state))

        # The results of `compare`, by name.
        self.changed: Values = {}  # the value with which the saved run began
        self._assumed: Values = {}  # saved values without a record, which `keep` replaces
        self._unknown: Values = {}  # those which an optimizer or a scheduler may have moved

    @property
    def kept(self) -> Values:
        """The checkpoint's values that `keep` replaces."""
        return self.changed | self._assumed

    @property
    def record(self) -> Values:
        """What a checkpoint stores."""
        if self.is_first:
            keys = {name: key for name, (_, key) in self._places.items() if key in self._defaults}
            return {"start": {name: self._defaults[key] for name, key in keys.items()}}
        saved = {name: self._current[name] for name in self._start if name in self._current}
        moved = {name: self._start[name] for name in saved if self._start[name] != saved[name]}
        return {"start": moved, "saved": saved}

    @property
    def groups(self) -> Any:
        """The parameter groups of this optimizer, or of the one that this scheduler drives."""
        owner = self.item if self.is_optimizer else getattr(self.item, "optimizer", None)
        return getattr(owner, "param_groups", ())

    def _read_state(self) -> Values:
        if self.is_optimizer:
            return {"param_groups": _copy([group_options(group) for group in self.groups])}
        return _scheduler_state(self.item)

    def _program_value(self, name: str) -> Any:
        owner, key = self._places[name]
        return _copy(owner[key])

    def compare(self, record: Values, has_scheduler: bool) -> None:
        """Judge the program's settings against the checkpoint's `record`. Call it after a load."""
        self._start = {}
        for name, saved in _values(self._read_state()).items():
            if name not in self._places:
                continue
            program_value = _plain(self._program_value(name))
            self._start[name] = program_value
            if program_value == saved:  # the load has overridden nothing
                continue
            first_value = self._find_first_value(name, saved, record)
            verdict = compare(first_value, program_value)
            if verdict is SettingVerdict.CHANGED:
                self.changed[name] = first_value
                self._start[name] = first_value
            elif verdict is SettingVerdict.UNKNOWN:
                LOG.info(
                    "%s%s has no record; the checkpoint has %s", self.label, name, _shown(saved)
                )
                is_of_other_rank = name in record.get("saved", {})  # only rank 0 would be told
                if self._only_the_program_sets(name, has_scheduler) and not is_of_other_rank:
                    self._assumed[name] = saved
                    del self._start[name]  # so that keep_settings=True applies in a later start too
                else:
                    self._unknown[name] = saved

    def leave_unknown(self) -> None:
        """Let `keep` replace only what is known to be edited."""
        self._assumed, self._unknown = {}, {}

    def _find_first_value(self, name: str, saved: Any, record: Values) -> Any:
        """Return the value with which the saved run began, or NO_RECORD."""
        first_values = record.get("start", {})
        recorded_values = record.get("saved", {})
        if name in recorded_values:
            applies_to_this_rank = recorded_values[name] == saved  # the record is that of rank 0
            return first_values.get(name, saved) if applies_to_this_rank else NO_RECORD
        if self.is_optimizer:
            return self._infer_first_option(name, saved, first_values)
        # The settings of torch's schedulers are constant, and so is any scheduler's `base_lrs`.
        _, key = self._places[name]
        is_torch_scheduler = type(self.item).__module__ == LRScheduler.__module__
        if is_torch_scheduler or key == "base_lrs":
            return saved
        return NO_RECORD

    def _infer_first_option(self, name: str, saved: Any, first_values: Values) -> Any:
        """Return the first value of an optimizer's option that is not among the recorded ones."""
        program_group, key = self._places[name]
        program_value = _plain(program_group[key])
        # The constants that a scheduler has stored in the loaded groups are their own record.
        if key in SCHEDULER_OPTIONS and "initial_lr" in self.groups[0]:
            return saved
        # A cyclic scheduler sets the momentum or the first beta, so these count as unchanged.
        if "max_momentum" in program_group:
            if key == "momentum":
                return program_value
            if key == "betas":
                return [program_value[0], *saved[1:]]
        # A run that saved before any load has recorded only its defaults.
        if program_value == self._defaults.get(key, NO_RECORD):
            return first_values.get(name, NO_RECORD)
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
        state = {"param_groups": self.groups} if self.is_optimizer else self._read_state()
        places = dict(_places(state))
        for name, replaced in self.kept.items():
            owner, key = places[name]
            value = self._program_value(name)
            self._start[name] = _plain(value)
            if key == "lr":
                self._keep_rate(owner, value, replaced, scheduled)
            else:
                owner[key] = value
        if self.kept and not self.is_optimizer:
            self.item.load_state_dict(state)

    def check_length(self) -> None:
        """Raise Mismatch if an edit has made this schedule end before its loaded position."""
        places = dict(_places(self._read_state())) if self.changed else {}
        for name in self.changed:
            owner, key = places[name]
            if key in LENGTHS and owner[key] < owner.get("last_epoch", 0) <= self.changed[name]:
                raise Mismatch(
                    f"{self.label}{name} is {owner[key]}, but the checkpoint has taken "
                    f"{owner['last_epoch']} of its {self.changed[name]} steps: give a longer "
                    "schedule, or continue the saved one with keep_settings=False. The objects "
                    "are already loaded"
                )

    def _keep_rate(self, group: Values, rate: Any, replaced: Any, scheduled: bool) -> None:
        """Make `rate` the first rate of `group`, in place of `replaced`."""
        has_initial_rate = "initial_lr" in group
        if has_initial_rate:
            group["initial_lr"] = rate
        follows_schedule = self.is_optimizer and (scheduled or has_initial_rate)
        if follows_schedule and replaced:  # a first rate of 0 gives no proportion
            group["lr"] = rate * (group["lr"] / replaced)
        else:
            group["lr"] = rate

    def remember(self) -> None:
        """Store the program's settings for this object's later loads and saves."""
        with suppress(TypeError):  # it may not take weak references
            _first_loads[self.item] = FirstLoad(self.state, self.rates, self._start)

    def describe(self, saved: Values, note: str = "") -> list[str]:
        return [
            f"{self.label}{name} is {_shown(_plain(self._program_value(name)))} in the program and "
            f"{_shown(value)} in the checkpoint{note}"
            for name, value in saved.items()
            if not name.endswith(".base_lrs")  # it repeats the optimizer's rate
        ]


def _set_rates(scheduler: Settings, others: list[Settings], notes: Notes) -> None:
    """Set the rates that the program's schedule has at the saved position.

    `others` share its parameter groups. Most schedulers compute each rate from the last, so a
    cosine that has reached 0 would stay there. They are stepped again from their start. A state
    dict does not show whether a function has changed, so functions are always evaluated.
    """
    if isinstance(scheduler.item, ReduceLROnPlateau):
        return
    scheduler.check_length()
    if not _can_replay(scheduler, others):
        notes[NOT_REPLAYED] += scheduler.describe(scheduler.kept)
        return

    if scheduler.kept or _has_new_rate(others):
        if type(scheduler.item) is LambdaLR:
            _assign_rates(scheduler.groups, _evaluate_lambdas(scheduler.item))
        else:
            _replay(scheduler)
        return

    active = _active_scheduler(scheduler.item)
    if type(active) is LambdaLR:
        _assign_rates(scheduler.groups, _evaluate_lambdas(active))
    elif any("lr_lambdas" in name for name, _ in _places(active.state_dict())):
        _check_saved_rates(scheduler, notes)


def _evaluate_lambdas(scheduler: LambdaLR) -> list[Any]:
    pairs = zip(scheduler.base_lrs, scheduler.lr_lambdas, strict=True)
    return [base_rate * function(scheduler.last_epoch) for base_rate, function in pairs]


def _check_saved_rates(scheduler: Settings, notes: Notes) -> None:
    """Note if a replay of the schedule gives other rates than the saved ones, which stay.

    This is for functions that give only a factor on the last rate. There, a changed function looks
    like a rate that the training loop has set.
    """
    saved_rates = _rates(scheduler.groups)
    saved_state = _copy(scheduler.item.state_dict())
    _replay(scheduler)
    rates = _rates(scheduler.groups)
    if rates != saved_rates:
        notes[UNRECORDED].append(
            f"the rates are {rates} by the program's {scheduler.label} and {saved_rates} in "
            "the checkpoint (using the checkpoint's)"
        )
    scheduler.item.load_state_dict(saved_state)
    _assign_rates(scheduler.groups, saved_rates)


def _can_replay(scheduler: Settings, others: list[Settings]) -> bool:
    """Return whether it is torch's, alone on its optimizer, and not ahead of the checkpoint."""
    if not (has_known_step(scheduler.item) and all(each.is_optimizer for each in others)):
        return False
    with suppress(LookupError):  # a subclass may have another state
        return _position(_scheduler_state(scheduler.item)) >= _position(scheduler.state)
    return False


def _replay(scheduler: Settings) -> None:
    """Reset a scheduler to the program's first state, and step it to the loaded position."""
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
    """Return the step count in a scheduler's state. A ChainedScheduler has its first member's."""
    if "last_epoch" in state:
        return int(state["last_epoch"])
    return _position(state["_schedulers"][0])


def _places(state: Any, prefix: str = "") -> Iterator[tuple[str, Place]]:
    """Yield the name and the place of each setting, through nested dicts and lists of dicts."""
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


def _plain_defaults(item: Any) -> Values:
    return {key: _plain(value) for key, value in getattr(item, "defaults", {}).items()}


def _shown(value: Any) -> str:
    """Text may be a secret."""
    return f"{conceal(value)!r:.60}"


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
