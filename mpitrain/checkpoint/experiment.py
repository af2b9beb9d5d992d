"""The record of an experiment, by which both adapters judge whether a checkpoint is of this run.

A record is {"values": {name: JSON, see `settings`}, "ranks": their number}. It holds no sample:
reading one could open a file that the loader's workers would then share.

The file `_restart.json` beside a finished run tells whether a later start is an automatic restart
of the program that finished it. It holds {"requeued": true} if a later stage has stopped for a
requeue, and otherwise the restart counts and the command line of that program.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy
import torch
from torch.utils import data

from mpitrain.checkpoint.settings import UNSET, attribute, differences, digest, plain
from mpitrain.errors import Mismatch, ResultWarning, UsageError
from mpitrain.runtime import launch
from mpitrain.utils import filesystem
from mpitrain.utils.user_code import warn

# A changed setting is refused: never; for a finished run; for a finished run in a sweep only, since
# a search finds other optimizer options in each start; for any checkpoint in the run's directory.
OTHER, TRAINING, RESTORED, NAME = range(4)
MAIN_OPTIONS = {f"optimizer.{name}" for name in ("lr", "weight_decay", "momentum", "betas")}
RESTART = "_restart.json"  # Trainer does not upload a file of this name
NOT_OPTIONS = {"params", "param_names", "initial_lr", "fused", "foreach", "capturable"}
INDEX_LISTS = (list, tuple, range, numpy.ndarray, torch.Tensor)
SHOWN = 20  # differences in a message
_results: Counter[str] = Counter()  # calls of `train` or `fit` that have returned, by directory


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
        self.record: dict[str, Any] = {"values": {"experiment": check_name(name)}, "ranks": ranks}
        self.kinds = {"experiment": NAME}
        self._scaled: set[str] = set()
        self._lenient: set[str] = set()
        self._named = name is not None
        trains = bytes(param.requires_grad for param in model.parameters())
        summary = f"{sum(trains)} of {len(trains)} (digest {digest(trains)})"
        self.add(TRAINING, {"the set of trainable parameters": summary}, lenient=True)
        self.add(OTHER, _command_line())

    def add(
        self, kind: int, values: Mapping[str, Any], scaled: bool = False, lenient: bool = False
    ) -> None:
        """Add settings. `scaled` ones only warn on another number of ranks.

        `lenient` ones only warn without `experiment=`: released programs may change them.
        """
        self.record["values"].update(plain(values))
        self.kinds.update(dict.fromkeys(values, kind))
        self._scaled.update(values if scaled else ())
        self._lenient.update(values if lenient and not self._named else ())

    def add_optimizers(self, optimizers: Sequence[Any]) -> None:
        self.add(TRAINING, {"optimizers": [type(each).__name__ for each in optimizers]})
        for name, value in options_of(optimizers).items():
            self.add(RESTORED, {name: value}, scaled=True, lenient=name not in MAIN_OPTIONS)

    def add_schedulers(self, schedulers: Sequence[Any], lenient: bool = False) -> None:
        self.add(TRAINING, {"schedulers": [type(x).__name__ for x in schedulers]}, lenient=lenient)
        states = [getattr(each, "__dict__", {}).items() for each in schedulers]
        numbers = [{key: x for key, x in items if type(x) in (int, float)} for items in states]
        self.add(OTHER, {"scheduler": numbers})  # they often follow the length of the run

    def add_data(self, name: str, length: int | None, parts: Sequence[Any]) -> None:
        """Add a dataset's length, and the indices in `parts`: itself and its samplers."""
        if length is not None:  # it may be one rank's shard
            self.add(TRAINING, {f"the length of {name}": length}, scaled=True)
        own, sampled = list(_indices(parts[0])), [x for part in parts[1:] for x in _indices(part)]
        values = {f"the digest of {name}'s indices": own + sampled}
        self.add(TRAINING, values, scaled=True, lenient=bool(sampled or not own))

    def judge(
        self,
        saved: Any,
        *,
        path: Any,
        directory: Any,
        finished: bool,
        automatic: bool,
        remedy: str,
        known: Sequence[tuple[int, str]] = (),
        replaceable: bool = False,
    ) -> None:
        """Raise Mismatch if the checkpoint is of another experiment; warn once of other changes.

        Args:
            saved: The record of the checkpoint at `path`, or None.
            directory: That of this run.
            finished: Whether nothing would be trained.
            automatic: False if the program has named the checkpoint, and so wants its state.
            remedy: How to start a new experiment.
            known: Further differences, as (kind, phrase).
            replaceable: Whether the caller answers Mismatch by training anew, which is harmless.
        """
        found = [*self._compare(saved, replaceable), *known]
        own = automatic or Path(os.path.realpath(path)).is_relative_to(os.path.realpath(directory))
        if (count := _results[os.path.realpath(directory)]) and (own or finished):
            # With the count, Python's filter of repeated warnings lets each fold's through.
            text = f"this process has already finished that run (this is its start {count + 1})"
            found.insert(0, (OTHER, f"{text}, and each experiment needs its own directory"))
        if not found:
            return
        found.sort(key=lambda pair: -pair[0])
        worst, phrases = found[0][0], [phrase for _, phrase in found]
        if len(phrases) > SHOWN:
            phrases[SHOWN:] = [f"and {len(phrases) - SHOWN} more"]
        effect = "Resuming keeps its weights and its optimizer's options"
        effect = "That run has ended, so nothing is trained" if finished else effect
        text = f"{str(path)!r} may be of another experiment: {'; '.join(phrases)}. {effect}"
        text += f"; for a new experiment, {remedy}"
        is_sweep = count or self._has_other_command(saved)
        tolerated = {OTHER} if is_sweep or replaceable else {OTHER, RESTORED}
        differs = any(kind not in tolerated for kind, _ in found)
        if (finished and differs and not is_restart(directory)) or (own and worst == NAME):
            raise Mismatch(text)
        warn(f"{text}. A different experiment= makes a shared directory an error", ResultWarning)

    def _has_other_command(self, saved: Any) -> bool:
        old = (saved or {}).get("values")
        return old is not None and not _command_line().items() <= old.items()

    def _compare(self, saved: Any, replaceable: bool) -> Iterator[tuple[int, str]]:
        if not saved:
            yield OTHER, "it records no settings"
            return
        old, new = saved.get("values"), self.record["values"]
        if old is None:
            old = _upgrade(saved)
            old = {name: old[name] for name in new if name in old}
            new = {name: new[name] for name in old}
            yield OTHER, "an older release has recorded only some of its settings"
        resized = saved["ranks"] != self.record["ranks"]
        for name in new | old:
            strict = name in old and name in new and not (resized and name in self._scaled)
            strict &= replaceable or name not in self._lenient
            for differs, phrase in differences(old.get(name, UNSET), new.get(name, UNSET), name):
                yield self.kinds[name] if differs and strict else OTHER, phrase


