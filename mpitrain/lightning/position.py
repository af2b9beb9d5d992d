"""Continues Lightning's loop from the hook in which a checkpoint was saved.

After a batch come, where due: validation, plateau schedulers by step, the hooks at the end of the
epoch, and plateau schedulers by epoch. Lightning saves between these, and a resume skips the rest.

`LoopPosition` reads from Lightning's counters how far the latest batch and its epoch had come. When
training starts, `catch_up` does the rest:

    the batch     RUNNING       train it again
                  IN_END_HOOKS  validate if due, and step the plateau schedulers by step
                  COMPLETED     the same, but validate only if the save interrupted the validation
    the epoch,    RUNNING       call the hooks at its end, and step the plateau schedulers by epoch
    if that was   IN_END_HOOKS  step the plateau schedulers by epoch
    its last      COMPLETED     nothing

`max_steps` or `should_stop` may have closed an epoch that has batches left. It is continued.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

from mpitrain.utils.log import get_logger

from . import internals
from .framework import PACKAGE, Callback, callbacks, is_overridden, rank_zero_only

LOG = get_logger(__name__)
COUNTERS = ("ready", "started", "processed", "completed")
REPEATABLE = (callbacks.GradientAccumulationScheduler, callbacks.StochasticWeightAveraging)
MONITORING = (callbacks.EarlyStopping, callbacks.Checkpoint)


class _LoopStage(enum.Enum):
    """How far a batch or an epoch had come at the save."""

    RUNNING = enum.auto()
    IN_END_HOOKS = enum.auto()  # `on_train_batch_end` or `on_train_epoch_end`
    COMPLETED = enum.auto()


def ends_epoch(trainer: Any) -> bool:
    """Return whether the latest batch is the last of its epoch."""
    done = trainer.fit_loop.batch_idx + 1
    return bool(trainer.is_last_batch or done >= trainer.num_training_batches)


def ends_run(trainer: Any) -> bool:
    """Return whether the latest batch is the last that `max_steps` or `max_epochs` allows."""
    if _has_max_steps(trainer):
        return True
    is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
    return is_last_epoch and ends_epoch(trainer)


def _has_max_steps(trainer: Any) -> bool:
    return bool(0 <= trainer.max_steps <= trainer.global_step)  # -1 is no limit


def validation_is_due(trainer: Any) -> bool:
    """Return whether a `val_check_interval` in batches ends with the latest batch."""
    every_n_epochs = trainer.check_val_every_n_epoch
    interval = trainer.val_check_batch
    if not trainer.enable_validation or not interval:
        return False
    if every_n_epochs and (trainer.current_epoch + 1) % every_n_epochs != 0:
        return False
    if interval == math.inf:
        return ends_epoch(trainer)
    loop = trainer.fit_loop
    index = loop.batch_idx if every_n_epochs else loop.total_batch_idx
    return bool((index + 1) % interval == 0)


def describe_epoch(trainer: Any) -> dict[str, Any]:
    """Return what `LoopPosition` needs beyond Lightning's own checkpoint. Collective."""
    metrics = trainer.callback_metrics.items()
    return {
        "batches": trainer.num_training_batches,
        "at_limit": trainer.should_stop or _has_max_steps(trainer),
        "metrics": {name: x.detach() for name, x in metrics if isinstance(x, Tensor)},
        "epoch_metrics": internals.epoch_metrics(trainer),
    }


