"""Compares the settings of a program with those of an earlier start.

`Checkpoints`, the framework adapters and shared runs each fill a `SettingsRecord`, store its
`values`, and `compare` it with those that an earlier start has stored. A setting is what the
program had at its start, and not what training has made of it. There are three verdicts:

    EQUAL    Both values are the same.
    CHANGED  Both values are known, and differ. Only this can justify a warning or a refusal.
    UNKNOWN  There is no record, or the value is an object that JSON cannot describe. This is
             logged, and the load restores what torch would.

Each setting has a `Policy`, which says what follows from a change. A `Difference` words it.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from mpitrain.checkpoint.setting_values import CLASS, CONCEALED, SKETCH, conceal, plain

UNSET = "(not set)"  # a key that a recorded dict lacks
NO_RECORD: Any = object()  # a setting that the earlier start has not recorded
SHOWN = 20  # differences in a message
DIGEST = re.compile(rf"'[0-9a-f]{{16}}'|{CONCEALED.pattern}|\{SKETCH}")  # it tells a reader nothing
OPTION_NAME = re.compile(r"[a-z_]+\d{0,2}")  # a key that a message may show, unless it is new


class SettingVerdict(enum.IntEnum):
    """A setting has the highest verdict of its parts."""

    EQUAL = 0
    UNKNOWN = 1
    CHANGED = 2


class Refused(enum.Enum):
    """Whether a finished run refuses a change, because its model is not what the program trains."""

    NEVER = 0
    IF_FLOAT = 2  # among a program's own values, those are rates, weights or thresholds
    ALWAYS = 3
    # Older pickles of a Lightning strategy hold the numbers 0 to 3 or, by Python's version, names.
    IF_NAMED = NEVER
    IN_SWEEP = IF_FLOAT

    @classmethod
    def _missing_(cls, value: object) -> Refused | None:
        return cls.NEVER if value == 1 else None


class OnResume(enum.Enum):
    """What becomes of a change if training continues."""

    APPLIES = enum.auto()
    REAPPLIED = enum.auto()  # the load overrides it, and `apply_edits` undoes that
    MIXES = enum.auto()  # refused, unless a checkpoint is named: it is other data or another model
    REFUSED = enum.auto()  # unless the program has named a checkpoint of another directory
    OVERRIDDEN = 2  # REAPPLIED, as older pickles of a Lightning strategy name it


class Policy(NamedTuple):
    """What follows if a setting has changed."""

    refused: Refused = Refused.NEVER
    on_resume: OnResume = OnResume.APPLIES
    scales: bool = False  # it may follow the size of the job, and is then not refused
    per_rank: bool = False  # it describes one rank, so it is unknown in a job of another size
    private: bool = False  # it may hold a secret, so its text is recorded as digests


class Difference(NamedTuple):
    """A setting, or a part of one, that is not known to be equal."""

    part: str  # the path within the setting, such as "[0].lr"; empty for the whole
    verdict: SettingVerdict
    recorded: Any
    current: Any
    setting: str = ""
    policy: Policy = Policy()
    follows_size: bool = False  # the size of the job has changed too, which may be the reason

    @property
    def is_refused(self) -> bool:
        """Whether the policy refuses this change."""
        if self.follows_size:
            return False
        if self.policy.refused is Refused.IF_FLOAT:
            kinds = {type(self.recorded), type(self.current)}
            return float in kinds and kinds <= {float, int}
        return self.policy.refused is Refused.ALWAYS

    def __str__(self) -> str:
        name = self.setting + self.part
        if self.verdict is SettingVerdict.UNKNOWN:
            return f"{name} has no record, or cannot be compared"
        values = f"was {self.recorded!r:.100} and is {self.current!r:.100}"
        return f"{name} {'has changed' if DIGEST.search(values) else values}"


class SettingsComparison(NamedTuple):
    """The differences between two starts. Every other setting is equal."""

    changed: list[Difference]
    unknown: list[Difference]

    def verdict(self, setting: str) -> SettingVerdict:
        verdicts = [each.verdict for each in self.changed + self.unknown if each.setting == setting]
        return max(verdicts, default=SettingVerdict.EQUAL)


class SettingsRecord:
    """The settings of one start. `values` holds them by name, as the JSON to store."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self._policies: dict[str, Policy] = {}
        self._keys: dict[str, str] = {}  # of the dicts in private settings, by their digests

    def add(self, values: Mapping[str, Any], policy: Policy) -> None:
        """Add settings, or replace those of the same names."""
        for name, value in plain(values).items():
            self.values[name] = conceal(value, self._keys) if policy.private else value
            self._policies[name] = policy

    def compare(self, recorded: Mapping[str, Any], is_resized: bool = False) -> SettingsComparison:
        """Compare each setting with the `values` of an earlier start.

        is_resized: Whether that was a job of another size.
        """
        found = [
            difference
            for name in self.values
            for difference in self._compare_setting(name, recorded.get(name, NO_RECORD), is_resized)
        ]
        return SettingsComparison(
            changed=[each for each in found if each.verdict is SettingVerdict.CHANGED],
            unknown=[each for each in found if each.verdict is SettingVerdict.UNKNOWN],
        )

    def _compare_setting(self, name: str, recorded: Any, is_resized: bool) -> Iterator[Difference]:
        policy = self._policies[name]
        if is_resized and policy.per_rank:
            recorded = NO_RECORD
        if policy.private:
            recorded = conceal(recorded)  # older releases have recorded the text itself
        for difference in _differences(recorded, self.values[name]):
            yield difference._replace(
                part=self._reveal_keys(difference),
                setting=name,
                policy=policy,
                follows_size=is_resized and policy.scales,
            )

    def _reveal_keys(self, difference: Difference) -> str:
        """Return its `part` with the keys that look like options, if both starts have them."""

        def reveal(concealed: re.Match[str]) -> str:
            key = self._keys.get(concealed[0], "")
            is_last = concealed.end() == len(difference.part)
            is_new = is_last and difference.recorded == UNSET
            return key if OPTION_NAME.fullmatch(key) and not is_new else concealed[0]

        return CONCEALED.sub(reveal, difference.part)


