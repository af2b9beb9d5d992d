"""The record of an experiment, by which both adapters judge whether a checkpoint is of this run.

A record is {"values": {name: JSON, see `settings`}, "ranks": their number}. It holds no sample:
reading one could open a file that the loader's workers would then share. `settings` says
which values have changed, and each setting's `Policy` says what follows from that.

The file `_restart.json` beside a finished run tells whether a later start is an automatic restart
of the program that finished it. It holds {"requeued": true} if a later stage has stopped for a
requeue, and otherwise the restart counts and the command line of that program.
"""

from __future__ import annotations

import enum
import json
import os
import re
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy
import torch
from torch.utils import data

from mpitrain.checkpoint.contents.hyperparameters import scheduler_settings
from mpitrain.checkpoint.settings import (
    NO_RECORD,
    UNSET,
    SettingVerdict,
    attribute,
    differences,
    digest,
    options_of,
    plain,
    summarize,
)
from mpitrain.errors import Mismatch, MPITrainUserWarning, ResultWarning, UsageError
from mpitrain.runtime import launch
from mpitrain.utils import filesystem
from mpitrain.utils.log import get_logger
from mpitrain.utils.user_code import warn

LOG = get_logger(__name__)
MAIN_OPTIONS = {f"optimizer.{name}" for name in ("lr", "weight_decay", "momentum", "betas")}
RESTART = "_restart.json"  # Trainer does not upload a file of this name
COMMAND_LINE = "the command line"  # the names of its options end with this
INDEX_LISTS = (list, tuple, range, numpy.ndarray, torch.Tensor)
_results: Counter[str] = Counter()  # calls of `train` or `fit` that have returned, by directory


class Refused(enum.IntEnum):
    """When a finished run refuses a change. Each level includes the cases of the lower ones."""

    ALWAYS = 3
    IN_SWEEP = 2  # with new values on the command line, or in the process that finished the run
    IF_NAMED = 1  # with `experiment=`
    NEVER = 0


class OnResume(enum.Enum):
    """What becomes of a change if training continues."""

    APPLIES = enum.auto()
    OVERRIDDEN = enum.auto()  # by the checkpoint
    MIXES = enum.auto()  # the weights or the position belong to other data or another model
    REFUSED = enum.auto()  # unless the program has named a checkpoint of another directory


class Policy(NamedTuple):
    """What follows if a setting has changed."""

    refused: Refused = Refused.NEVER
    on_resume: OnResume = OnResume.APPLIES
    scales: bool = False  # it may follow the number of ranks, and is then not refused
    per_rank: bool = False  # it describes one rank, so it is unknown on another number of ranks


class Change(NamedTuple):
    """A known difference from the saved run."""

    text: str
    policy: Policy
    setting: str = ""

    def __str__(self) -> str:
        return self.text


def check_name(experiment: Any) -> str:
    """Return the argument `experiment` as JSON text. Raises UsageError."""
    try:
        value = json.loads(json.dumps(experiment, allow_nan=False))
    except (TypeError, ValueError) as error:
        raise UsageError(
            f"experiment={experiment!r:.100}: {error}; give a JSON value, such as {{'fold': 2}}"
        ) from None
    return json.dumps(value, sort_keys=True)


def note_result(directory: Any, writes: bool = True) -> None:
    """Record that the run in `directory` has returned its result. One rank `writes`."""
    directory = os.path.realpath(directory)
    _results[directory] += 1
    if writes:
        counts = launch.restart_counts()
        _write_restart(directory, counts and {"counts": counts, "command": _command_line()})


def note_requeue(writes: bool) -> None:
    """Record in each run that this program has finished that it exits to be started again."""
    for directory in _results if writes else ():
        _write_restart(directory, {"requeued": True})
    _results.clear()


def _write_restart(directory: str, content: Mapping[str, Any]) -> None:
    path = Path(directory, RESTART)
    with suppress(OSError):  # without the file, a restart is judged like any other start
        path.unlink(missing_ok=True)
        if content and _results[directory] == 1:  # else the first call would get the last's result
            filesystem.replace_file(path, json.dumps(content).encode())


