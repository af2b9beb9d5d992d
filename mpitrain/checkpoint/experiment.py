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
from pathlib import Path
from typing import Any, NamedTuple

import numpy
import torch
from torch.utils import data

from mpitrain.checkpoint.contents import hyperparameters
from mpitrain.checkpoint.data_sketch import sketch_data
from mpitrain.checkpoint.settings import (
    CONCEALED,
    NO_RECORD,
    UNSET,
    Difference,
    SettingVerdict,
    attribute,
    conceal,
    differences,
    digest,
    options_of,
    plain,
    summarize,
)
from mpitrain.errors import Mismatch, UsageError
from mpitrain.runtime import launch
from mpitrain.utils import filesystem
from mpitrain.utils.log import get_logger
from mpitrain.utils.refusals import refuse
from mpitrain.utils.user_code import warn

LOG = get_logger(__name__)
RESTART = "_restart.json"  # Trainer does not upload a file of this name
COMMAND_LINE = "the command line"  # the names of its options end with this
OPTION_NAME = re.compile(r"[a-z_]+\d{0,2}")  # a key that a message may show, unless it is new
DATA_VALUES = "the content of "  # how the names of a dataset's sketches begin
INDEX_LISTS = (list, tuple, range, numpy.ndarray, torch.Tensor)
_results: Counter[str] = Counter()  # calls of `train` or `fit` that have returned, by directory


class Refused(enum.Enum):
    """Whether a finished run refuses a change, because its model is not what the program trains."""

    ALWAYS = enum.auto()
    IF_FLOAT = enum.auto()  # among a program's own values, those are rates, weights or thresholds
    NEVER = enum.auto()


class OnResume(enum.Enum):
    """What becomes of a change if training continues."""

    APPLIES = enum.auto()
    REAPPLIED = enum.auto()  # the load overrides it, and `apply_edits` undoes that
    MIXES = enum.auto()  # refused, unless a checkpoint is named: it is other data or another model
    REFUSED = enum.auto()  # unless the program has named a checkpoint of another directory


class Policy(NamedTuple):
    """What follows if a setting has changed."""

    refused: Refused = Refused.NEVER
    on_resume: OnResume = OnResume.APPLIES
    scales: bool = False  # it may follow the number of ranks, and is then not refused
    per_rank: bool = False  # it describes one rank, so it is unknown on another number of ranks
    private: bool = False  # it may hold a secret, so its text is recorded as digests


class Change(NamedTuple):
    """A known difference from the saved run."""

    text: str
    is_refused: bool = False  # by a finished run
    on_resume: OnResume = OnResume.APPLIES
    setting: str = ""
    follows_ranks: bool = False  # the number of ranks has changed too, which may be the reason
    is_of_dataset: bool = False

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
        _write_restart(directory, counts and {"counts": counts, "command": command_line()})


def note_requeue(writes: bool) -> None:
    """Record in each run that this program has finished that it exits to be started again."""
    for directory in _results if writes else ():
        _write_restart(directory, {"requeued": True})
    _results.clear()


