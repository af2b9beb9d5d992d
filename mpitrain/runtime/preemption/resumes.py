"""Verifies that an automatic restart continues from what its job has saved.

The rule: after a save, the next automatic restart must load something new. That is the saved
checkpoint, or any other that is later than what the run has loaded from its directory before, so a
later stage may begin with the best model of an earlier one. A restart that saves without having
done so has repeated earlier work. It warns, and after LIMIT of them the launcher ends the job.

A restart is judged at its first save, because only then are its loads known. Nothing needs to be
loaded after a training run that has finished. One rank keeps the `Record`, in the run directory's
file `resumes`, so without a run directory nothing is verified.
"""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path

from mpitrain import config
from mpitrain.errors import ResultWarning
from mpitrain.runtime import launch
from mpitrain.runtime.preemption import outcome
from mpitrain.utils.user_code import warn

FILE = "resumes"
LIMIT = 3
PathLike = str | os.PathLike[str]

# Of this process: the step that each directory gave (0 if it was empty), and where it has saved.
_loaded: dict[str, int] = {}
_written: set[str] = set()


@dataclass
class Record:
    """What the starts of a run have loaded and saved."""

    loaded: dict[str, int] = field(default_factory=dict)  # the highest step, by directory
    step: int = 0  # of the last save; 0 if it has been loaded, or need not be
    directory: str = ""  # of the last save
    restarts: dict[str, int] = field(default_factory=dict)  # `launch.restart_counts` at that save
    repeats: int = 0  # restarts in a row that have loaded nothing new


def note_load(directory: PathLike, step: int) -> None:
    """Record that this start has loaded `step` from `directory`, or with 0 that it found none."""
    directory = os.path.realpath(directory)
    _loaded[directory] = step
    run_dir = _run_dir()
    is_of_this_start = any(Path(directory).is_relative_to(own) for own in _written)
    if not run_dir or not step or is_of_this_start:
        return
    record = _read(run_dir)
    is_last_save = directory == record.directory and step >= record.step > 0
    if is_last_save or step > record.loaded.get(directory, 0):
        _write(run_dir, Record(loaded=record.loaded | {directory: step}))
        outcome.note_advanced(run_dir)


def is_for_resuming(directory: PathLike, has_optimizer: bool) -> bool:
    """Return whether a restart should load a save in `directory`, unlike a best model's."""
    if _loaded:
        return os.path.realpath(directory) in _loaded
    return has_optimizer


def note_save(directory: PathLike, step: int, remedy: str) -> None:
    """Record a complete checkpoint, and warn if this restart has not loaded the one before.

    Args:
        remedy: What makes this program resume, if its directory is the same in every start.
    """
    directory = os.path.realpath(directory)
    run_dir = _run_dir()
    if not run_dir or step in (0, _loaded.get(directory)):  # it has trained nothing
        return
    _written.add(directory)
    before, restarts = _read(run_dir), launch.restart_counts()
    record = Record(before.loaded, step, directory, restarts)
    has_repeated = before.step > 0 and launch.is_restart_of(before.restarts)
    if has_repeated:
        record.repeats = before.repeats + 1
    elif before.restarts == restarts:
        record.repeats = before.repeats
    _write(run_dir, record)
    if has_repeated:
        if not any(_loaded.values()):
            outcome.correct_start(run_dir, 0)
        warn(_describe_repeat(before, directory, remedy), ResultWarning)


def note_finished() -> None:
    """Record that this start's training is complete, so that no restart has to load it."""
    if _written and (run_dir := _run_dir()):
        record = _read(run_dir)
        record.step = 0
        _write(run_dir, record)


def note_snapshot(directory: PathLike) -> None:
    """Record that this restart continues from a snapshot, in place of the save in `directory`."""
    note_load(directory, 0)
    if run_dir := _run_dir():
        reset(run_dir)


def why_to_stop(run_dir: PathLike) -> str:
    """Return why another automatic restart would not help, or ''."""
    if _read(run_dir).repeats < LIMIT:
        return ""
    return (
        f"{LIMIT} restarts in a row did not load the last checkpoint, and repeated earlier steps; "
        "see their warning for the likely cause"
    )


def reset(run_dir: PathLike) -> None:
    """Forget the last save and the repeats."""
    _write(run_dir, Record(loaded=_read(run_dir).loaded))


def _describe_repeat(before: Record, directory: str, remedy: str) -> str:
    if directory != before.directory:
        remedy = (
            f"this start saves in {directory!r} instead; give every start the same directory "
            "(Hydra names it after the time, unless you set hydra.run.dir)"
        )
    return (
        f"this automatic restart did not load step {before.step}, which was saved in "
        f"{before.directory!r}, so it repeats earlier steps: {remedy}. The job ends after "
        f"{LIMIT} such restarts"
    )


def _run_dir() -> str:
    """Ranks with checkpoints of their own are each a rank 0, and must not share the record."""
    return config.environment().run_dir if launch.identity().rank == 0 else ""


def _read(run_dir: PathLike) -> Record:
    try:
        return Record(**json.loads(outcome.noted(run_dir, FILE)))
    except (ValueError, TypeError):  # the first start, or a run directory of an older release
        return Record()


def _write(run_dir: PathLike, record: Record) -> None:
    outcome.replace(run_dir, FILE, json.dumps(asdict(record)))