def is_restart(directory: Any) -> bool:
    """Return whether this is an automatic restart of the program that finished the run there."""
    path = Path(directory, RESTART)
    try:
        filesystem.revalidate(path)
        old = json.loads(filesystem.read_file(path))
    except (OSError, ValueError):
        return False
    if old.get("command") != _command_line():
        return bool(old.get("requeued"))
    return launch.is_restart_of(old["counts"])


def count_results(directory: Any) -> int:
    """Return how many runs in `directory` this process has finished."""
    return _results[os.path.realpath(directory)]


class Experiment:
    """The settings of this start. `name` is the program's `experiment`. Local."""

    def __init__(self, name: Any, model: torch.nn.Module, ranks: int) -> None:
        self.record: dict[str, Any] = {"values": {}, "ranks": ranks}
        self._policies: dict[str, Policy] = {}
        self._is_named = name is not None
        self.add({"experiment": check_name(name)}, Refused.ALWAYS, OnResume.REFUSED)
        trains = bytes(param.requires_grad for param in model.parameters())
        summary = f"{sum(trains)} of {len(trains)} (digest {digest(trains)})"
        self.add({"the set of trainable parameters": summary}, Refused.IF_NAMED)
        self.add(_command_line())

    def add(
        self,
        values: Mapping[str, Any],
        refused: Refused = Refused.NEVER,
        on_resume: OnResume = OnResume.APPLIES,
        *,
        scales: bool = False,
        per_rank: bool = False,
    ) -> None:
        """Add settings. The other arguments are their `Policy`."""
        self.record["values"].update(plain(values))
        self._policies.update(dict.fromkeys(values, Policy(refused, on_resume, scales, per_rank)))

    def add_optimizers(self, optimizers: Sequence[Any], ignore: tuple[str, ...] = ()) -> None:
        """Add their classes and options, except the options that are named in `ignore`."""
        self.add({"optimizers": [type(each).__name__ for each in optimizers]}, Refused.ALWAYS)
        options = {name: x for name, x in options_of(optimizers).items() if name not in ignore}
        for name, value in options.items():
            refused = Refused.IN_SWEEP if name in MAIN_OPTIONS else Refused.IF_NAMED
            self.add({name: value}, refused, OnResume.OVERRIDDEN, scales=True)

    def add_schedulers(self, schedulers: Sequence[Any], refused: Refused) -> None:
        """Add their classes, which are `refused`, and their settings."""
        self.add({"schedulers": [type(each).__name__ for each in schedulers]}, refused)
        self.add(schedules_of(schedulers), Refused.NEVER, OnResume.OVERRIDDEN)

    def add_data(self, name: str, length: int | None, parts: Sequence[Any]) -> None:
        """Add a dataset's length, and the indices in `parts`: itself and its samplers."""
        if length is not None:
            lengths = {f"the length of {name}": length}
            self.add(lengths, Refused.ALWAYS, OnResume.MIXES, per_rank=True)
        own = list(_indices(parts[0]))
        sampled = [indices for part in parts[1:] for indices in _indices(part)]
        refused = Refused.ALWAYS if own and not sampled else Refused.IF_NAMED
        digests = {f"the digest of {name}'s indices": own + sampled}
        self.add(digests, refused, OnResume.MIXES, per_rank=True)

    def judge(
        self,
        saved: Any,
        *,
        path: Any,
        directory: Any,
        finished: bool,
        automatic: bool,
        remedy: str,
        excess: Sequence[Change] = (),
        replaceable: bool = False,
        in_effect: Mapping[str, Any] = MappingProxyType({}),
    ) -> None:
        """Raise Mismatch if the checkpoint is of another experiment, or warn of harmful changes.

        Args:
            saved: The record of the checkpoint at `path`, or None.
            directory: That of this run.
            finished: Whether nothing would be trained.
            automatic: False if the program has named the checkpoint, and so wants its state.
            remedy: How to start a new experiment.
            excess: How a finished run is longer than this start asks for.
            replaceable: Whether the caller answers Mismatch by training anew, which is harmless.
            in_effect: The settings of optimizers and schedulers after the load, if it is done.
        """
        saved = saved or {"values": {}, "ranks": None}
        recorded = _recorded_values(saved)
        changes = self._find_changes(recorded, is_resized=saved["ranks"] != self.record["ranks"])
        path, directory = str(path), os.path.realpath(directory)
        advice = f"for a new experiment, {remedy}"
        is_own = automatic or Path(os.path.realpath(path)).is_relative_to(directory)
        if is_own and any(change.policy.on_resume is OnResume.REFUSED for change in changes):
            raise Mismatch(f"{path!r} is of another experiment: {summarize(changes)}; {advice}")
        if finished:
            lowest = self._lowest_refused(recorded, directory, replaceable)
            _judge_finished([*excess, *changes], lowest, path, directory, advice)
        elif harmful := [x for x in changes if self._harms_resume(x, automatic, in_effect)]:
            warn(
                f"resuming from {path!r}, although {summarize(harmful)}. The checkpoint's weights, "
                "data position, optimizer options and schedule apply. Undo the change, or assign "
                "new options when training starts (for another rate, scale each group's 'lr' and "
                f"'initial_lr', and the scheduler's base_lrs); {advice}"
            )

    def is_other_in_sweep(self, saved: Any) -> bool:
        """Return whether the record `saved` is of another command, with other training settings."""
        is_resized = saved["ranks"] != self.record["ranks"]
        changes = self._find_changes(_recorded_values(saved), is_resized)
        is_other_command = any(change.setting.endswith(COMMAND_LINE) for change in changes)
        return is_other_command and any(change.policy.refused for change in changes)

    def _find_changes(self, recorded: dict[str, Any], is_resized: bool) -> list[Change]:
        """Return what is known to have changed. Log the unknown too."""
        current = self.record["values"]
        if COMMAND_LINE in recorded:  # it is recorded whole, so a missing option was not given
            options = {name: UNSET for name in recorded | current if name.endswith(COMMAND_LINE)}
            recorded, current = options | recorded, options | current
        changes = []
        for name, value in current.items():
            policy, old = self._policies.get(name, Policy()), recorded.get(name, NO_RECORD)
            if is_resized and policy.per_rank:
                old = NO_RECORD
            if is_resized and policy.scales:
                policy = policy._replace(refused=Refused.NEVER)
            for difference in differences(old, value, name):
                LOG.info("compared with the checkpoint, %s", difference)
                if difference.verdict is SettingVerdict.CHANGED:
                    changes.append(Change(str(difference), policy, name))
        return changes

    def _lowest_refused(
        self, recorded: dict[str, Any], directory: str, replaceable: bool
    ) -> Refused:
        """Return from which level on a finished run refuses the changes of this start."""
        if self._is_named or replaceable:
            return Refused.IF_NAMED
        is_same_command = _command_line().items() <= recorded.items()
        has_new_values = COMMAND_LINE in recorded and not is_same_command
        return Refused.IN_SWEEP if has_new_values or _results[directory] else Refused.ALWAYS

    def _harms_resume(self, change: Change, automatic: bool, in_effect: Mapping[str, Any]) -> bool:
        if change.policy.on_resume is OnResume.OVERRIDDEN:
            return bool(in_effect.get(change.setting) != self.record["values"][change.setting])
        return automatic and change.policy.on_resume is OnResume.MIXES


