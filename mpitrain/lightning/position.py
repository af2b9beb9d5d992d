"""Continues Lightning's loop from the hook in which a checkpoint was saved.

After a batch come, where due: validation, plateau schedulers by step, the hooks at the end of the
epoch, and plateau schedulers by epoch. Lightning saves between these, and a resume skips the rest.
"""

from __future__ import annotations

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
MONITORING = (callbacks.EarlyStopping, callbacks.ModelCheckpoint)


def ends_epoch(trainer: Any) -> bool:
    """Return whether the latest batch is the last of its epoch."""
    done = trainer.fit_loop.batch_idx + 1
    return bool(trainer.is_last_batch or done >= trainer.num_training_batches)


def validation_is_due(trainer: Any) -> bool:
    """Return whether a `val_check_interval` in batches ends with the latest batch."""
    loop, epochs = trainer.fit_loop, trainer.check_val_every_n_epoch
    interval = trainer.val_check_batch
    if not (trainer.enable_validation and interval) or (trainer.current_epoch + 1) % (epochs or 1):
        return False
    if interval == math.inf:
        return ends_epoch(trainer)
    return bool(((loop.batch_idx if epochs else loop.total_batch_idx) + 1) % interval == 0)


def describe_epoch(trainer: Any) -> dict[str, Any]:
    """Return what `LoopPosition` needs beyond Lightning's own checkpoint. Collective."""
    metrics = trainer.callback_metrics.items()
    return {
        "batches": trainer.num_training_batches,
        "at_limit": trainer.should_stop or 0 <= trainer.max_steps <= trainer.global_step,
        "metrics": {name: x.detach() for name, x in metrics if isinstance(x, Tensor)},
        "epoch_metrics": internals.epoch_metrics(trainer),
    }