def options_of(optimizers: Sequence[Any]) -> dict[str, Any]:
    """Return each option's values by group, with the rate before its scheduler."""
    groups = [dict(group) for optimizer in optimizers for group in optimizer.param_groups]
    for group in groups:
        group["lr"] = group.get("initial_lr", group.get("lr"))
    names = {name: None for group in groups for name in group if name not in NOT_OPTIONS}
    return {f"optimizer.{name}": plain([group.get(name) for group in groups]) for name in names}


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
    words = found["the command line"] = []
    for word in [*map(os.path.basename, sys.argv[:1]), *sys.argv[1:]]:
        if option := re.match(r"--[\w.-]+$|-[a-zA-Z]$|[\w.+/-]+=(?=[^=])", word):
            words = found.setdefault(f"{option[0].rstrip('=')} on the command line", [])
            word = word[option.end() :]
        if re.fullmatch(r"[\d.e+-]+", word):
            words.append(word)
        elif word:  # it may be a password or a token, and checkpoints get published
            words.append(f"text #{digest(os.fsencode(word))[:6]}")
    return {name: " ".join(words) or "(given)" for name, words in found.items()}


def _upgrade(saved: Any) -> dict[str, Any]:
    """Return the values of a record of release f4c27bb under today's names."""
    values = dict(saved["arguments"])
    values |= {f"config.{name}": value for name, value in values.items()}
    for name in ("lr", "weight_decay", "momentum", "betas"):
        if groups := values.get("the optimizer's settings"):  # of Transformers
            values[f"optimizer.{name}"] = [group.get(name) for group in groups]
        elif "optimizers" in values:  # of Lightning
            values[f"optimizer.{name}"] = values[name]
    lengths = {name: each["length"] for name, each in saved["datasets"].items() if each}
    return values | {f"the length of {name}": length for name, length in lengths.items()}