def _judge_finished(
    changes: list[Change], lowest_refused: Refused, path: str, directory: str, advice: str
) -> None:
    """Refuse or warn of changes, because this start returns the old model."""
    changes = sorted(changes, key=attrgetter("policy.refused"), reverse=True)
    restarted, earlier_calls = is_restart(directory), _results[directory]
    if restarted:  # the minor ones may hold the job's id or its scratch folder
        changes = [change for change in changes if change.policy.refused > Refused.NEVER]
    if earlier_calls:  # the number lets each fold's warning through Python's filter of repeats
        text = f"this process has already finished that run (this is its start {earlier_calls + 1})"
        changes.append(Change(f"{text}, and each experiment needs its own directory", Policy()))
    if not changes:
        return
    text = f"{path!r} may be of another experiment: {summarize(changes)}"
    text += f". That run has ended, so nothing is trained; {advice}"
    highest = Refused.NEVER if restarted else changes[0].policy.refused
    if highest >= lowest_refused:
        raise Mismatch(text)
    is_wrong_model = highest > Refused.NEVER or earlier_calls
    warn(text, ResultWarning if is_wrong_model else MPITrainUserWarning)


def schedules_of(schedulers: Sequence[Any]) -> dict[str, Any]:
    """Return the settings of the schedulers by name."""
    return {
        f"scheduler {index} ({type(scheduler).__name__}){name}": value
        for index, scheduler in enumerate(schedulers)
        for name, value in scheduler_settings(scheduler).items()
    }


