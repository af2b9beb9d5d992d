"""`mpitrain ckpt rollback`: makes an earlier checkpoint the one from which a run resumes."""

import os

from mpitrain.checkpoint.format.layout import SHARED_RUN, SNAPSHOTS, file_name
from mpitrain.checkpoint.reading.verify import verify_file
from mpitrain.checkpoint.storage import aside
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.cli import rollback_adapters as adapters
from mpitrain.errors import Damaged, Diverged, UsageError


def roll_back(path: str, step: int) -> str:
    """Move what is later than `step` into a new subfolder; return a line that says so."""
    if adapters.is_trainer_directory(path):
        return adapters.roll_back_trainer(path, step)
    if adapters.is_lightning_directory(path):
        return adapters.roll_back_lightning(path, step)
    directory = Directory(path)
    if os.path.exists(directory.file(SHARED_RUN)):
        raise UsageError(
            f"{path!r} belongs to a SharedRun, whose rounds cannot be undone: begin another with "
            f"start_from={directory.file(file_name(step))!r}"
        )
    directory.require(step)
    name = file_name(step)
    try:
        verify_file(directory.file(name))
    except (Damaged, Diverged) as error:
        raise type(error)(f"{error}; nothing is moved. Go back to another step") from None

    # The highest goes last, so a run resumes as before if this is interrupted.
    later = sorted((other, name) for other, name in directory.checkpoints() if other > step)
    directory.abandon(name, False)
    done = f"the run resumes from step {step}"
    has_snapshots = os.path.exists(directory.file(SNAPSHOTS))
    if not (later or has_snapshots):
        return f"{done}; there is no later checkpoint"
    folder = directory.move_aside([name for _, name in later], aside.ROLLBACK)
    if has_snapshots:  # without this file, no node's snapshot belongs to the run
        os.rename(directory.file(SNAPSHOTS), os.path.join(folder, SNAPSHOTS))
    directory.mark_latest(name)
    steps = ", ".join(str(other) for other, _ in later) or "none"
    return f"{done}; later steps ({steps}) are in {os.path.join(path, os.path.basename(folder))}"
