"""Tells a load which checkpoints to pass over, so that a job continues from its own newest save."""

from mpitrain.checkpoint.storage import aside
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.checkpoint.storage.history import Author, History, Line
from mpitrain.errors import Mismatch


def saved_by_others_since(directory: Directory, me: Author, is_writing: bool) -> set[str]:
    """Return what other jobs have saved after this job. A reader or a new job passes over nothing.

    Raises Mismatch if another run has taken the directory from this job.
    """
    history = directory.history
    own = [line for line in _lines(history) if me.is_of_job(line.author)]
    if not own or not (is_writing or any(me.is_restart_of(line.author) for line in own)):
        return set()
    last = max(own)
    names = {name for _, name in directory.checkpoints()}
    later = {
        name: line.author
        for name, line in history.saves.items()
        if name in names and line.offset > last.offset and line.author.rank == me.rank
    }
    if not later or later.keys() != names:
        return set(later)
    if last.author.start in history.starts:  # the other job has continued this run
        return set()
    raise Mismatch(
        f"another job, {later[max(later)].by}, has begun a new run in {directory.path}, and has "
        f"moved this job's checkpoints to a subfolder {aside.OTHER_RUN}-*; give each job its own "
        "directory"
    )


def saved_since_going_back(history: History, me: Author, step: int) -> set[str] | None:
    """Return what this job has saved since it loaded `step` by name; None if it has not done so."""
    authors = [line.author for line in _lines(history) if line.author.named_step == step]
    starts = {author.start for author in authors if me.is_restart_of(author)}
    if not starts:
        return None
    return {name for name, line in history.saves.items() if line.author.start in starts}


def _lines(history: History) -> list[Line]:
    return [*history.saves.values(), *(x for lines in history.claims.values() for x in lines)]