def _indices(part: Any) -> Iterator[Any]:
    """Yield what torch's own subsets and samplers select."""
    kind = type(part)
    if issubclass(kind, (data.Subset, data.SubsetRandomSampler)):
        indices = attribute(part, "indices", None)
        if type(indices) in INDEX_LISTS and type(indices) is not range:  # which may be huge
            with suppress(ValueError, TypeError, OverflowError):  # keys need not be positions
                array = numpy.array(indices.tolist() if torch.is_tensor(indices) else indices, "i8")
                indices = array if issubclass(kind, data.Subset) else numpy.sort(array)
        yield indices
        yield from _indices(attribute(part, "dataset", None))
    elif issubclass(kind, data.WeightedRandomSampler):
        yield attribute(part, "weights", None)
    elif kind is data.ConcatDataset:
        for dataset in part.datasets:
            yield from _indices(dataset)


def _command_line() -> dict[str, Any]:
    """Return the words of the command line by the option that they follow."""
    found: dict[str, Any] = {}
    words = found[COMMAND_LINE] = []
    for word in [*map(os.path.basename, sys.argv[:1]), *sys.argv[1:]]:
        if option := re.match(r"--[\w.-]+$|-[a-zA-Z]$|[\w.+/-]+=(?=[^=])", word):
            words = found.setdefault(f"{option[0].rstrip('=')} on {COMMAND_LINE}", [])
            word = word[option.end() :]
        if re.fullmatch(r"[\d.e+-]+", word):
            words.append(word)
        elif word:  # it may be a password or a token, and checkpoints get published
            words.append(f"text #{digest(os.fsencode(word))[:6]}")
    return {name: " ".join(words) or "(given)" for name, words in found.items()}


def _recorded_values(saved: Any) -> dict[str, Any]:
    """Return the values of any release's record under today's names."""
    if "values" not in saved:
        return _values_of_f4c27bb(saved)
    values = dict(saved["values"])
    # Releases ee8f207 and af840808 have recorded each scheduler's numbers in one list.
    with suppress(TypeError, AttributeError):  # the program's own argument may have that name
        schedulers = zip(values.get("schedulers", ()), values.get("scheduler", ()), strict=False)
        for index, (class_name, numbers) in enumerate(schedulers):
            values |= {f"scheduler {index} ({class_name}).{key}": x for key, x in numbers.items()}
    return values


def _values_of_f4c27bb(saved: Any) -> dict[str, Any]:
    values = dict(saved["arguments"])
    values |= {f"config.{name}": value for name, value in values.items()}
    for name in ("lr", "weight_decay", "momentum", "betas"):
        if groups := values.get("the optimizer's settings"):  # of Transformers
            values[f"optimizer.{name}"] = [group.get(name) for group in groups]
        elif "optimizers" in values:  # of Lightning
            values[f"optimizer.{name}"] = values[name]
    lengths = {name: each["length"] for name, each in saved["datasets"].items() if each}
    return values | {f"the length of {name}": length for name, length in lengths.items()}