class LoopPosition:
    """The place of a checkpoint in the loop, whose counters Lightning has just loaded.

    Creating it corrects the counters, so that Lightning continues with the right batch. `entry` is
    our part of the checkpoint, and empty if plain Lightning wrote it.

    Attributes:
        finished (bool): Whether nothing is left to train.
    """

    def __init__(self, trainer: Any, entry: Mapping[str, Any]) -> None:
        self._trainer = trainer
        self._entry = entry
        loop = trainer.fit_loop
        processed_epochs = loop.epoch_progress.current.processed
        self._batch_stage = self._read_batch_stage()
        self._settle_batch()
        self._epoch_stage = self._read_epoch_stage()
        self._epoch = processed_epochs - 1 if self._is_epoch_closed else processed_epochs
        self._is_last_batch = self._read_is_last_batch()
        self._reopen_unfinished_epoch()
        self.finished = bool(loop.done)
        if self.finished:
            self._count_epochs(begun=processed_epochs, ended=processed_epochs)
            loop.epoch_loop.val_loop.restarting = True  # no sanity check beyond the last epoch

    def batches_done(self) -> int:
        """Return how many batches the loaders are to skip."""
        return 0 if self._is_last_batch else int(self._trainer.fit_loop.batch_idx + 1)

    def catch_up(self, before_validation: Callable[[], None]) -> None:
        """Do what was due between the save and the next batch. Collective."""
        if self._trainer.fit_loop.batch_idx < 0:  # the epoch has had no batch
            return
        self._count_epochs(begun=self._epoch + 1, ended=self._epoch)
        self._repeat_epoch_start()
        self._rescale()
        is_epoch_whole = self._is_last_batch and self._is_epoch_closed
        if not is_epoch_whole:
            self._enter_partial_epoch()
        if self._batch_stage is not _LoopStage.RUNNING and not self._is_epoch_closed:
            before_validation()
            self._finish_batch()
        if self._is_last_batch:
            self._finish_epoch()

    # -- reading and correcting the counters -----------------------------------------------------

    @property
    def _batches(self) -> Any:
        return self._trainer.fit_loop.epoch_loop.batch_progress

    @property
    def _is_epoch_closed(self) -> bool:
        """Whether the epoch had stopped training: after its last batch, or at a limit."""
        return self._epoch_stage is not _LoopStage.RUNNING

    def _read_batch_stage(self) -> _LoopStage:
        counts = self._batches.current
        if counts.processed < counts.ready:
            return _LoopStage.RUNNING
        if counts.completed < counts.ready:
            return _LoopStage.IN_END_HOOKS
        return _LoopStage.COMPLETED

    def _settle_batch(self) -> None:
        """Count the latest batch as completed, or as not begun if it is to be trained again."""
        if self._batch_stage is _LoopStage.RUNNING:
            self._batches.reset_on_restart()
            self._batches.is_last_batch = False
        elif self._batch_stage is _LoopStage.IN_END_HOOKS:
            self._batches.increment_completed()

    def _read_epoch_stage(self) -> _LoopStage:
        if self._batches.current.ready <= 0:
            return _LoopStage.RUNNING
        counts = self._trainer.fit_loop.epoch_progress.current
        if counts.processed > counts.completed:
            return _LoopStage.IN_END_HOOKS
        if counts.started > counts.processed:
            return _LoopStage.RUNNING
        # After a resume without this class, `started` may lag behind.
        is_counted_by_us = "metrics" in self._entry
        if self._batch_stage is _LoopStage.IN_END_HOOKS and not is_counted_by_us:
            return _LoopStage.RUNNING
        return _LoopStage.COMPLETED

    def _read_is_last_batch(self) -> bool:
        """Return whether the epoch's loader had no further batch."""
        if self._batches.is_last_batch:
            return True
        length = self._entry.get("batches")
        if length and self._batches.current.ready >= length:
            return True
        # An epoch that no limit has closed had a loader that ended before its length.
        at_limit = self._entry.get("at_limit", self._trainer.max_steps >= 0)
        return self._is_epoch_closed and not at_limit

    def _reopen_unfinished_epoch(self) -> None:
        """Continue an epoch that has batches left, also if `max_steps` or a stop has closed it."""
        if self._batches.current.ready and not self._is_last_batch:
            self._count_epochs(begun=self._epoch + 1, ended=self._epoch)
            self._trainer.fit_loop.restarting = True

    def _count_epochs(self, begun: int, ended: int) -> None:
        counts = dict(zip(COUNTERS, (begun, begun, ended, ended), strict=True))
        self._trainer.fit_loop.epoch_progress.load_state_dict({"total": counts, "current": counts})

    # -- catching up -----------------------------------------------------------------------------

    def _repeat_epoch_start(self) -> None:
        """Restore what was set at the start of the epoch, which Lightning does not repeat."""
        trainer = self._trainer
        if accumulation := self._entry.get("accumulation"):
            trainer.accumulate_grad_batches = accumulation
        groups = [group for optimizer in trainer.optimizers for group in optimizer.param_groups]
        options = [dict(group) for group in groups]
        for callback in trainer.callbacks:
            if isinstance(callback, REPEATABLE):
                callback.on_train_epoch_start(trainer, trainer.lightning_module)
        for group, loaded in zip(groups, options, strict=True):
            group.update(loaded)  # a new SWA scheduler overwrites the rate

    def _rescale(self) -> None:
        """Continue at the same fraction of the epoch if it had another number of batches."""
        trainer = self._trainer
        saved_length = self._entry.get("batches")
        length = trainer.num_training_batches
        if not saved_length or saved_length == length:
            return
        if not math.isfinite(saved_length + length):
            return
        done = trainer.fit_loop.batch_idx + 1
        scaled = int(done * length // saved_length)
        if not self._is_last_batch:
            scaled -= scaled % trainer.accumulate_grad_batches
        self._batches.current.increment_by(scaled - done)

    def _enter_partial_epoch(self) -> None:
        """Drop the metrics of the whole epoch, and log what the checkpoint does not hold."""
        trainer = self._trainer
        for name in self._entry.get("epoch_metrics", ()):
            self._log(f"the epoch's value of {name!r} lacks the batches before the save")
            for key in (name, f"{name}_epoch"):  # of an earlier epoch, or of one batch
                trainer.callback_metrics.pop(key, None)
        if self.batches_done() % trainer.accumulate_grad_batches:
            self._log("the gradients accumulated before the save are lost")
        if not self._is_last_batch:
            self._log_skipped_hook("on_train_epoch_start")

    def _finish_batch(self) -> None:
        """Run a validation that the save has preceded or interrupted, and what follows it."""
        trainer = self._trainer
        validation = trainer.fit_loop.epoch_loop.val_loop
        is_due = validation_is_due(trainer)
        validation.restarting = False
        is_before_validation = self._batch_stage is _LoopStage.IN_END_HOOKS
        if is_due and (is_before_validation or validation.restarted_mid_evaluation):
            trainer.validating = True
            validation.run()
            trainer.training = True
        if self._is_last_batch or not is_due:  # else Lightning does this itself
            self._step_plateau("step")
            internals.advance_logger_step(trainer)

    def _finish_epoch(self) -> None:
        loop = self._trainer.fit_loop
        loop.on_iteration_done()
        loop.epoch_loop.on_iteration_done()
        if self._epoch_stage is _LoopStage.RUNNING:
            if self._can_call_all_hooks():
                loop.on_advance_end()
            else:
                self._end_epoch_with_builtin_hooks()
        elif self._epoch_stage is _LoopStage.IN_END_HOOKS:
            self._step_plateau("epoch")
        self._count_epochs(begun=self._epoch + 1, ended=self._epoch + 1)

    def _can_call_all_hooks(self) -> bool:
        """Return whether Lightning can end the epoch in its usual way.

        After a save at the end of the last batch, the program's own hooks may need outputs of
        batches that this start has not seen. And whatever monitors a metric needs that metric.
        """
        if self._batch_stage is _LoopStage.IN_END_HOOKS:
            return False
        watchers = [*self._monitoring_callbacks(), *self._trainer.lr_scheduler_configs]
        return not self._missing_metrics(watchers)

    def _end_epoch_with_builtin_hooks(self) -> None:
        """End the epoch for the built-in callbacks, and then for those that monitor a metric."""
        trainer = self._trainer
        self._log_skipped_hook("on_train_epoch_end")
        trainer.fit_loop.epoch_progress.increment_processed()
        monitoring = self._monitoring_callbacks()
        others = [each for each in trainer.callbacks if each not in monitoring and is_builtin(each)]
        for callback in [*others, *monitoring]:
            if isinstance(callback, callbacks.ProgressBar) or self._missing_metrics([callback]):
                continue
            callback.on_train_epoch_end(trainer, trainer.lightning_module)
        self._step_plateau("epoch")

    def _step_plateau(self, interval: str) -> None:
        configs = [each for each in self._trainer.lr_scheduler_configs if each.interval == interval]
        if missing := self._missing_metrics(configs):
            self._log(f"a scheduler misses one step for lack of the metric {missing[0]!r}")
        else:
            self._trainer.fit_loop.epoch_loop.update_lr_schedulers(interval, True)

    def _monitoring_callbacks(self) -> list[Any]:
        return [each for each in self._trainer.callbacks if isinstance(each, MONITORING)]

    def _missing_metrics(self, watchers: list[Any]) -> list[str]:
        """Return the metrics that these callbacks or schedulers monitor, and this start lacks."""
        names = [getattr(watcher, "monitor", None) for watcher in watchers]
        return [name for name in names if name and name not in self._trainer.callback_metrics]

    def _log_skipped_hook(self, hook: str) -> None:
        for owner in [self._trainer.lightning_module, *self._trainer.callbacks]:
            if not is_builtin(owner) and is_overridden(hook, owner):
                self._log(f"{type(owner).__name__}.{hook} is not called for it")

    def _log(self, text: str) -> None:
        """Log what the resume loses. It is no warning: a preempted job cannot choose its save."""
        rank_zero_only(LOG.info)("resuming within epoch %d: %s", self._epoch, text)


def is_builtin(callback: Callback) -> bool:
    """Return whether a callback is Lightning's or ours, and not the program's."""
    return type(callback).__module__.startswith((f"{PACKAGE}.", "mpitrain."))