def has_changed(recorded: Any, current: Any) -> bool:
    """Return whether two results of `plain` are known to differ."""
    return any(each.verdict is SettingVerdict.CHANGED for each in _differences(recorded, current))


def summarize(changes: Sequence[object]) -> str:
    """Join differences for a message."""
    phrases = list(map(str, changes[:SHOWN]))
    if len(changes) > SHOWN:
        phrases.append(f"and {len(changes) - SHOWN} more")
    return "; ".join(phrases)


def _differences(recorded: Any, current: Any, part: str = "") -> Iterator[Difference]:
    """Yield the parts of a setting that are changed or unknown."""
    if recorded is NO_RECORD or _is_same_opaque_class(recorded, current):
        yield Difference(part, SettingVerdict.UNKNOWN, recorded, current)
        return
    old, new = _without_class(recorded), _without_class(current)
    if isinstance(old, dict) and isinstance(new, dict) and SKETCH in old.keys() & new.keys():
        (first, _), (second, tolerance) = old[SKETCH], new[SKETCH]
        if abs(first - second) > tolerance:
            yield Difference(part, SettingVerdict.CHANGED, old, new)
    elif isinstance(old, dict) and isinstance(new, dict) and old.keys() & new.keys():
        for key in old | new:
            yield from _differences(old.get(key, UNSET), new.get(key, UNSET), f"{part}.{key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from _differences(*pair, f"{part}[{index}]" if len(new) > 1 else part)
    elif old != new:
        yield Difference(part, SettingVerdict.CHANGED, old, new)


def _is_same_opaque_class(recorded: Any, current: Any) -> bool:
    if isinstance(current, dict) and CLASS in current:
        return recorded in ({CLASS: current[CLASS]}, current[CLASS])  # f4c27bb stored the bare name
    return False


def _without_class(value: Any) -> Any:
    if isinstance(value, dict) and CLASS in value:
        return value.get("value", value[CLASS])
    return value
