"""Verifies that an automatic restart continues from what its job has saved.

The rule: after a save, the next automatic restart must load something new. That is the saved
checkpoint, or any other that is later than what the run has loaded from its directory before, so a
later stage may begin with the best model of an earlier one. A restart that saves without having
done so has repeated earlier work. It warns, and after LIMIT of them the launcher ends the job.

A restart is judged at its first save, because only then are its loads known. These do not count:

- The last save is damaged or incomplete, so a load of its directory has found an earlier one.
- The last save may have ended a stage: an adapter has finished, the program has gone on to an empty
  directory, or it has exited with code 75 unasked and then saves in another directory.
- The program may resume by other means: it never calls `load`, but its steps keep rising.

One rank keeps the `Record`, in the run directory's file `resumes`. Without a run directory, nothing
is verified.
"""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from mpitrain import config
from mpitrain.errors import ResultWarning
from mpitrain.runtime import launch, steps
from mpitrain.runtime.preemption import outcome
from mpitrain.utils.user_code import warn

FILE = "resumes"
LIMIT = 3
PathLike = str | os.PathLike[str]


@dataclass
class ThisStart:
    """What this process has done. Directories are real paths."""

    loaded: dict[str, int] = field(default_factory=dict)  # the step by directory; 0 if it was empty
    written: set[str] = field(default_factory=set)
    has_tried_to_resume: bool = False  # as opposed to loading only weights


@dataclass
class Record:
    """What the starts of a run have loaded and saved."""

    loaded: dict[str, int] = field(default_factory=dict)  # the highest step, by directory
    step: int = 0  # of the last save; 0 if it has been loaded, or need not be
    directory: str = ""  # of the last save
    restarts: dict[str, int] = field(default_factory=dict)  # `launch.restart_counts` at that save
    highest: int = 0  # of the steps that were saved since the last progress
    exited_unasked: bool = False  # after the last save
    repeats: int = 0  # restarts in a row that have loaded nothing new


_start = ThisStart()


def note_load(
    directory: PathLike, step: int, *, is_newest: bool = True, is_resume: bool = True
) -> None:
    """Record that this start has loaded `step` from `directory`, or with 0 that it found none.

    Args:
        is_newest: Whether the load has taken the newest sound checkpoint, and not a named one.
        is_resume: False if it has loaded only weights.
    """
    directory = os.path.realpath(directory)
    _start.loaded[directory] = step
    _start.has_tried_to_resume |= is_resume
    run_dir = _run_dir()
    if not run_dir or any(Path(directory).is_relative_to(own) for own in _start.written):
        return
    record = _read(run_dir)
    holds_last_save = directory == record.directory and record.step > 0
    if step > record.loaded.get(directory, 0) or (holds_last_save and step >= record.step):
        _write(run_dir, Record(loaded=record.loaded | {directory: step}))
        outcome.note_advanced(run_dir)
    elif holds_last_save and is_newest:
        was_complete = outcome.read_saved(run_dir)[0] == record.step
        if step or not was_complete:  # otherwise the directory has lost its checkpoints
            reset(run_dir)
    elif not step:
        note_finished()


def note_checkpoints_save(directory: PathLike, step: int, has_training_state: bool) -> None:
    """Call `note_save` if a restart should load this save of `Checkpoints`, unlike a best model."""
    directory = os.path.realpath(directory)
    if step:  # a program may save its initial state in every start, before it loads
        _start.written.add(directory)
    if directory in _start.loaded:
        note_save(directory, step, "save in a directory that outlives the job and all nodes share")
    elif has_training_state and not _start.has_tried_to_resume:
        began_at_0 = step == steps.made
        note_save(directory, step, "call load() in every start", may_have_resumed=not began_at_0)


def note_save(directory: PathLike, step: int, remedy: str, may_have_resumed: bool = False) -> None:
    """Record a checkpoint, and warn if this restart has not loaded the one before.

    Args:
        remedy: What makes this program resume, if its directory is the same in every start.
        may_have_resumed: Whether the program may have loaded files of its own.
    """
    directory = os.path.realpath(directory)
    run_dir = _run_dir()
    if not run_dir or step in (0, _start.loaded.get(directory)):  # it has trained nothing
        return
    _start.written.add(directory)
    before = _read(run_dir)
    record = Record(before.loaded, step, directory, launch.restart_counts(), highest=step)
    has_repeated = _has_repeated(before, record, may_have_resumed)
    if has_repeated or before.restarts == record.restarts:
        record.highest = max(step, before.highest)
        record.repeats = before.repeats + has_repeated
    _write(run_dir, record)
    if has_repeated:
        if not any(_start.loaded.values()):
            outcome.correct_start(run_dir, 0)
        warn(_describe_repeat(before, directory, remedy), ResultWarning)


def _has_repeated(before: Record, now: Record, may_have_resumed: bool) -> bool:
    if not (before.step and launch.is_restart_of(before.restarts)):
        return False
    if before.exited_unasked and now.directory != before.directory:
        return False
    return now.step <= before.highest or not may_have_resumed


def note_finished() -> None:
    """Record that a stage is complete, so that no restart has to load what this start has saved."""
    run_dir = _run_dir()
    if run_dir and (record := _read(run_dir)).directory in _start.written:
        _write(run_dir, replace(record, step=0))


def note_snapshot(directory: PathLike) -> None:
    """Record that this restart continues from a snapshot, in place of the save in `directory`."""
    _start.loaded[os.path.realpath(directory)] = 0
    _start.has_tried_to_resume = True
    if run_dir := _run_dir():
        reset(run_dir)


def note_unasked_exit(run_dir: PathLike) -> None:
    """Record that the program itself has asked for another start. For the launcher."""
    _write(run_dir, replace(_read(run_dir), exited_unasked=True))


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
    except ValueError, TypeError:  # the first start, or a run directory of an older release
        return Record()


def _write(run_dir: PathLike, record: Record) -> None:
    outcome.replace(run_dir, FILE, json.dumps(asdict(record)))
