"""Knows which run this process continues, so that it deletes no checkpoint of another.

A run is a chain of starts. Its *home* is the directory from which it resumes, and the history there
lists the earlier starts. So in any other directory, such as that of the best model, a checkpoint
belongs to the run if one of those starts has saved it.

One process may train several runs. Once it has saved, a resume from another directory, or from an
empty one, begins the next.
"""

import os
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
    """This process's part in a run. Directories are real paths."""

    start: str = field(default_factory=lambda: os.urandom(8).hex())
    home: str = ""
    earlier_starts: list[str] = field(default_factory=list)
    loads: dict[str, Load] = field(default_factory=dict)
    has_saved: bool = False
    _is_new: bool = False  # its home was empty

    def note_load(self, directory: str, load: Load, starts: list[str] | None, whole: bool) -> None:
        """Record a load, and decide whether `directory` becomes the home.

        Args:
            starts: Those that have saved in `directory`; None if it has no checkpoint.
            whole: Whether the checkpoint has no optimizer that the load leaves out.
        """
        is_empty = starts is None
        if whole and self._may_move_home(load.resumes, is_empty):
            if self.has_saved and (is_empty or directory != self.home):
                self._begin_next()
            self.home, self.earlier_starts, self._is_new = directory, starts or [], is_empty
        earlier = self.loads.get(directory)
        if load.resumes or earlier is None or not earlier.resumes:
            self.loads[directory] = load

    def _may_move_home(self, resumes: bool, is_empty: bool) -> bool:
        home = self.loads.get(self.home)
        if home is not None and home.resumes != resumes:
            return resumes  # a load of weights counts only in a program that resumes no more
        if is_empty:
            return True
        if self.has_saved:
            return resumes
        return not self._is_new  # a new run may begin with the state of another

    def _begin_next(self) -> None:
        self.start, self.has_saved = os.urandom(8).hex(), False
        self.loads = {path: load for path, load in self.loads.items() if load.resumes}


_runs: dict[int, Lineage] = {}


def of_job(job: int) -> Lineage:
    """Return the run of this process. job: a forked child has another, outside of a launch."""
    return _runs.setdefault(job, Lineage())