class LoopPosition:
    """The place of a checkpoint in the loop, whose counters Lightning has just loaded."""

    def __init__(self, trainer: Any, entry: Mapping[str, Any]) -> None:
        self._trainer, self._entry = trainer, entry
        loop = trainer.fit_loop
        epochs, batches = loop.epoch_progress.current, loop.epoch_loop.batch_progress
        self._within_batch = batches.current.processed < batches.current.ready  # it is repeated
        if self._within_batch:
            batches.reset_on_restart()
            batches.is_last_batch = False
        done, processed = batches.current.ready, epochs.processed
        self._at_batch_end = batches.current.completed < done
        self._at_epoch_end = processed > epochs.completed
        # After a resume without this class, `started` may lag behind.
        between_epochs = epochs.started <= processed and (
            "metrics" in entry or not self._at_batch_end
        )
        self._epoch_closed = done > 0 and (self._at_epoch_end or between_epochs)
        self._epoch = processed - self._epoch_closed
        self._last = batches.is_last_batch or done >= (entry.get("batches") or math.inf)
        if self._epoch_closed and not entry.get("at_limit", trainer.max_steps >= 0):
            self._last = True  # the loader ended before its length
        if self._at_batch_end:
            batches.increment_completed()
        if done and not self._last:  # also if `max_steps` or `should_stop` closed the epoch
            self._count_epochs(self._epoch + 1, self._epoch)
            loop.restarting = True
        self.finished = bool(loop.done)
        if self.finished:
            self._count_epochs(processed, processed)
            loop.epoch_loop.val_loop.restarting = True  # no sanity check beyond the last epoch

    def batches_done(self) -> int:
        """Return how many batches the loaders are to skip."""
        return 0 if self._last else int(self._trainer.fit_loop.batch_idx + 1)

    def catch_up(self, before_validation: Callable[[], None]) -> None:
        """Do what was due between the save and the next batch. Collective."""
        if self._trainer.fit_loop.batch_idx < 0:
            return
        self._count_epochs(self._epoch + 1, self._epoch)
        self._repeat_epoch_start()
        self._rescale()
        if not (self._last and self._epoch_closed):
            self._enter_partial_epoch()
        if not (self._epoch_closed or self._within_batch):
            before_validation()
            self._finish_batch()
        if self._last:
            self._finish_epoch()

    def _count_epochs(self, begun: int, ended: int) -> None:
        counts = dict(zip(COUNTERS, (begun, begun, ended, ended), strict=True))
        self._trainer.fit_loop.epoch_progress.load_state_dict({"total": counts, "current": counts})

    def _repeat_epoch_start(self) -> None:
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
        trainer, before = self._trainer, self._entry.get("batches")
        now, done = trainer.num_training_batches, trainer.fit_loop.batch_idx + 1
        if before and before != now and math.isfinite(before + now):
            scaled = int(done * now // before)
            if not self._last:
                scaled -= scaled % trainer.accumulate_grad_batches
            trainer.fit_loop.epoch_loop.batch_progress.current.increment_by(scaled - done)

    def _enter_partial_epoch(self) -> None:
        """Drop the metrics of the whole epoch, and log what the checkpoint does not hold."""
        trainer, lost = self._trainer, []
        for name in self._entry.get("epoch_metrics", ()):
            lost.append(f"the epoch's value of {name!r} lacks the batches before the save")
            for key in (name, f"{name}_epoch"):  # of an earlier epoch, or of one batch
                trainer.callback_metrics.pop(key, None)
        if self.batches_done() % trainer.accumulate_grad_batches:
            lost.append("the gradients accumulated before the save are lost")
        if not self._last:
            lost += self._skipped("on_train_epoch_start")
        self._log(lost)

    def _finish_batch(self) -> None:
        trainer, loop = self._trainer, self._trainer.fit_loop.epoch_loop
        due = validation_is_due(trainer)
        loop.val_loop.restarting = False
        if due and (self._at_batch_end or loop.val_loop.restarted_mid_evaluation):
            trainer.validating = True
            loop.val_loop.run()
            trainer.training = True
        if self._last or not due:  # else Lightning does this itself
            self._step_plateau("step")
            internals.advance_logger_step(trainer)

    def _finish_epoch(self) -> None:
        trainer, loop = self._trainer, self._trainer.fit_loop
        loop.on_iteration_done()
        loop.epoch_loop.on_iteration_done()
        monitoring = [each for each in trainer.callbacks if isinstance(each, MONITORING)]
        if self._epoch_closed:
            if self._at_epoch_end:
                self._step_plateau("epoch")
        elif self._at_batch_end or self._missing([*monitoring, *trainer.lr_scheduler_configs]):
            # The program's own hooks may need outputs of batches that this start has not seen.
            self._log(self._skipped("on_train_epoch_end"))
            loop.epoch_progress.increment_processed()
            others = [each for each in trainer.callbacks if each not in monitoring]
            for callback in [*filter(is_builtin, others), *monitoring]:
                if not (isinstance(callback, callbacks.ProgressBar) or self._missing([callback])):
                    callback.on_train_epoch_end(trainer, trainer.lightning_module)
            self._step_plateau("epoch")
        else:
            loop.on_advance_end()
        self._count_epochs(self._epoch + 1, self._epoch + 1)

    def _step_plateau(self, interval: str) -> None:
        configs = [each for each in self._trainer.lr_scheduler_configs if each.interval == interval]
        if missing := self._missing(configs):
            self._log([f"a scheduler misses one step for lack of the metric {missing[0]!r}"])
        else:
            self._trainer.fit_loop.epoch_loop.update_lr_schedulers(interval, True)

    def _missing(self, watchers: list[Any]) -> list[str]:
        names = [getattr(watcher, "monitor", None) for watcher in watchers]
        return [name for name in names if name and name not in self._trainer.callback_metrics]

    def _skipped(self, hook: str) -> list[str]:
        trainer = self._trainer
        return [
            f"{type(owner).__name__}.{hook} is not called for it"
            for owner in [trainer.lightning_module, *trainer.callbacks]
            if not is_builtin(owner) and is_overridden(hook, owner)
        ]

    def _log(self, lost: list[str]) -> None:
        """These are no warnings: a preempted job cannot choose where it saves."""
        for text in lost:
            rank_zero_only(LOG.info)("resuming within epoch %d: %s", self._epoch, text)


def is_builtin(callback: Callback) -> bool:
    """Return whether a callback is Lightning's or ours, and not the program's."""
    return type(callback).__module__.startswith((f"{PACKAGE}.", "mpitrain."))
