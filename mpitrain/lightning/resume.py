"""Restores what Lightning's own resume leaves out.

Lightning loads a checkpoint within its own `fit`, and calls the strategy's hooks on the way. So
`Resume._steps` lists the work in its order, and pauses wherever it is Lightning's turn.

`loading` has chosen the file before. `position` knows Lightning's loop, and `restart` the settings
and the callbacks.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from mpitrain.checkpoint.contents import rng
from mpitrain.checkpoint.contents.hyperparameters import Hyperparameters
from mpitrain.checkpoint.finished_runs import note_result
from mpitrain.checkpoint.settings import summarize
from mpitrain.runtime.preemption import resumes
from mpitrain.runtime.preemption.ending import Ending
from mpitrain.utils.subclasses import has_mean, values_of

from . import restart
from .framework import Trainer, rank_zero_info, rank_zero_warn
from .history import read_history
from .loaders import reload_train_loader
from .position import LoopPosition
from .restart import Choice, FitSettings


class Hook(enum.IntEnum):
    """Where the strategy gets its turn, in the order of Lightning's calls."""

    LOAD_OPTIMIZERS = enum.auto()  # before the optimizers load their states
    BEFORE_TRAIN_START = enum.auto()  # before the program's `on_train_start` hooks
    AFTER_TRAIN_START = enum.auto()
    FIRST_BATCH = enum.auto()


class Resume:
    """One resume, from the load of the optimizers to the first batch.

    Args:
        entry: Our part of the checkpoint; empty if plain Lightning wrote it.
        before_validation: Called before it makes up for a validation.

    Attributes:
        keeps_stop (bool): Whether the saved run has stopped early, and that still holds.
    """

    def __init__(
        self,
        trainer: Trainer,
        entry: Mapping[str, Any],
        *,
        choice: Choice,
        settings: FitSettings,
        before_validation: Callable[[], None],
    ) -> None:
        self.keeps_stop = restart.stop_still_holds(entry.get("stopped_by"), settings.limits)
        self._trainer = trainer
        self._entry = entry
        self._choice = choice
        self._settings = settings
        self._before_validation = before_validation
        self._position: LoopPosition | None = None
        self._remaining_steps = self._steps()
        self._awaited: Hook | None = Hook.LOAD_OPTIMIZERS

    def _steps(self) -> Iterator[Hook]:
        """Do the whole resume. Each `yield` lets Lightning continue until it reaches that hook."""
        trainer = self._trainer

        # Lightning has loaded the weights, the callbacks and the counters of its loop.
        if self.keeps_stop:
            trainer.should_stop = True
        position = self._restore_position()
        if position.finished:  # training will not start, so no further hook comes
            self._end_without_training()
            return
        self._restore_trained_weights()
        configured = restart.hyperparameters(trainer)

        # It loads the optimizers and schedulers, and starts the loaders behind `batches_done`.
        yield Hook.BEFORE_TRAIN_START
        self._apply_edits(configured)

        # It runs the program's hooks, which may draw random numbers.
        yield Hook.AFTER_TRAIN_START
        self._compare_settings(finished=False)
        self._restore_generators()
        self._restore_metrics()
        position.catch_up(self._before_validation)

        # It fetches a batch.
        yield Hook.FIRST_BATCH
        trainer.fit_loop.on_iteration_done()  # or plateau schedulers skip this epoch

    def advance(self, reached: Hook) -> None:
        """Do the steps that are due now that Lightning has `reached` this hook. Collective.

        That includes those of a hook that did not come: a `Tuner` removes our callbacks.
        """
        while self._awaited is not None and self._awaited <= reached:
            self._awaited = None  # a step runs the program's hooks, which may lead back here
            self._awaited = next(self._remaining_steps, None)

    def batches_done(self) -> int:
        """Return how many batches the training loaders are to skip."""
        return 0 if self._position is None else self._position.batches_done()

    def record_load(self, ending: Ending) -> None:
        """Tell the run directory which step this start has loaded. For rank 0.

        Saves count as the root's, wherever a `ModelCheckpoint` puts them.
        """
        trainer = self._trainer
        ending.resumed(trainer.global_step)
        root = trainer.default_root_dir
        path = str(trainer.ckpt_path)
        directory = root if path in read_history(root) else os.path.dirname(path)
        resumes.note_load(directory, trainer.global_step, is_newest=self._choice.is_automatic)

    # -- the steps -------------------------------------------------------------------------------

    def _restore_position(self) -> LoopPosition:
        """Correct Lightning's counters, and restart a loader that has begun at the wrong batch."""
        trainer = self._trainer
        position = LoopPosition(trainer, self._entry)
        self._position = position
        has_started_loader = trainer.train_dataloader is not None
        if has_started_loader or position.finished:  # the settings to compare include the loaders
            reload_train_loader(trainer)
        return position

    def _end_without_training(self) -> None:
        """Leave the program as it was when the saved run ended."""
        trainer = self._trainer
        restart.add_loaders(self._settings, trainer)
        self._compare_settings(finished=True)
        note_result(trainer.default_root_dir, trainer.is_global_zero)
        self._restore_generators()
        self._restore_metrics()
        rank_zero_info(
            f"mpitrain: nothing to train: the run ended at step {trainer.global_step}; to "
            "continue it, raise max_epochs, max_steps or the limit that stopped it"
        )

    def _restore_trained_weights(self) -> None:
        """Undo what hooks wrote into the model when the saved run ended."""
        trained = self._entry.get("trained", {})
        for name, tensor in weights_of(self._trainer.lightning_module).items():
            tensor.copy_(trained.get(name, tensor))

    def _apply_edits(self, configured: Hyperparameters) -> None:
        """Give the loaded optimizers and schedulers the settings that the user has edited.

        Hooks may replace an optimizer, whose first values then prove nothing. So it takes a change
        in what `configure_optimizers` has returned at the two starts.
        """
        edits = self._settings.experiment.find_edits(self._entry.get("experiment"))
        records = self._entry.get("settings")
        if edits and self._settings.searches_rate:
            rank_zero_warn(
                f"{summarize(edits)}, but a run whose rate was searched keeps its saved settings; "
                "assign the new ones in on_train_start"
            )
        elif edits:
            configured.apply_edits(records, is_edited=True, warns=self._trainer.is_global_zero)
            rank_zero_info(f"mpitrain: continuing with edited settings: {summarize(edits)}")
        else:
            configured.resolve(records or {}, keep=False, warns=False)

    def _compare_settings(self, finished: bool) -> None:
        experiment = self._settings.experiment
        restart.judge(self._trainer, experiment, self._entry, finished, self._choice)

    def _restore_generators(self) -> None:
        generators = self._entry.get("generators")
        if not generators:
            return
        rank = self._trainer.global_rank
        if rank < len(generators):
            rng.restore(generators[rank] or {})
        else:
            rng.seed_new_rank(rank, generators[0] or {})

    def _restore_metrics(self) -> None:
        trainer = self._trainer
        for name, value in self._entry.get("metrics", {}).items():
            trainer.callback_metrics[name] = value.to(trainer.strategy.root_device)


def weights_of(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the parameters and buffers that can be averaged, by name."""
    weights = {}
    for name, tensor in [*module.named_parameters(), *module.named_buffers()]:
        values = values_of(tensor)
        if has_mean(values):
            weights[name] = values.detach()
    return weights
