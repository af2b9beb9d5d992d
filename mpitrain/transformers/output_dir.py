"""Keeps the checkpoints of only one run in a Trainer's `output_dir`.

Trainer overwrites and rotates whatever is named `checkpoint-N`. So before a start's first save, all
checkpoints that it does not continue move aside. They go below `_mpitrain`, because Trainer uploads
no folder to the Hub whose name begins with an underscore:

    _mpitrain/history.jsonl     which job saves here; see `Claims`
    _mpitrain/other-run-*/      the checkpoints that a start has moved aside
    _mpitrain/rollback-*/       those that `mpitrain ckpt rollback` has moved aside
    _mpitrain/diverged/         the last checkpoint that held NaN
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

import torch.distributed as dist
from transformers import TrainingArguments

from mpitrain.checkpoint.agree import described
from mpitrain.checkpoint.finished_runs import RESTART
from mpitrain.checkpoint.storage import aside, fence
from mpitrain.checkpoint.storage.claims import Claims
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.errors import SaveFailed
from mpitrain.transformers import checkpoints
from mpitrain.utils.log import get_logger

LOG = get_logger(__name__)
FOLDER = "_mpitrain"


class OutputDir:
    """The `output_dir` of one call of `train`. Its methods are collective."""

    def __init__(self, args: TrainingArguments) -> None:
        self._args = args
        self._path = Path(args.output_dir)
        self._folder = self._path / FOLDER
        self._claims = Claims(Directory(self._folder)) if args.process_index == 0 else None
        self._has_saved = False

    def __enter__(self) -> OutputDir:
        if self._claims is not None:
            self._claims.begin()
        return self

    def __exit__(self, *_: object) -> None:
        if self._claims is not None:
            self._claims.release()

    def prepare(self, name: str, own: Sequence[str], step: int | None = None) -> None:
        """Get ready to save `name`, the checkpoint of `step` or else the result.

        The folders in `own` belong to this run. Raises SaveFailed if another job writes here.
        """

        def claim() -> None:
            fence.check(f"save {name}")
            self._folder.mkdir(parents=True, exist_ok=True)
            if self._claims is not None:
                self._claims.check(name)
            if not self._has_saved:
                self._move_others(own)
            if step is not None:
                checkpoints.begin_save(self._args.output_dir, step)

        self._on_writers(claim)
        self._has_saved = True

    def _move_others(self, own: Sequence[str]) -> None:
        present = [*checkpoints.list_folders(self._path), *self._path.glob(checkpoints.FINAL)]
        names = sorted(folder.name for folder in present if folder.name not in own)
        if not names:
            return
        for name in names:
            if name != checkpoints.FINAL:
                step = int(name.removeprefix("checkpoint-"))
                checkpoints.saving_marker(self._path, step).unlink(missing_ok=True)
        (self._path / RESTART).unlink(missing_ok=True)
        folder = aside.move_aside(self._path, names, f"{FOLDER}/{aside.OTHER_RUN}")
        LOG.warning("moved %s, which this run does not continue, to %r", ", ".join(names), folder)

    def clear_diverged(self) -> Path:
        """Return the folder for a checkpoint with NaN, without the one that it held."""
        folder = self._folder / aside.DIVERGED

        def clear() -> None:
            fence.check(f"save in {folder}")
            shutil.rmtree(folder, ignore_errors=True)

        self._on_writers(clear)
        return folder

    def _on_writers(self, function: Callable[[], None]) -> None:
        """Call it on the ranks that write, and raise its failure as SaveFailed on all."""
        failures = [""] * self._args.world_size
        failure = ""
        try:
            if self._args.should_save:
                function()
        except (SaveFailed, OSError) as error:
            failure = described(error)
        if len(failures) > 1:
            dist.all_gather_object(failures, failure)
        if failure := next(filter(None, failures), failure):
            raise SaveFailed(failure)
