"""Judges for both adapters whether a checkpoint is of this experiment.

An `Experiment` collects the settings of this start in a `SettingsRecord`. A checkpoint stores
{"values": {name: JSON}, "ranks": their number}. That holds no sample: reading one could open a file
that the loader's workers would then share.

Older pickles of a Lightning strategy look for `Policy`, `Refused` and `OnResume` in this module.
"""

from __future__ import annotations

import copy
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy
import torch
from torch.utils import data

from mpitrain.checkpoint.contents import hyperparameters
from mpitrain.checkpoint.data_sketch import sketch_data
from mpitrain.checkpoint.finished_runs import count_results, is_restart
from mpitrain.checkpoint.setting_values import (
    COMMAND_LINE,
    attribute,
    command_line,
    hex_digest,
    options_of,
)
from mpitrain.checkpoint.settings import (
    UNSET,
    Difference,
    OnResume,
    Policy,
    Refused,
    SettingsComparison,
    SettingsRecord,
    summarize,
)
from mpitrain.errors import Mismatch, UsageError
from mpitrain.utils.log import get_logger
from mpitrain.utils.refusals import refuse
from mpitrain.utils.user_code import warn

LOG = get_logger(__name__)
DATA_VALUES = "the content of "  # how the names of a dataset's sketches begin
INDEX_LISTS = (list, tuple, range, numpy.ndarray, torch.Tensor)


def check_name(experiment: Any) -> str:
    """Return the argument `experiment` as JSON text. Raises UsageError."""
    try:
        value = json.loads(json.dumps(experiment, allow_nan=False))
    except (TypeError, ValueError) as error:
        raise UsageError(
            f"experiment={experiment!r:.100}: {error}; give a JSON value, such as {{'fold': 2}}"
        ) from None
    return json.dumps(value, sort_keys=True)


class Experiment:
    """The settings of this start. `name` is the program's `experiment`. Local."""

    def __init__(self, name: Any, model: torch.nn.Module, ranks: int) -> None:
        self._settings = SettingsRecord()
        self.record: dict[str, Any] = {"values": self._settings.values, "ranks": ranks}
        self.add({"experiment": check_name(name)}, Refused.ALWAYS, OnResume.REFUSED)
        trains = bytes(param.requires_grad for param in model.parameters())
        summary = f"{sum(trains)} of {len(trains)} (digest {hex_digest(trains)})"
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
        self._settings.add(values, Policy(refused, on_resume, scales, per_rank, private))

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
        changes, unknown = self._compare(saved)
        for difference in changes + unknown:
            LOG.info("compared with the checkpoint, %s", difference)

        path, directory = str(path), os.path.realpath(directory)
        advice = f"for a new experiment, {remedy}"
        is_own = automatic or Path(os.path.realpath(path)).is_relative_to(directory)
        if is_own and _select(changes, OnResume.REFUSED):
            raise Mismatch(f"{path!r} is of another experiment: {summarize(changes)}; {advice}")
        if finished:
            restarted = restarted or is_restart(directory)
            _judge_finished(changes, excess, path, directory, advice, restarted)
        elif automatic:
            _judge_unfinished(changes, path, advice, restarted)

    def is_other_in_sweep(self, saved: Any) -> bool:
        """Return whether the record `saved` is of another command, with other training settings."""
        changes = [x for x in self._compare(saved).changed if not x.setting.startswith(DATA_VALUES)]
        is_other_command = any(change.setting.endswith(COMMAND_LINE) for change in changes)
        return is_other_command and any(change.is_refused for change in changes)

    def find_edits(self, saved: Any) -> list[str]:
        """Return how the program's optimizers and schedulers differ from the record `saved`."""
        return [str(edit) for edit in _select(self._compare(saved).changed, OnResume.REAPPLIED)]

    def _compare(self, saved: Any) -> SettingsComparison:
        """Compare with the record of any release, or with None."""
        saved = saved or {"values": {}, "ranks": None}
        recorded, settings = _recorded_values(saved), self._settings
        if COMMAND_LINE in recorded:  # it is recorded whole, so a missing option was not given
            added = _lacking_options(recorded, of=settings.values)
            dropped = _lacking_options(settings.values, of=recorded)
            recorded |= added
            settings = copy.deepcopy(settings)
            settings.add(dropped, Policy())
        return settings.compare(recorded, is_resized=saved["ranks"] != self.record["ranks"])


def _lacking_options(values: Mapping[str, Any], of: Mapping[str, Any]) -> dict[str, str]:
    """Return as UNSET the options `of` another command line that `values` lack."""
    return {name: UNSET for name in of if name.endswith(COMMAND_LINE) and name not in values}


def _select(changes: list[Difference], on_resume: OnResume) -> list[Difference]:
    return [change for change in changes if change.policy.on_resume is on_resume]


def _judge_unfinished(changes: list[Difference], path: str, advice: str, restarted: bool) -> None:
    """Refuse other data or another model.

    A job of another size continues. So does a restart on the same dataset, because its other
    settings may hold the job's scratch folder.
    """
    mixed = _select(changes, OnResume.MIXES)
    if not restarted and any(not change.follows_size for change in mixed):
        raise Mismatch(
            f"{path!r} is of a run with other data or another model: {summarize(mixed)}. Undo "
            f"the change, or name that checkpoint to continue from it anyway; {advice}"
        )
    if of_dataset := [change for change in mixed if change.policy.per_rank]:
        refuse(
            "different_data",
            f"this restart has other data than {path!r}: {summarize(of_dataset)}. Build the same "
            "dataset in every start, with a seed for any random split",
            Mismatch,
        )
    if mixed := [change for change in mixed if not change.policy.per_rank]:
        warn(
            f"resuming from {path!r}, although {summarize(mixed)}. The checkpoint's weights and "
            f"data position apply; {advice}"
        )


def _judge_finished(
    changes: list[Difference],
    excess: Sequence[str],
    path: str,
    directory: str,
    advice: str,
    restarted: bool,
) -> None:
    """Refuse or warn of changes, because this start returns the old model."""
    refused = [*excess, *(change for change in changes if change.is_refused)]
    minor = [change for change in changes if not change.is_refused]
    shown = refused if restarted else [*refused, *minor]  # those may hold the job's scratch folder
    ending = f"That run has ended, so nothing is trained; {advice}"
    text = f"{path!r} may be of another experiment: {summarize(shown)}. {ending}"
    if refused and not restarted:
        raise Mismatch(text)
    if count_results(directory):
        fact = f"this process has already finished the run of {path!r}"
        refuse(
            "finished_run",
            f"{fact}, and each experiment needs its own directory. {ending}",
            Mismatch,
        )
    if shown:
        warn(text)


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
