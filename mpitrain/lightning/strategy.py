"""A Lightning strategy with compression, local steps, and a save before the time limit.

It adapts `register_compression`, `register_synchronizer` and `StopMonitor`. The method's state and
the ranks' random generators are stored under the key "mpitrain" of Lightning's own checkpoints.
"""

from __future__ import annotations

import os
import signal
import time
import warnings
from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from mpitrain import config
from mpitrain.checkpoint.contents import modules, rng
from mpitrain.checkpoint.experiment import check_name, note_requeue, note_result
from mpitrain.checkpoint.storage import fence
from mpitrain.comm.stopping import StopMonitor
from mpitrain.data.worker_signals import protect_if_loader
from mpitrain.errors import NotInThisVersion, UsageError
from mpitrain.optim.hooks.ddp import DDPState, register_compression, register_synchronizer
from mpitrain.optim.hooks.fsdp import FSDPState
from mpitrain.runtime import launch, steps
from mpitrain.runtime.preemption import outcome, resumes
from mpitrain.runtime.preemption.signals import polling
from mpitrain.synchronizers.checks import within_job
from mpitrain.synchronizers.protocol import CompressorArgument, SynchronizerArgument
from mpitrain.utils.digests import digest, has_mean
from mpitrain.utils.log import get_logger
from mpitrain.utils.subclasses import values_of
from mpitrain.utils.torch_compat import module_metadata

from . import internals, loading, restart
from .averaging import AveragingScope
from .framework import (
    PACKAGE,
    Callback,
    DDPStrategy,
    SLURMEnvironment,
    Trainer,
    is_overridden,
    rank_zero_info,
    rank_zero_only,
    rank_zero_warn,
)
from .history import append_history, find_newest, read_history
from .loaders import PositionedLoader, has_our_sampler, reload_train_loader, set_epoch
from .position import LoopPosition, describe_epoch, ends_epoch, validation_is_due

LOG = get_logger(__name__)
KEY = "mpitrain"
STOPPED = "stopped-step="  # how the name of a checkpoint at a stop begins
FINISHED = "finished-step="  # and of one at the end of training


def last_checkpoint(trainer: Trainer) -> str | None:
    """Return the path of the newest checkpoint of this run, or None before the first. Local.

    It considers all complete checkpoints that `MPITrainStrategy` has saved with the same
    `default_root_dir`, at a stop, at the end or for `ModelCheckpoint`. Pass it to `fit` as
    `ckpt_path`, or let `MPITrainStrategy(resume=True)` do so.
    """
    if os.path.isdir(trainer.default_root_dir):
        fence.remove_superseded(trainer.default_root_dir)
    newest = find_newest(trainer.default_root_dir)
    if isinstance(strategy := getattr(trainer, "strategy", None), MPITrainStrategy):
        strategy._records_end, strategy._newest = True, newest
    return newest


