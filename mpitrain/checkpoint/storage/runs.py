"""Knows which run this process continues, so that it deletes no checkpoint of another.

A run is a chain of starts. Its *home* is the directory from which it resumes, and the history there
lists the earlier starts. So in any other directory, such as that of the best model, a checkpoint
belongs to the run if one of those starts has saved it.

A load of the weights alone is a resume only in a program that has no other state. Otherwise it
reads a teacher, a baseline or a pretrained model, and gives no right to delete anything.

One process may train several runs. Once it has saved, the next one begins with a resume from
another run's directory or from an empty one.
"""

import os
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple


class Load(NamedTuple):
    """What a process has loaded from a directory."""

    offset: int  # the size of the history then; it may delete what was saved before
    step: int
    resumes: bool  # False if it has loaded only weights
    named_step: int | None  # the argument `step` of a resume


@dataclass
class Lineage:
    """This process's part in a run. Directories are real paths.

    Attributes:
        loads: Of the directories whose checkpoints it continues.
        saved_steps: The last one in each directory, since the last load.
    """

    start: str = field(default_factory=lambda: os.urandom(8).hex())
    home: str = ""
    earlier_starts: list[str] = field(default_factory=list)
    loads: dict[str, Load] = field(default_factory=dict)
    saved_steps: dict[str, int] = field(default_factory=dict)
    _has_saved: bool = False
    _is_new: bool = False  # its home was empty

    @property
    def resumes(self) -> bool:
        """Whether it has asked its home for more than weights."""
        return self.home in self.loads and self.loads[self.home].resumes

    def note_load(self, directory: str, load: Load, starts: list[str] | None, whole: bool) -> None:
        """Record a load, and decide whether `directory` becomes the home.

        Args:
            starts: Those that have saved in `directory`; None if it has no checkpoint.
            whole: Whether the checkpoint has no optimizer that the load leaves out.
        """
        if not load.resumes and (self.resumes or not whole):
            return
        self.saved_steps.clear()
        if self._moves_home(load.resumes, starts):
            if self._has_saved and (starts is None or directory != self.home):
                self._begin_next()
            self.home, self.earlier_starts, self._is_new = directory, starts or [], starts is None
        if load.resumes:
            self.loads = {path: each for path, each in self.loads.items() if each.resumes}
        self.loads[directory] = load

    def _moves_home(self, resumes: bool, starts: Collection[str] | None) -> bool:
        if starts is None or not self.home or (resumes and not self.resumes):
            return True
        if self._has_saved:  # it may go back to its own best checkpoint
            return resumes and {self.start, *self.earlier_starts}.isdisjoint(starts)
        return not self._is_new  # a new run may begin with the state of another

    def counts_again(self, directory: str, step: int) -> bool:
        """Return whether `step` is below the last one there, with no load that explains it."""
        return directory not in self.loads and 0 < step < self.saved_steps.get(directory, 0)

    def note_save(self, directory: str, step: int, resumable: bool) -> None:
        """Record a save. resumable: whether it holds more than weights."""
        load = self.loads.get(directory)
        is_first = directory not in self.saved_steps
        restarts_count = load is not None and is_first and step < load.step
        if (resumable or restarts_count) and not self.resumes:  # its loads were no resumes
            self.home, self.earlier_starts, self.loads = "", [], {}
        self.saved_steps[directory] = step
        self._has_saved = True

    def _begin_next(self) -> None:
        self.start, self.earlier_starts, self._has_saved = os.urandom(8).hex(), [], False
        self.loads = {path: load for path, load in self.loads.items() if load.resumes}
        self.saved_steps.clear()


_runs: dict[int, Lineage] = {}


def of_job(job: int) -> Lineage:
    """Return the run of this process. job: a forked child has another, outside of a launch."""
    return _runs.setdefault(job, Lineage())
