"""Says which checkpoints a directory is to keep, from the options and from its history."""

from typing import NamedTuple

from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.checkpoint.storage.history import UNRECORDED

OF_DIRECTORY = "directory"  # the default of `keep`
DEFAULT_KEEP = 3  # in a new directory


class Retention(NamedTuple):
    keep: int | None  # so many of the newest; None for all
    milestones: set[int]  # steps that stay too


def find(directory: Directory, keep: int | str | None, keep_every: int | None) -> Retention:
    """Return what follows from these options. Call it before a new checkpoint gets its name."""
    history = directory.history
    steps = [step for step, _ in directory.checkpoints()]
    milestones = {step for step in steps if keep_every and step % keep_every == 0}
    recorded = history.keep
    if recorded == UNRECORDED:
        # Older releases have recorded neither option, but what they have not pruned shows both.
        milestones |= {step for step in steps if step < history.pruned_step}
        recorded = max(DEFAULT_KEEP, sum(step > history.pruned_step for step in steps))
        if recorded > DEFAULT_KEEP and history.pruned_step < 0:
            recorded = None
    keep = recorded if keep == OF_DIRECTORY else keep
    assert not isinstance(keep, str)
    return Retention(keep, milestones)
