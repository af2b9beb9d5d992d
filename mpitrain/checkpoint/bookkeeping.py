"""Keeps track, on rank 0, of which checkpoints in the directory continue this run.

A run goes back when it resumes from a named step, or saves a lower step than the directory holds.
The later checkpoints are then abandoned, so that the next load does not prefer them. That waits for
a save, because a program that only loads an earlier step must change nothing.
"""

import os

from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.find import Finder, Found
from mpitrain.checkpoint.format.layout import file_name
from mpitrain.checkpoint.storage import fence
from mpitrain.checkpoint.storage.claims import Claims
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.checkpoint.storage.prune import Pruner
from mpitrain.config import environment
from mpitrain.errors import SaveFailed
from mpitrain.runtime.preemption import outcome, resumes


class Bookkeeper:
    """The saves and loads of one `Checkpoints`. Its methods are local, and for rank 0 only."""

    def __init__(
        self, directory: Directory, claims: Claims, pruner: Pruner, finder: Finder
    ) -> None:
        self._directory = directory
        self._claims = claims
        self._pruner = pruner
        self._finder = finder
        self._gone_back_to: int | None = None  # the step that a resume has named, until a save

    def begin_save(self, step: int, parts: Parts) -> None:
        """Raise SaveFailed if the save would replace a checkpoint of this run with more parts."""
        self._claims.note_save(step, parts.is_resumable)
        self._check_replaceable(file_name(step), parts)
        self._complete_going_back()
        resumes.note_checkpoints_save(self._directory.path, step, parts.is_resumable)

    def begin_snapshots(self, step: int, parts: Parts) -> None:
        """Raise SaveFailed if another running job saves in the directory."""
        self._claims.note_save(step, parts.is_resumable)
        self._claims.check(file_name(step))
        self._complete_going_back()

    def find_later(self, step: int) -> list[str]:
        """Return the checkpoints above `step` that a load would prefer, the highest first."""
        later = [name for other, name in self._directory.checkpoints() if other > step]
        if not later:
            return []
        ignored = {*self._directory.abandoned(), *self._skipped(), *self._claims.protected()}
        return [name for name in later if name not in ignored]

    def abandon_later(self, step: int) -> None:
        if not fence.is_superseded():
            self._directory.go_back(step, self.find_later(step))

    def note_new_run(self, parts: Parts, named_step: int | None) -> None:
        """Record a load that has found nothing."""
        if parts.is_resumable:
            self._gone_back_to = None
        self._claims.end_load(None, parts.is_resumable, whole=True, named=named_step)
        resumes.note_load(self._directory.path, 0, is_resume=parts.is_resumable)

    def note_load(self, found: Found, parts: Parts, named_step: int | None, ranks: int) -> None:
        """Record that the run continues from there. named_step: That of the program's call."""
        index = found.index
        if parts.is_resumable:
            self._gone_back_to = named_step if index.step == named_step else None
        is_whole = parts.is_resumable or "/documents/optimizer" not in index.datasets
        self._claims.end_load(index.step, parts.is_resumable, is_whole, named_step)
        if found.is_snapshot:
            self._note_start_from_snapshot(index.step)
        else:
            self._note_start_from_checkpoint(index.step, parts, is_newest=named_step is None)
            if found.is_sound:
                self._pruner.trust(index.name, verified=True)
        self._directory.record("loaded", index.name, ranks=ranks, **found.details)

    def _note_start_from_snapshot(self, step: int) -> None:
        """A requeued job has no snapshots, so this step does not count as its progress."""
        if run_dir := environment().run_dir:
            outcome.note_snapshot(run_dir, step)
        resumes.note_snapshot(self._directory.path)

    def _note_start_from_checkpoint(self, step: int, parts: Parts, is_newest: bool) -> None:
        path, run_dir = self._directory.path, environment().run_dir
        resumes.note_load(path, step, is_newest=is_newest, is_resume=parts.is_resumable)
        if parts.optimizer is not None and run_dir:
            outcome.correct_start(run_dir, step)

    def _check_replaceable(self, name: str, parts: Parts) -> None:
        path = self._directory.file(name)
        if not os.path.exists(path):
            return
        self._directory.history.refresh()
        if not self._claims.owns(name) or name in self._directory.abandoned():
            return
        lost = parts.find_lost(self._pruner.parts_of(name))
        if lost and name not in self._skipped():
            raise SaveFailed(
                f"{path} also holds {', '.join(lost)}, which this save would lose: pass the same "
                "parts, or save in another directory"
            )

    def _complete_going_back(self) -> None:
        if self._gone_back_to is not None:
            self.abandon_later(self._gone_back_to)
            self._gone_back_to = None

    def _skipped(self) -> set[str]:
        return {name for name, _ in self._finder.skipped}