def _write_restart(directory: str, content: Mapping[str, Any]) -> None:
    if launch.is_measuring():
        return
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
    if old.get("command") != command_line():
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
        self._keys: dict[str, str] = {}  # of the dicts in private settings, by their digests
        self.add({"experiment": check_name(name)}, Refused.ALWAYS, OnResume.REFUSED)
        trains = bytes(param.requires_grad for param in model.parameters())
        summary = f"{sum(trains)} of {len(trains)} (digest {digest(trains)})"
        self.add({"the set of trainable parameters": summary}, Refused.ALWAYS)
        self.add(_describe_layers(model), Refused.ALWAYS)
        self.add(command_line())

    def add(
        self,
        values: Mapping[str, Any],
        refused: Refused = Refused.NEVER,
        on_resume: OnResume = OnResume.APPLIES,
        *,
        scales: bool = False,
        per_rank: bool = False,
        private: bool = False,
    ) -> None:
        """Add settings. The other arguments are their `Policy`."""
        for name, value in plain(values).items():
            self.record["values"][name] = conceal(value, self._keys) if private else value
            self._policies[name] = Policy(refused, on_resume, scales, per_rank, private)

    def add_optimizers(self, optimizers: Sequence[Any], ignore: tuple[str, ...] = ()) -> None:
        """Add their classes and options, except the options that are named in `ignore`."""
        self.add({"optimizers": [type(each).__name__ for each in optimizers]}, Refused.ALWAYS)
        options = {name: x for name, x in options_of(optimizers).items() if name not in ignore}
        self.add(options, Refused.ALWAYS, OnResume.REAPPLIED, scales=True, private=True)

    def add_schedulers(self, schedulers: Sequence[Any], refused: Refused = Refused.ALWAYS) -> None:
        """Add their classes, and their settings, which are `refused`."""
        self.add({"schedulers": [type(each).__name__ for each in schedulers]}, Refused.ALWAYS)
        self.add(schedules_of(schedulers), refused, OnResume.REAPPLIED, scales=True, private=True)

    def add_data(self, name: str, length: int | None, parts: Sequence[Any]) -> None:
        """Add a dataset's length, its content, and the indices in `parts`: itself and samplers."""
        values: dict[str, Any] = {} if length is None else {f"the length of {name}": length}
        values[f"the digest of {name}'s indices"] = [x for part in parts for x in _indices(part)]
        values |= {DATA_VALUES + name + key: x for key, x in sketch_data(parts[0]).items()}
        self.add(values, Refused.ALWAYS, OnResume.MIXES, per_rank=True)

    def judge(
        self,
        saved: Any,
        *,
        path: Any,
        directory: Any,
        finished: bool,
        automatic: bool,
        remedy: str,
        restarted: bool = False,
        excess: Sequence[str] = (),
    ) -> None:
        """Raise Mismatch if the checkpoint is of another experiment, or warn if it may be.

        Args:
            saved: The record of the checkpoint at `path`, or None.
            directory: That of this run.
            finished: Whether nothing would be trained.
            automatic: False if the program has named the checkpoint, and so wants its state.
            remedy: How to start a new experiment.
            restarted: Whether this is an automatic restart of the job that saved the checkpoint.
            excess: How a finished run is longer than this start asks for.
        """
        changes = self._find_changes(saved, logs=True)
        path, directory = str(path), os.path.realpath(directory)
        advice = f"for a new experiment, {remedy}"
        is_own = automatic or Path(os.path.realpath(path)).is_relative_to(directory)
        if is_own and any(change.on_resume is OnResume.REFUSED for change in changes):
            raise Mismatch(f"{path!r} is of another experiment: {summarize(changes)}; {advice}")
        if finished:
            changes = [*(Change(text, is_refused=True) for text in excess), *changes]
            _judge_finished(changes, path, directory, advice, restarted or is_restart(directory))
        elif automatic:
            _judge_unfinished(changes, path, advice, restarted)

    def is_other_in_sweep(self, saved: Any) -> bool:
        """Return whether the record `saved` is of another command, with other training settings."""
        changes = [x for x in self._find_changes(saved) if not x.setting.startswith(DATA_VALUES)]
        is_other_command = any(change.setting.endswith(COMMAND_LINE) for change in changes)
        return is_other_command and any(change.is_refused for change in changes)

    def find_edits(self, saved: Any) -> list[str]:
        """Return how the program's optimizers and schedulers differ from the record `saved`."""
        return [x.text for x in self._find_changes(saved) if x.on_resume is OnResume.REAPPLIED]

    def _find_changes(self, saved: Any, logs: bool = False) -> list[Change]:
        """Return what is known to have changed. `logs` lists that, and the unknown."""
        saved = saved or {"values": {}, "ranks": None}
        recorded, current = _recorded_values(saved), self.record["values"]
        is_resized = saved["ranks"] != self.record["ranks"]
        if COMMAND_LINE in recorded:  # it is recorded whole, so a missing option was not given
            options = {name: UNSET for name in recorded | current if name.endswith(COMMAND_LINE)}
            recorded, current = options | recorded, options | current
        changes = []
        for name, value in current.items():
            policy, old = self._policies.get(name, Policy()), recorded.get(name, NO_RECORD)
            if is_resized and policy.per_rank:
                old = NO_RECORD
            if policy.private:
                old = conceal(old)  # older releases have recorded the text itself
            follows_ranks = is_resized and policy.scales
            for difference in differences(old, value, name):
                text = self._describe(difference)
                if logs:
                    LOG.info("compared with the checkpoint, %s", text)
                if difference.verdict is SettingVerdict.CHANGED:
                    is_refused = _is_refused(difference, policy.refused) and not follows_ranks
                    kind = policy.on_resume, name, follows_ranks, policy.per_rank
                    changes.append(Change(text, is_refused, *kind))
        return changes

    def _describe(self, difference: Difference) -> str:
        """Show the keys that look like names of options, if both starts have them."""

        def reveal(found: re.Match[str]) -> str:
            key = self._keys.get(found[0], "")
            is_last = found.end() == len(difference.name)
            is_new = is_last and difference.recorded == UNSET
            return key if OPTION_NAME.fullmatch(key) and not is_new else found[0]

        return str(difference._replace(name=CONCEALED.sub(reveal, difference.name)))