class MPITrainStrategy(DDPStrategy):
    """`DDPStrategy` with a compressor or synchronizer, which saves and exits on `should_stop`.

    With `import pytorch_lightning`, import it from `mpitrain.pytorch_lightning`.

    Args:
        compressor: A name or an object, as for `register_compression`. Default: dense gradients.
        synchronizer: A name or an object, as for `register_synchronizer`. Default: average the
            gradients in every step.
        experiment: Any JSON value that names the experiment, such as `{"fold": 2}`. A checkpoint
            with another value is refused. Code and the contents of the data are not compared.
        resume: Whether a `fit` without a `ckpt_path` continues from `last_checkpoint`, the newest
            checkpoint of the trainer's `default_root_dir`.
        keep_divided: With `between="nodes"`, True saves host memory: each rank keeps only its share
            of the method's state after a save or a resume, also in `method.state_dict()`.
            `LeanDiLoCo` always does.
        **kwargs: The arguments of `DDPStrategy`, such as `process_group_backend`.

    Attributes:
        method (DDPState | None): The state of the method, with its `traffic`, once `fit` has begun.
            With a synchronizer, a hook calls its `synchronize()` before it writes to the weights.

    Example:
        ```python
        strategy = MPITrainStrategy(compressor="int8", resume=True)
        Trainer(strategy=strategy, default_root_dir="runs/a").fit(module, loader)
        ```
    """

    keep_divided = False  # for pickles of earlier releases

    def __init__(
        self,
        compressor: CompressorArgument = None,
        synchronizer: SynchronizerArgument | None = None,
        *,
        experiment: Any = None,
        resume: bool = False,
        keep_divided: bool = False,
        **kwargs: Any,
    ) -> None:
        if kwargs.get("start_method", "popen") != "popen":  # its parent takes an exit for a crash
            raise UsageError(
                f"start_method={kwargs['start_method']!r} is not supported: leave it out, and run "
                "the program as a script"
            )
        if resume not in (True, False):
            raise UsageError(f"resume={resume!r}: pass True, and the directory as default_root_dir")
        if keep_divided not in (True, False):
            raise UsageError(f"keep_divided={keep_divided!r}: pass True or False")
        check_name(experiment)
        within_job(synchronizer, "Lightning")
        super().__init__(**kwargs)
        self.compressor, self.synchronizer, self.experiment = compressor, synchronizer, experiment
        self.resume, self.keep_divided = resume, keep_divided
        self.method: DDPState | FSDPState | None = None
        self._monitor: StopMonitor | None = None
        self._averaging: AveragingScope | None = None
        self._hooks: list[Callback] = []  # among the trainer's callbacks during `fit`
        self._synchronized: Any = None  # the optimizers whose steps the synchronizer counts
        self._loaded: Mapping[str, Any] = {}  # our entry in the checkpoint of a resume
        self._position: LoopPosition | None = None  # from a resume to its first batch
        self._resumes = False  # a Tuner loads checkpoints too, in the middle of `fit`
        self._default_savers: list[Any] = []  # the `ModelCheckpoint`s without a `dirpath`
        self._settings: Any = None  # the `Experiment` of this `fit`
        self._newest: str | None = None  # what `last_checkpoint` has returned
        self._limits: dict[str, Any] = {}
        self._accumulation = 1  # before hooks change it
        self._records_end = False  # a program that uses no checkpoints gets none
        self._checks_saves = False  # whether the next start could read them
        self._has_chosen = False  # whether Lightning has let us choose a checkpoint
        self._saved_at: tuple[int, int, bool] | None = None  # `_progress` at the last save
        self._trained: dict[str, torch.Tensor] = {}  # the weights before `on_train_end`
        self._method_state: dict[str, Any] | None = None  # of the save in progress
        self._save_began = 0.0
        self._step = 0  # after which `should_stop` was last called
        self._postponed = False
        self._stop_is_final = False  # or `trainer.should_stop` is a pause, as at a time budget

    def __repr__(self) -> str:
        """The Trainer of the other package shows only this when it refuses the strategy."""
        other = "pytorch_lightning" if PACKAGE == "lightning" else "lightning"
        remedy = f"for {other}, import it from mpitrain.{other}"
        return f"<{type(self).__name__} for 'import {PACKAGE}'; {remedy}>"

    @property
    def _trainer(self) -> Trainer:
        assert self.lightning_module is not None
        return self.lightning_module.trainer

    # -- setup and teardown ----------------------------------------------------------------------

    @property
    def launcher(self) -> Any:
        """Lightning's launcher, which lets this strategy choose the checkpoint."""
        launcher: Any = super().launcher
        if launcher is not None:
            launcher.launch = partial(loading.launch, launcher)
        return launcher

    def set_world_ranks(self) -> None:
        """Take `devices` and `num_nodes` from the launcher, unless they fit its ranks."""
        me = launch.identity()
        if 1 < me.size == self.world_size != self.num_nodes * self.num_processes:
            assert self.accelerator is not None
            devices = self.parallel_devices or []
            if len(devices) < me.local_size:
                wanted = self.accelerator.parse_devices(me.local_size)
                devices = self.accelerator.get_parallel_devices(wanted)
            self.parallel_devices = devices[: me.local_size]
            self.num_nodes = -(-me.size // me.local_size)
        super().set_world_ranks()

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return {"num_replicas": self.world_size, "rank": self.global_rank}  # nodes may be unequal

    def setup_environment(self) -> None:
        super().setup_environment()
        self.method = self._synchronized = self._averaging = self._position = self._saved_at = None
        self._default_savers = [x for x in restart.savers(self._trainer) if x.dirpath is None]

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        if trainer.state.fn != "fit":
            return
        if self.resume and not self._has_chosen:
            raise NotInThisVersion(
                f"resume=True does not work with this version of {PACKAGE}, which passes no "
                "ckpt_path to the launcher: leave it out, and give fit "
                "ckpt_path=last_checkpoint(trainer)"
            )
        polling.active = True  # or the launcher's signals would reach Lightning's handlers
        first, last = self._hooks = [_BeforeCallbacks(), _AfterCallbacks()]
        trainer.callbacks = [first, *trainer.callbacks, last]
        self._resumes, self._postponed = trainer.ckpt_path is not None, False
        self._stop_is_final = False
        self._accumulation = trainer.accumulate_grad_batches
        self.method = self._register()
        if self.method is not None:
            self.method._strategy.exit_check.disable()
            self._averaging = AveragingScope(trainer, self.method, self._synchronized is not None)
        self._settings = restart.describe(trainer)
        self._limits = restart.describe_limits(trainer)

    def _register(self) -> DDPState | FSDPState | None:
        assert self.model is not None
        scaler = getattr(self.precision_plugin, "scaler", None)
        optimizers = list(self.optimizers)
        if self.synchronizer in (None, "bsp"):
            if self.compressor is None:
                return None
            return register_compression(
                self.model, self.compressor, optimizer=optimizers or None, scaler=scaler
            )
        self._synchronized = optimizers
        return register_synchronizer(
            self.model, optimizers, self.synchronizer, compressor=self.compressor, scaler=scaler
        )

    def _watch(self) -> None:
        """Take over the signals. Lightning sets its handlers after `setup`, and restores all."""
        if self._monitor is None and self._trainer.state.fn == "fit":
            self._monitor = StopMonitor(dist.group.WORLD)
            self._step = self._trainer.global_step
            steps.note_loaded(self._step)
            if self._position is not None and self.is_global_zero:
                self._monitor.resumed(self._step)
                self._note_load()

    def _note_load(self) -> None:
        """Saves count as the root's, wherever a `ModelCheckpoint` puts them."""
        root, path = self._trainer.default_root_dir, str(self._trainer.ckpt_path)
        directory = root if path in read_history(root) else os.path.dirname(path)
        resumes.note_load(directory, self._step, is_newest=path == self._newest)

    def on_exception(self, exception: BaseException) -> None:
        if self._monitor is not None:
            self._monitor.release()  # closing it is collective, and other ranks may be elsewhere
            self._monitor = None
        if self._averaging is not None:
            self._averaging.close(exception)
        super().on_exception(exception)

    def teardown(self) -> None:
        if self._monitor is not None:
            self._monitor.finished()
            self._monitor = None
        if self._hooks:
            trainer: Any = self._trainer
            trainer.callbacks = [each for each in trainer.callbacks if each not in self._hooks]
        self._loaded, self._trained = {}, {}
        super().teardown()

    # -- training --------------------------------------------------------------------------------

    def on_train_start(self) -> None:
        self._watch()
        self._check_experiment()
        if not self._trainer.should_stop:  # the run continues beyond any earlier stop
            for stopper in self._trainer.early_stopping_callbacks:
                stopper.stopped_epoch, stopper.stopping_reason_message = 0, None
        if self._records_end:
            restart.warn_if_only_best_is_saved(self._trainer)
        if self._position is not None:
            self._restore_generators()
            self._restore_metrics()
            self._position.catch_up(self._expect_validation)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if self._position is not None:
            self._trainer.fit_loop.on_iteration_done()  # or plateau schedulers skip this epoch
        self._loaded, self._position = {}, None
        self._continue_round()  # a Tuner removes our callbacks
        # A wrapper such as Lookahead shares the groups of an optimizer, and steps it.
        groups = {id(each.param_groups[0]) for each in self.optimizers}
        if any(id(old.param_groups[0]) not in groups for old in self._synchronized or ()):
            raise UsageError(
                f"the optimizer was replaced at step {self._trainer.global_step}, and synchronizer="
                f"{self.synchronizer!r} follows the first: change its param_groups instead, or "
                "call fit once for each optimizer"
            )

    def optimizer_step(self, *args: Any, **kwargs: Any) -> Any:
        self._continue_round()  # manual optimization may step at the end of an epoch
        return super().optimizer_step(*args, **kwargs)

    def on_validation_start(self) -> None:
        self._watch()  # the sanity check precedes `on_train_start`
        if self._averaging is not None:
            self._averaging.open()

    def on_validation_end(self) -> None:
        self._classify_next_stop(final=False)
        if self._averaging is not None:
            self._averaging.end_validation()  # the mean stays, for a save at the end of the epoch
        if self._trainer.sanity_checking:
            self._continue_round()

    def on_train_end(self) -> None:
        """Record the end, unless the last checkpoint shows it."""
        trainer: Any = self._trainer
        weights = self._weights()
        if not self._trained:  # a Tuner's trial
            self._synchronize()
            return
        note_result(trainer.default_root_dir, self.is_global_zero)
        loadable = weights.keys() == self._trained.keys()  # a hook may have merged adapters
        for name in list(self._trained):
            if name not in weights or digest(weights[name]) == digest(self._trained[name]):
                del self._trained[name]
        if self._averaging is not None:
            self._averaging.finish({name: weights[name] for name in self._trained})
        due = self._records_end and bool(self._trained or self._saved_at != self._progress())
        if self.broadcast(due and loadable) and not trainer.fast_dev_run:
            self._save(FINISHED)

    def _before_train_end(self) -> None:
        """Keep the weights for a longer run: hooks may replace them by their moving average."""
        self._synchronize()
        self._trained = {name: x.to("cpu", copy=True) for name, x in self._weights().items()}

    def _weights(self) -> dict[str, torch.Tensor]:
        module = self._trainer.lightning_module
        tensors = [*module.named_parameters(), *module.named_buffers()]
        return {name: x.detach() for name, tensor in tensors if has_mean(x := values_of(tensor))}

    def _progress(self) -> tuple[int, int, bool]:
        trainer = self._trainer
        epochs: Any = trainer.fit_loop.epoch_progress.current
        return trainer.global_step, epochs.processed, trainer.should_stop

    def _classify_next_stop(self, final: bool) -> None:
        if not self._trainer.should_stop:
            self._stop_is_final = final

    def _continue_round(self) -> None:
        if self._averaging is not None:
            self._averaging.close()

    def _synchronize(self) -> None:
        if self._averaging is not None:
            self._averaging.synchronize()

    def _expect_validation(self) -> None:
        """Note the generators: Lightning starts a validation's loader before its first hook."""
        trainer = self._trainer
        if self._averaging and (validation_is_due(trainer) or trainer.val_check_batch is None):
            self._averaging.generators = rng.capture()

    def _after_batch(self) -> None:
        """Stop if requested, but only after an optimizer step: checkpoints hold no gradients."""
        trainer, monitor = self._trainer, self._monitor
        if monitor is None or trainer.global_step == self._step:
            return
        self._step = trainer.global_step
        steps.note_step(self._step)
        last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        if 0 <= trainer.max_steps <= self._step or (ends_epoch(trainer) and last_epoch):
            self._synchronize()  # for the hooks that run before our `on_train_end`
        elif monitor.should_stop():
            # A resume from here would lack the outputs that hooks have collected in the epoch.
            if (ends_epoch(trainer) or validation_is_due(trainer)) and not self._postponed:
                self._postponed = True
            else:
                self._save_and_exit(monitor)

    def _save_and_exit(self, monitor: StopMonitor) -> None:
        result = monitor.outcome
        assert result is not None
        path = self._save(STOPPED)
        rank_zero_info(f"mpitrain: {result.why}; step {self._step} is saved in {path}")
        if result.verdict == outcome.REQUEUE:
            note_requeue(self.is_global_zero)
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

    def _save(self, prefix: str) -> str:
        root = self._trainer.default_root_dir
        prefix = os.path.join(root, prefix)
        path = f"{prefix}{self._trainer.global_step}.ckpt"
        self._trainer.save_checkpoint(path, weights_only=False)
        history = read_history(root) if self.is_global_zero else []
        ours = [old for old in history if old.startswith(prefix)]
        for old in ours[:-2]:  # keep a spare: an asynchronous save may still be in progress
            self.remove_checkpoint(old)
        return path

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Synchronize the replicas: Lightning calls this first in every save, on all ranks."""
        self._save_began = time.monotonic()
        self._method_state = None
        if self._averaging is not None:
            self._method_state = self._averaging.full_state_dict(self.keep_divided)
        return super().lightning_module_state_dict()

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None
    ) -> None:
        trainer, method_state, self._method_state = self._trainer, self._method_state, None
        resumable = "optimizer_states" in checkpoint and trainer.state.fn == "fit"
        self._saved_at = self._progress() if resumable else None
        if resumable:
            checkpoint[KEY] = {"method": method_state, **self._describe_run()}
            self._records_end |= bool(restart.savers(trainer))
        if self.is_global_zero:
            fence.check(f"save {filepath}")
        super().save_checkpoint(checkpoint, filepath, storage_options)
        if resumable and self.is_global_zero:
            append_history(trainer.default_root_dir, str(filepath))
            if self._checks_saves:
                warned = loading.warn_if_unreadable(trainer.default_root_dir, self.checkpoint_io)
                self._checks_saves = not warned
            if self._monitor is not None:
                self._monitor.saved(trainer.global_step, time.monotonic() - self._save_began)
                remedy = "pass resume=True to MPITrainStrategy, and no ckpt_path to fit"
                resumes.note_save(trainer.default_root_dir, trainer.global_step, remedy)

    def _describe_run(self) -> dict[str, Any]:
        trainer = self._trainer
        generators = [None] * self.world_size if self.is_global_zero else None
        if dist.is_initialized():
            before = trainer.validating and self._averaging and self._averaging.generators
            dist.gather_object(before or rng.capture(), generators, dst=0)
        accumulation = trainer.accumulate_grad_batches
        return {
            **describe_epoch(trainer),
            "generators": generators,
            "accumulation": accumulation if accumulation != self._accumulation else None,
            "experiment": self._settings and self._settings.record,
            "stopped_by": restart.limits_of_stop(trainer, self._limits, self._stop_is_final),
            "trained": self._trained,
        }

    def remove_checkpoint(self, filepath: Any) -> None:
        if self.is_global_zero:
            fence.check(f"remove {filepath}")
        super().remove_checkpoint(filepath)

    # -- resuming --------------------------------------------------------------------------------

    def _choose_checkpoint(self, trainer: Any, path: Any, weights_only: bool | None) -> Any:
        """Return the `ckpt_path` for a `fit` that was called with `path`. Collective."""
        self._checks_saves, self._has_chosen = weights_only is not False, True
        if (
            not (self.resume or path == "last")
            or trainer.fast_dev_run
            or restart.is_tuning(trainer)
        ):
            return path
        super().setup_environment()  # for the broadcasts: rank 0 alone searches
        self._records_end, root, searches = True, trainer.default_root_dir, self.is_global_zero
        named = path or internals.assigned_path(trainer)
        if self.resume and (not named or path == "last"):
            self._newest = self.broadcast(last_checkpoint(trainer) if searches else None)
            return self._newest or path
        if path == "last":
            found = loading.find_last(trainer, weights_only, STOPPED) if searches else None
            return self.broadcast(found)
        if searches and (newest := find_newest(root)) not in (None, str(named)):
            rank_zero_warn(
                f"ckpt_path={str(named)!r} overrides resume=True, also after a requeue: leave it "
                f"out to continue from the newest checkpoint, {newest!r}, or pass resume=False"
            )
        return path

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> Any:
        allowed = torch.serialization.get_safe_globals()  # the context would remove these too
        with torch.serialization.safe_globals([x for x in loading.PATH_TYPES if x not in allowed]):
            return super().load_checkpoint(checkpoint_path, weights_only)

    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        trainer, saved = self._trainer, checkpoint["state_dict"]
        if modules.differs_by_wrappers(saved, trainer.lightning_module):
            saved = modules.renamed(saved, trainer.lightning_module, module_metadata(saved))
        super().load_model_state_dict({**checkpoint, "state_dict": saved}, strict)
        if trainer.state.fn == "fit":
            newest = find_newest(trainer.default_root_dir) if self.is_global_zero else None
            # A branch from an older checkpoint must not delete the best model of the first run.
            branches = self.broadcast(newest != str(trainer.ckpt_path))
            restart.prepare_callbacks(trainer, checkpoint, [] if branches else self._default_savers)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        entry = dict(checkpoint.get(KEY, {}))
        method_state = entry.pop("method", None)
        if self._resumes:
            self._resume(entry)
        super().load_optimizer_state_dict(checkpoint)
        if method_state is not None and self.method is not None:
            state = self.method._strategy.state
            stays_divided = self.keep_divided or state.stays_divided
            with state.keeping_pieces() if stays_divided else nullcontext():
                self.method.load_state_dict(method_state)
        elif method_state is not None:
            rank_zero_only(LOG.info)(
                "dropping the checkpoint's method state: this run has no compressor or synchronizer"
            )

    def _resume(self, entry: dict[str, Any]) -> None:
        trainer, stopped_by = self._trainer, entry.get("stopped_by")
        if stopped_by and stopped_by.items() <= self._limits.items():
            trainer.should_stop = self._stop_is_final = True
        self._position = LoopPosition(trainer, entry)
        self._resumes = False
        self._loaded = entry
        if trainer.train_dataloader is not None or self._position.finished:
            reload_train_loader(trainer)
        if self._position.finished:
            self._check_experiment(finished=True)
            note_result(trainer.default_root_dir, self.is_global_zero)
            self._restore_generators()
            self._restore_metrics()
            rank_zero_info(
                f"mpitrain: nothing to train: the run ended at step {trainer.global_step}; to "
                "continue it, raise max_epochs, max_steps or the limit that stopped it"
            )
        else:
            for name, tensor in self._weights().items():
                tensor.copy_(entry.get("trained", {}).get(name, tensor))

    def _check_experiment(self, finished: bool = False) -> None:
        restart.add_loaders(self._settings, self._trainer, self._accumulation)
        if self._position is not None:
            saved = self._loaded.get("experiment")
            restart.judge(self._trainer, self._settings, saved, finished, self._newest)

    def process_dataloader(self, dataloader: object) -> object:
        """Protect the workers, skip a resumed run's batches, and set an `mt.Sampler`'s epoch."""
        protect_if_loader(dataloader)
        stateful = hasattr(dataloader, "state_dict") and hasattr(dataloader, "load_state_dict")
        trainer, resumed = self._trainer, self._batches_done() > 0
        if not (trainer.training and (resumed or has_our_sampler(dataloader))):
            return dataloader
        if stateful:  # Lightning loads its position, but sets the epoch after it has begun to load
            set_epoch(dataloader, trainer.current_epoch)
            return dataloader
        warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before")
        return PositionedLoader(dataloader, lambda: trainer.current_epoch, self._batches_done)

    def _batches_done(self) -> int:
        return self._position.batches_done() if self._position else 0

    def _restore_metrics(self) -> None:
        for name, value in self._loaded.get("metrics", {}).items():
            self._trainer.callback_metrics[name] = value.to(self.root_device)

    def _restore_generators(self) -> None:
        generators = self._loaded.get("generators")
        if generators and self.global_rank < len(generators):
            rng.restore(generators[self.global_rank] or {})
        elif generators:
            rng.seed_new_rank(self.global_rank, generators[0] or {})


class _BeforeCallbacks(Callback):
    """Runs before the other callbacks and the module. A strategy's own hooks run after them."""

    def on_validation_start(self, trainer: Any, *_: Any) -> None:
        trainer.strategy._classify_next_stop(final=True)
        if trainer.strategy._averaging is not None:
            trainer.strategy._averaging.begin_validation()

    def on_train_epoch_end(self, trainer: Any, *_: Any) -> None:
        if trainer.strategy._averaging is not None:
            trainer.strategy._averaging.open()  # hooks see the same with and without a validation

    def on_train_epoch_start(self, trainer: Any, *_: Any) -> None:
        trainer.strategy._classify_next_stop(final=False)
        trainer.strategy._continue_round()

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        trainer.strategy._continue_round()

    def on_train_end(self, trainer: Any, *_: Any) -> None:
        trainer.strategy._before_train_end()


class _AfterCallbacks(Callback):
    """Supplies the hooks that a strategy lacks."""

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        # The module's hook follows, and then `EarlyStopping`, whose subclasses may leave no trace.
        if trainer.early_stopping_callbacks and not is_overridden("on_train_epoch_end", module):
            trainer.strategy._classify_next_stop(final=True)

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        trainer.strategy._after_batch()
        trainer.strategy._expect_validation()
