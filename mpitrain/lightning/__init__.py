"""A Lightning strategy with compression, local steps, and a save before the time limit.

It adapts `register_compression`, `register_synchronizer` and `StopMonitor`. The method's state and
the ranks' random generators are stored under the key "mpitrain" of Lightning's own checkpoints.
"""

from __future__ import annotations

import math
import os
import signal
import time
import warnings
from collections.abc import Mapping
from typing import Any

import torch.distributed as dist

from mpitrain import config
from mpitrain.checkpoint import fence, rng
from mpitrain.comm.stopping import StopMonitor
from mpitrain.errors import UsageError
from mpitrain.optim.ddp import DDPState, register_compression, register_synchronizer
from mpitrain.runtime import steps
from mpitrain.runtime.preemption import outcome
from mpitrain.runtime.preemption.signals import polling

try:
    from lightning.pytorch import Callback, Trainer
    from lightning.pytorch.plugins.environments import SLURMEnvironment
    from lightning.pytorch.strategies import DDPStrategy
    from lightning.pytorch.utilities import rank_zero_info, rank_zero_warn

    from mpitrain.lightning.history import append_history, is_truncated, read_history
    from mpitrain.lightning.loaders import (
        PositionedLoader,
        has_our_sampler,
        reload_train_loader,
        set_epoch,
    )
except ModuleNotFoundError as error:
    if (error.name or "").partition(".")[0] != "lightning":
        raise
    raise ModuleNotFoundError(
        "mpitrain.lightning needs Lightning: pip install 'mpitrain[lightning]'", name="lightning"
    ) from error

__all__ = ["MPITrainStrategy", "last_checkpoint"]

KEY = "mpitrain"
STOPPED = "stopped-step="  # how the name of a checkpoint at a stop begins


def last_checkpoint(trainer: Trainer) -> str | None:
    """Return the path of the newest checkpoint of this run, or None before the first. Local.

    It considers all complete checkpoints that `MPITrainStrategy` has saved with the same
    `default_root_dir`, at a stop or for `ModelCheckpoint`. Pass it to `fit` as `ckpt_path`.
    """
    if os.path.isdir(trainer.default_root_dir):
        fence.remove_superseded(trainer.default_root_dir)
    for path in reversed(read_history(trainer.default_root_dir)):
        if not is_truncated(path):
            return path
        rank_zero_warn(f"skipping the truncated checkpoint {path!r}")
    return None


