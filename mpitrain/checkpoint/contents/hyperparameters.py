"""Finds the settings of optimizers and schedulers that a load overrides, and keeps the edited.

The program's settings are those at its first `load`. A `SettingsRecord` compares them with the
values with which the saved run began, and not with those that training has reached. For each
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

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau
from torch.utils.weak import WeakIdKeyDictionary

from mpitrain.checkpoint.contents.names import unwrapped_optimizer, unwrapped_scheduler
from mpitrain.checkpoint.contents.schedule_rates import (
    LoadedSchedule,
    Values,
    copy_state,
    rates_of,
    scheduler_state,
)
from mpitrain.checkpoint.setting_values import group_options, plain
from mpitrain.checkpoint.settings import (
    NO_RECORD,
    Policy,
    SettingsRecord,
    SettingVerdict,
    summarize,
)
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.errors import Mismatch
from mpitrain.utils.checkpointable import (
    inner_optimizer,
    is_optimizer,
    optimizer_defaults,
    optimizer_of,
)
from mpitrain.utils.optimizer_list import has_known_step, members_of
from mpitrain.utils.torch_compat import chained_schedulers

# Entries in the state of torch's schedulers that are not settings.
PROGRESS = {"last_epoch", "_step_count", "_last_lr", "T_cur", "T_i", "_is_initial"}
PROGRESS |= {"best", "num_bad_epochs", "cooldown_counter", "_get_lr_called_within_step"}
LENGTHS = {"T_max", "total_steps"}  # after which the rate would rise again, or torch would raise
# The constants that they store in a parameter group. We read "lr" from its "initial_lr".
SCHEDULER_OPTIONS = {"lr", "max_lr", "min_lr", "max_momentum", "base_momentum"}
UNRECORDED = (
    "keep_settings=True cannot tell whether you or training changed these values, from the "
    "checkpoint to the program: %s. If load() uses the wrong one, assign the other after it in "
    "this start"
)
NOT_REPLAYED = (
    "load() keeps these settings, but cannot compute the rate that their schedule has at this "
    "step: %s. The saved rate continues, even if it is 0; in this start, assign it after load()"
)
PRIVATE = Policy(private=True)  # text may be a secret
Notes = dict[str, list[str]]  # the phrases for each warning
Place = tuple[dict[str, Any], str]  # a value's dict and key
_first_loads = WeakIdKeyDictionary()  # a FirstLoad for each optimizer or scheduler


class FirstLoad(NamedTuple):
    """What an optimizer or a scheduler held before its first load, remembered for later ones."""

    state: Values  # a scheduler's state dict, or the options of an optimizer's groups
    rates: list[Any]  # of the parameter groups
    start: Values  # by name, the values with which the run began; each load updates them


class Hyperparameters:
    """The settings of a program's optimizers and schedulers, as they are now. All calls are local.

    For a save, store its `record`. For a load, create it before, and call `resolve` afterwards.

    Args:
        optimizer: One, several or None.
        schedulers: In their order; one may be None.
        state: Other objects by name, among which may be more of both.
    """

    def __init__(
        self, optimizer: Any, schedulers: Sequence[Any], state: Mapping[str, Any] | None = None
    ) -> None:
        items = _numbered("optimizer", members_of(optimizer)) | _numbered("scheduler", schedulers)
        for name, item in (state or {}).items():
            if name.startswith("scheduler["):  # see `parts.FURTHER_SCHEDULER`
                items[name] = item
            elif isinstance(unwrapped_scheduler(item), Optimizer | LRScheduler):
                items[f"state[{name!r}]"] = item
        self._objects: list[_Settings] = []
        for label, item in items.items():
            with suppress(Exception):  # it may be None, or have no state before the first step
                item = unwrapped_scheduler(unwrapped_optimizer(item))
                self._objects.append(_Settings(label, item))
        self._schedulers = [each for each in self._objects if not each.is_optimizer]

    def record(self) -> Values:
        """Return what a checkpoint stores."""
        return {each.label: each.record for each in self._objects}

    def remember(self) -> None:
        """Note that the run begins with these settings, for later loads and saves."""
        for settings in self._objects:
            settings.remember()

    def resolve(self, records: Values | None, keep: bool | None, warns: bool) -> None:
        """Undo what a load has overridden.

        Args:
            records: The checkpoint's `record`; None if nothing was loaded.
            keep: None for the settings that are known to be edited, True also for the unknown,
                False for none.
            warns: Whether this rank logs the warnings.
        """
        notes: Notes = {UNRECORDED: [], NOT_REPLAYED: []}
        if records is not None:
            for settings in self._objects:
                settings.compare(records.get(settings.label, {}), bool(self._schedulers))
                if keep is None:
                    settings.leave_unknown()
            if keep is not False:
                self._write_back(notes)
                self._follow_schedules(notes, only_edited=keep is None)
        self.remember()
        for warning, phrases in notes.items():
            if phrases and warns:
                LOG.warning(warning, summarize(phrases))

    def apply_edits(self, records: Values | None, is_edited: bool, warns: bool) -> None:
        """`resolve` a framework's load, whose checkpoint may have no `records`.

        is_edited: Whether `Experiment.find_edits` has found any. Without `records`, that is the
        only proof.
        """
        keep = True if records is None and is_edited else None
        self.resolve(records or {}, keep, warns)

    def _write_back(self, notes: Notes) -> None:
        for settings in self._objects:
            for phrase in settings.describe(settings.changed):
                LOG.info("%s; the program's applies", phrase)
            is_scheduled = any(each.groups is settings.groups for each in self._schedulers)
            settings.keep(notes, scheduled=is_scheduled)

    def _follow_schedules(self, notes: Notes, only_edited: bool) -> None:
        """Set the rates that follow from the settings that were written back."""
        for scheduler in self._schedulers:
            sharing = [each for each in self._objects if each.groups is scheduler.groups]
            others = [each for each in sharing if each is not scheduler]
            is_alone = all(other.is_optimizer for other in others)
            has_new_rate = any("lr" in name for other in others for name in other.kept)
            is_edited = bool(scheduler.kept) or has_new_rate
            if is_edited or not only_edited:
                _set_rates(scheduler, notes, is_edited=is_edited, is_alone=is_alone)
            elif is_alone:
                scheduler.schedule.follow_edited_function()


def _numbered(label: str, items: Sequence[Any]) -> Values:
    return {f"{label}[{number}]" if number else label: item for number, item in enumerate(items)}


def _set_rates(scheduler: _Settings, notes: Notes, is_edited: bool, is_alone: bool) -> None:
    """Set the rates that the program's schedule has at the saved position.

    is_alone: Whether no other scheduler drives its optimizer.
    """
    if isinstance(scheduler.item, ReduceLROnPlateau):
        return
    scheduler.check_length()
    schedule = scheduler.schedule
    if not (is_alone and schedule.can_replay()):
        notes[NOT_REPLAYED] += scheduler.describe(scheduler.kept)
    elif is_edited:
        schedule.recompute_rates()
    elif type(schedule.active) is LambdaLR:
        schedule.evaluate_function()
    elif any("lr_lambdas" in name for name, _ in _places(schedule.active.state_dict())):
        # The function gives a factor on the last rate. An edit of it looks like a rate that the
        # training loop has set, so the saved rates stay.
        name = f"the rate of {scheduler.label}"
        replayed = SettingsRecord()
        replayed.add({name: list(map(_plain, schedule.replayed_rates()))}, PRIVATE)
        changes = replayed.compare({name: list(map(_plain, rates_of(scheduler.groups)))}).changed
        notes[UNRECORDED] += [f"{change} (using the checkpoint's)" for change in changes]


def scheduler_settings(scheduler: Any) -> Values:
    """Return the settings that a load would replace, by names such as ".T_max".

    They are unknown if reading them would run the program's own `state_dict`.
    """
    scheduler = unwrapped_scheduler(scheduler)
    if not _has_torch_state_dict(scheduler):
        return {}
    places = _places(scheduler_state(scheduler))
    return {name: _readable(owner[key]) for name, (owner, key) in places if key != "base_lrs"}


def _has_torch_state_dict(scheduler: Any) -> bool:
    method = getattr(type(scheduler), "state_dict", None)
    is_torch = getattr(method, "__module__", None) == LRScheduler.__module__
    return is_torch and all(map(_has_torch_state_dict, chained_schedulers(scheduler)))


class _Settings:
    """The settings of one optimizer or scheduler. The program's are those at its first load.

    Create it before a load. After the load, call `compare`, then `keep` if the program's settings
    are to win, and `remember`. A setting's name is its path, such as ".param_groups[0].lr".
    """

    def __init__(self, label: str, item: Any) -> None:
        self.label = label
        self.item = item
        self.is_optimizer = not label.startswith("scheduler") and is_optimizer(item)
        self.is_first = item not in _first_loads
        state = self._read_state()
        self._current = _values(state)
        self._defaults = _plain_defaults(item)

        this_load = FirstLoad(state=state, rates=rates_of(self.groups), start=self._current)
        first_load = _first_loads.get(item, this_load)
        self.state = first_load.state
        self.rates = first_load.rates
        self._start = first_load.start
        self._places = dict(_places(self.state))

        # The results of `compare`, by name.
        self._overridden = SettingsRecord()  # the program's values that the load has replaced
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
        owner = self.item if self.is_optimizer else optimizer_of(self.item)
        return owner.param_groups if is_optimizer(owner) else ()

    @property
    def schedule(self) -> LoadedSchedule:
        return LoadedSchedule(
            self.item, self.groups, first_state=self.state, first_rates=self.rates
        )

    def _read_state(self) -> Values:
        if self.is_optimizer:
            return {"param_groups": copy_state([group_options(group) for group in self.groups])}
        return scheduler_state(self.item)

    def _program_value(self, name: str) -> Any:
        owner, key = self._places[name]
        return copy_state(owner[key])

    def compare(self, record: Values, has_scheduler: bool) -> None:
        """Judge the program's settings against the checkpoint's `record`. Call it after a load."""
        loaded = _values(self._read_state())
        self._start = {x: _plain(self._program_value(x)) for x in loaded if x in self._places}
        overridden = {name: value for name, value in self._start.items() if value != loaded[name]}
        self._overridden.add(overridden, PRIVATE)

        first_values = {x: self._find_first_value(x, loaded[x], record) for x in overridden}
        comparison = self._overridden.compare(first_values)
        for name in overridden:
            verdict = comparison.verdict(name)
            is_of_other_rank = name in record.get("saved", {})  # only rank 0 would be told
            if verdict is SettingVerdict.EQUAL:  # training has moved it
                continue
            if verdict is SettingVerdict.CHANGED:
                self.changed[name] = self._start[name] = first_values[name]
            elif self._only_the_program_sets(name, has_scheduler) and not is_of_other_rank:
                self._assumed[name] = loaded[name]
                del self._start[name]  # so that keep_settings=True applies in a later start too
            else:
                self._unknown[name] = loaded[name]
        for phrase in self.describe(self._assumed | self._unknown):
            LOG.info("%s, but its first value has no record", phrase)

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
        return self.is_optimizer and has_known_step(inner_optimizer(self.item))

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
        """Say how the program's values differ from the `saved` ones."""
        return [
            f"{self.label}{change}{note}"
            for change in self._overridden.compare(saved).changed
            if not change.setting.endswith(".base_lrs")  # it repeats the optimizer's rate
        ]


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
    return {key: _plain(value) for key, value in optimizer_defaults(item).items()}


def _readable(value: Any) -> Any:
    return _plain(sorted(value.elements()) if type(value) is Counter else value)  # of milestones


def _plain(value: Any) -> Any:
    if torch.is_tensor(value):  # a larger one is state
        value = value.item() if value.numel() == 1 else None
    return plain(value)
