"""Starts a new run from a checkpoint of another, whose directory it only reads."""

import os
from typing import Any

from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.find import Finder
from mpitrain.checkpoint.settings import SettingsRecord
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.comm.alone import Alone
from mpitrain.errors import Mismatch, UsageError
from mpitrain.shared_run import blocks
from mpitrain.shared_run.decisions import Range
from mpitrain.shared_run.member import LOG
from mpitrain.shared_run.store import SETTINGS, Store
from mpitrain.shared_run.weights import Weights

KEY = "start_from"  # in the settings, relative to the run's directory


def check(store: Store, own: str | None, of_run: str | None) -> None:
    """Refuse to ignore a job's origin. Once the run has a state, jobs may leave it out."""
    if own != of_run and (own or store.is_new()):
        advice = "give that" if store.is_new() else "leave out start_from to continue it"
        raise Mismatch(
            f"{store.path} holds a run with start_from={of_run!r}, not {own!r}, relative to that "
            f"directory: {advice}, or give SharedRun a new directory"
        )


def load(
    path: str, weights: Weights, optimizer: Any, job: SettingsRecord
) -> tuple[int, list[Range]]:
    """Load a checkpoint, or a directory's newest. Return its samples, and the data to skip."""
    path, groups = _find(path), [dict(group) for group in optimizer.param_groups]
    record, store = weights.load(path, of_other_run=True), Store(os.path.dirname(path))
    samples = job.values["samples"]
    if record["samples"] >= samples:
        raise UsageError(
            f"samples={samples} includes the {record['samples']} that {path} has "
            "trained on: give more"
        )
    old = record.get("settings") or store.read(SETTINGS) or {}
    changes, unknown = job.compare(old)
    changed = {each.setting for each in changes + unknown}  # of both, this job's value applies
    for group, own in zip(optimizer.param_groups, groups, strict=True):
        group.update({key: value for key, value in own.items() if f"optimizer.{key}" in changed})
    trained = blocks.trained(store, record["round"], record)
    if "sampler" in changed:
        LOG.info("%s is of another sampler: the data is read from its start", path)
        trained = []
    elif record["samples"] and not trained:
        LOG.warning("%s has no position in the data, which is read from its start", path)
    return record["samples"], trained


def _find(path: str) -> str:
    if os.path.isfile(path):
        return path
    directory = Directory(path)
    directory.read_only = True
    if index := Finder(directory).find_newest(Alone(), Parts()):
        return str(index.path)
    raise UsageError(
        f"start_from={path!r} has no checkpoint: give the directory of a SharedRun, or one of its "
        "files step-*.h5"
    )