def _is_refused(difference: Difference, refused: Refused) -> bool:
    if refused is not Refused.IF_FLOAT:
        return refused is Refused.ALWAYS
    kinds = {type(difference.recorded), type(difference.current)}
    return float in kinds and kinds <= {float, int}


def _judge_unfinished(changes: list[Change], path: str, advice: str, restarted: bool) -> None:
    """Refuse other data or another model.

    A job of another size continues. So does a restart on the same dataset, because its other
    settings may hold the job's scratch folder.
    """
    mixed = [change for change in changes if change.on_resume is OnResume.MIXES]
    if not restarted and any(not change.follows_ranks for change in mixed):
        raise Mismatch(
            f"{path!r} is of a run with other data or another model: {summarize(mixed)}. Undo "
            f"the change, or name that checkpoint to continue from it anyway; {advice}"
        )
    if of_dataset := [change for change in mixed if change.is_of_dataset]:
        refuse(
            "different_data",
            f"this restart has other data than {path!r}: {summarize(of_dataset)}. Build the same "
            "dataset in every start, with a seed for any random split",
            Mismatch,
        )
    if mixed := [change for change in mixed if not change.is_of_dataset]:
        warn(
            f"resuming from {path!r}, although {summarize(mixed)}. The checkpoint's weights and "
            f"data position apply; {advice}"
        )


def _judge_finished(
    changes: list[Change], path: str, directory: str, advice: str, restarted: bool
) -> None:
    """Refuse or warn of changes, because this start returns the old model."""
    refused = [change for change in changes if change.is_refused]
    minor = [change for change in changes if not change.is_refused]
    changes = refused if restarted else refused + minor  # those may hold the job's scratch folder
    ending = f"That run has ended, so nothing is trained; {advice}"
    text = f"{path!r} may be of another experiment: {summarize(changes)}. {ending}"
    if refused and not restarted:
        raise Mismatch(text)
    if _results[directory]:
        fact = f"this process has already finished the run of {path!r}"
        refuse(
            "finished_run",
            f"{fact}, and each experiment needs its own directory. {ending}",
            Mismatch,
        )
    if changes:
        warn(text)


def optimizer_parts(optimizers: Sequence[Any], schedulers: Sequence[Any]) -> dict[str, Any]:
    """Return these as the `parts` that `hyperparameters` takes."""
    first, *others = schedulers or [None]
    state = {f"scheduler[{number}]": each for number, each in enumerate(others, 1)}
    return {"optimizer": list(optimizers), "scheduler": first, "state": state}


def remember_settings(parts: Mapping[str, Any]) -> None:
    """Note the settings with which a run begins, for `hyperparameters.record`."""
    hyperparameters.resolve(hyperparameters.settings_of(parts), None, False, False)


def apply_edits(
    before: list[hyperparameters.Settings], records: Any, is_edited: bool, warns: bool
) -> None:
    """Give the loaded optimizers and schedulers the settings that the user has edited. Local.

    Args:
        before: Their `hyperparameters.settings_of`, from before the load.
        records: The checkpoint's `hyperparameters.record`; None if it has none.
        is_edited: Whether `Experiment.find_edits` has found any. Without `records`, that is the
            only proof.
    """
    keep = True if records is None and is_edited else None
    hyperparameters.resolve(before, records or {}, keep, warns)


def _describe_layers(model: torch.nn.Module) -> dict[str, Any]:
    """Return the kinds of torch's layers without weights, such as "Dropout(0.1)".

    A load notices no change of those. A scripted module hides their classes.
    """
    found = set()
    for module in model.modules():
        kind = type(module)
        if issubclass(kind, torch.jit.ScriptModule):
            return {}
        package, _, group = kind.__module__.rpartition(".")
        if package == "torch.nn.modules" and group in ("activation", "dropout", "loss", "pooling"):
            names = getattr(kind, "__constants__", ())
            values = [attribute(module, name) for name in names]
            floats = [repr(value) for value in values if type(value) is float and value]
            if floats or group != "dropout":  # dropout with a rate of 0 does nothing
                found.add(f"{kind.__name__}({', '.join(floats)})")
    return {"the set of layers without weights": " ".join(sorted(found))}


def schedules_of(schedulers: Sequence[Any]) -> dict[str, Any]:
    """Return the settings of the schedulers by name."""
    return {
        f"scheduler {index} ({type(scheduler).__name__}){name}": value
        for index, scheduler in enumerate(schedulers)
        for name, value in hyperparameters.scheduler_settings(scheduler).items()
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


def command_line() -> dict[str, Any]:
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