class MPITrainStrategy(DDPStrategy):
    """`DDPStrategy` with a compressor or synchronizer, which saves and exits on `should_stop`.

    Args:
        compressor: A name or an object, as for `register_compression`. Default: dense gradients.
        synchronizer: A name or an object, as for `register_synchronizer`. It needs a module with
            exactly one optimizer. Default: average the gradients in every step.
        **kwargs: The arguments of `DDPStrategy`, such as `process_group_backend`.

    Attributes:
        method (DDPState | None): The state of the method, with its `traffic`, once `fit` has begun.

    Example:
        ```python
        trainer = Trainer(strategy=MPITrainStrategy(compressor="int8"), default_root_dir="runs/a")
        trainer.fit(module, loader, ckpt_path=last_checkpoint(trainer))
        ```
    """

    def __init__(self, compressor: Any = None, synchronizer: Any = None, **kwargs: Any) -> None:
        if kwargs.get("start_method", "popen") != "popen":  # its parent takes an exit for a crash
            raise UsageError(
                f"start_method={kwargs['start_method']!r} is not supported: leave it out, and run "
                "the program as a script"
            )
        super().__init__(**kwargs)
        self.compressor, self.synchronizer = compressor, synchronizer
        self.method: DDPState | None = None
        self._monitor: StopMonitor | None = None
        self._loaded: Mapping[str, Any] | None = None  # our entry, from a resume to its first batch
        self._method_state: dict[str, Any] | None = None  # of the save in progress
        self._save_began = 0.0
        self._step = 0  # after which `should_stop` was last called
        self._postponed = False

    @property
    def _trainer(self) -> Trainer:
        assert self.lightning_module is not None
        return self.lightning_module.trainer

    # -- setup and teardown ----------------------------------------------------------------------

    def setup(self, trainer: Trainer) -> None:
        self.method, self._loaded, self._postponed = None, None, False
        super().setup(trainer)
        if trainer.state.fn != "fit":
            return
        polling.active = True  # or the launcher's signals would reach Lightning's handlers
        callbacks = trainer.callbacks  # type: ignore[attr-defined]
        if not any(isinstance(callback, _AfterBatch) for callback in callbacks):
            callbacks.append(_AfterBatch())
        self.method = self._register()

    def _register(self) -> DDPState | None:
        assert self.model is not None
        scaler = getattr(self.precision_plugin, "scaler", None)
        optimizer = self.optimizers[0] if len(self.optimizers) == 1 else None
        if self.synchronizer in (None, "bsp"):
            if self.compressor is None:
                return None
            return register_compression(
                self.model, self.compressor, optimizer=optimizer, scaler=scaler
            )
        if optimizer is None:
            raise UsageError(
                f"synchronizer={self.synchronizer!r} needs one optimizer, and configure_optimizers "
                f"returns {len(self.optimizers)}: use parameter groups, or only a compressor"
            )
        return register_synchronizer(
            self.model, optimizer, self.synchronizer, compressor=self.compressor, scaler=scaler
        )

    def _watch(self) -> None:
        """Take over the signals. Lightning sets its handlers after `setup`, and restores all."""
        if self._monitor is None and self._trainer.state.fn == "fit":
            self._monitor = StopMonitor(dist.group.WORLD)
            self._step = self._trainer.global_step
            steps.note_loaded(self._step)
            if self._loaded is not None:
                self._monitor.resumed(self._step)

    def on_exception(self, exception: BaseException) -> None:
        self._monitor = None  # closing it is collective, and the other ranks may be elsewhere
        super().on_exception(exception)

    def teardown(self) -> None:
        if self._monitor is not None:
            self._monitor.finished()
            self._monitor = None
        super().teardown()

    # -- training --------------------------------------------------------------------------------

    def on_train_start(self) -> None:
        self._watch()
        if self._loaded is not None:
            self._rescale_position(self._loaded.get("batches"))
            self._correct_epoch_end()
            self._restore_generators()

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        self._loaded = None

    def on_validation_start(self) -> None:
        self._watch()  # the sanity check precedes `on_train_start`
        self._synchronize()

    def on_train_end(self) -> None:
        self._synchronize()

    def _synchronize(self) -> None:
        if self.method is not None:
            self.method.synchronize()

    def _after_batch(self, batch_idx: int) -> None:
        """Stop if requested, but only after an optimizer step: checkpoints hold no gradients."""
        trainer, monitor = self._trainer, self._monitor
        if monitor is None or trainer.global_step == self._step:
            return
        self._step = trainer.global_step
        steps.note_step(self._step)
        ends_epoch = trainer.is_last_batch or batch_idx + 1 == trainer.num_training_batches
        last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        if 0 <= trainer.max_steps <= self._step or (ends_epoch and last_epoch):
            self._synchronize()  # for the hooks that run before our `on_train_end`
        elif monitor.should_stop():
            # A resume from here would skip the validation and the hooks at the end of the epoch.
            if (ends_epoch or _validates_after(trainer, batch_idx)) and not self._postponed:
                self._postponed = True
            else:
                self._save_and_exit(monitor)

    def _save_and_exit(self, monitor: StopMonitor) -> None:
        trainer, result = self._trainer, monitor.outcome
        assert result is not None
        root = trainer.default_root_dir
        path = os.path.join(root, f"{STOPPED}{self._step}.ckpt")
        trainer.save_checkpoint(path, weights_only=False)
        history = read_history(root) if self.is_global_zero else []
        stops = [old for old in history if old.startswith(os.path.join(root, STOPPED))]
        for old in stops[:-2]:  # keep a spare: an asynchronous save may still be in progress
            self.remove_checkpoint(old)
        rank_zero_info(f"mpitrain: {result.why}; step {self._step} is saved in {path}")
        monitor.close()
        slurm = self.cluster_environment
        if (
            result.verdict == outcome.REQUEUE
            and not config.environment().run_dir  # no batch script of ours requeues the job
            and isinstance(slurm, SLURMEnvironment)
            and slurm.auto_requeue
            and slurm.requeue_signal is not None
            and callable(signal.getsignal(slurm.requeue_signal))
        ):
            signal.raise_signal(slurm.requeue_signal)  # Lightning's handler does, at a safe point
        raise SystemExit(result.code if self.is_global_zero else 0)

    # -- saving ----------------------------------------------------------------------------------

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Synchronize the replicas: Lightning calls this first in every save, on all ranks."""
        self._save_began = time.monotonic()
        self._method_state = self.method.full_state_dict() if self.method else None
        return super().lightning_module_state_dict()

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        trainer, method_state, self._method_state = self._trainer, self._method_state, None
        resumable = "optimizer_states" in checkpoint and trainer.state.fn == "fit"
        if resumable:
            generators = [None] * self.world_size if self.is_global_zero else None
            if dist.is_initialized():
                dist.gather_object(rng.capture(), generators, dst=0)
            batches = trainer.num_training_batches
            checkpoint[KEY] = {"method": method_state, "generators": generators, "batches": batches}
        if self.is_global_zero:
            fence.check(f"save {filepath}")
        super().save_checkpoint(checkpoint, filepath, storage_options)
        if resumable and self.is_global_zero:
            append_history(trainer.default_root_dir, str(filepath))
            if self._monitor is not None:
                self._monitor.saved(trainer.global_step, time.monotonic() - self._save_began)

    def remove_checkpoint(self, filepath: Any) -> None:
        if self.is_global_zero:
            fence.check(f"remove {filepath}")
        super().remove_checkpoint(filepath)

    # -- resuming --------------------------------------------------------------------------------

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        super().load_optimizer_state_dict(checkpoint)
        entry = dict(checkpoint.get(KEY, {}))
        method_state, self._loaded = entry.pop("method", None), entry
        if method_state is not None and self.method is not None:
            self.method.load_state_dict(method_state)
        elif method_state is not None and method_state["kept"]:
            rank_zero_warn(
                "the checkpoint's residuals or outer momentum are dropped: MPITrainStrategy has no "
                "compressor or synchronizer"
            )
        if self._trainer.train_dataloader is not None:
            reload_train_loader(self._trainer)

    def process_dataloader(self, dataloader: object) -> object:
        """Skip the batches that a resumed run has done, and set the epoch of an `mt.Sampler`."""
        stateful = hasattr(dataloader, "state_dict") and hasattr(dataloader, "load_state_dict")
        trainer, resumed = self._trainer, self._loaded is not None
        if not (trainer.training and (resumed or has_our_sampler(dataloader))):
            return dataloader
        if stateful:  # Lightning loads its position, but sets the epoch after it has begun to load
            set_epoch(dataloader, trainer.current_epoch)
            return dataloader
        warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before")
        return PositionedLoader(
            dataloader, lambda: trainer.current_epoch, self._batches_done, self._restore_generators
        )

    def _batches_done(self) -> int:
        trainer = self._trainer
        return (
            0 if self._loaded is None or trainer.is_last_batch else trainer.fit_loop.batch_idx + 1
        )

    def _rescale_position(self, before: float | None) -> None:
        """Continue at the same fraction of the epoch if it had another number of batches."""
        trainer = self._trainer
        now, done = trainer.num_training_batches, trainer.fit_loop.batch_idx + 1
        if before and before != now and math.isfinite(before + now) and done:
            scaled = int(done * now // before)
            if not trainer.is_last_batch:
                scaled -= scaled % trainer.accumulate_grad_batches
            progress = trainer.fit_loop.epoch_loop.batch_progress.current
            for name in ("ready", "started", "processed", "completed"):
                setattr(progress, name, getattr(progress, name) + scaled - done)

    def _correct_epoch_end(self) -> None:
        """With `max_steps`, Lightning counts an ended epoch as both finished and unfinished."""
        trainer, loop = self._trainer, self._trainer.fit_loop
        if not loop.restarted_on_epoch_end:
            return
        if trainer.is_last_batch or loop.batch_idx + 1 >= trainer.num_training_batches:
            loop.epoch_progress.increment_completed()
            loop.reset_restart_stage()
            loop.epoch_loop.restarting = False
        else:  # a lower `max_steps` ended it
            progress: Any = loop.epoch_progress
            progress.current.processed -= 1
            progress.total.processed -= 1
            loop.update_restart_stage()

    def _restore_generators(self) -> None:
        generators = self._loaded.get("generators") if self._loaded else None
        if generators and self.global_rank < len(generators):
            rng.restore(generators[self.global_rank] or {})
        elif generators:
            rng.seed_new_rank(self.global_rank, generators[0] or {})


class _AfterBatch(Callback):
    """Supplies the one hook that a strategy lacks."""

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: Any, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        if isinstance(trainer.strategy, MPITrainStrategy):
            trainer.strategy._after_batch(batch_idx)


def _validates_after(trainer: Trainer, batch_idx: int) -> bool:
    """Return whether `val_check_interval` ends with this batch."""
    index = batch_idx if trainer.check_val_every_n_epoch else trainer.fit_loop.total_batch_idx
    interval = trainer.val_check_batch or math.inf
    return trainer.enable_validation and (index + 1) % interval == 0
