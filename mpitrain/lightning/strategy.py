"""A Lightning strategy with compression, local steps, and a save before the time limit.

It adapts `register_compression`, `register_synchronizer` and `Ending`. The method's state and
the ranks' random generators are stored under the key "mpitrain" of Lightning's own checkpoints.

`loading` chooses the checkpoint, `resume` has the steps of a resume, and `history` and `run_files`
know the files.
"""

from __future__ import annotations

import glob
import math
import os
import signal
import time
import warnings
from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from mpitrain import config, trace
from mpitrain.checkpoint.adapter_nan import diverged, find_nan
from mpitrain.checkpoint.agree import described
from mpitrain.checkpoint.contents import modules, rng
from mpitrain.checkpoint.experiment import check_name
from mpitrain.checkpoint.finished_runs import note_requeue, note_result
from mpitrain.checkpoint.storage import aside, fence
from mpitrain.comm.stopping import begin_training
from mpitrain.errors import NotInThisVersion, SaveFailed, UsageError
from mpitrain.optim.hooks.ddp import DDPState, register_compression, register_synchronizer
from mpitrain.optim.hooks.fsdp import FSDPState
from mpitrain.optim.lookup import method_of
from mpitrain.runtime import granted_gpus, launch, steps
from mpitrain.runtime.preemption import outcome, resumes
from mpitrain.runtime.preemption.ending import Ending
from mpitrain.runtime.preemption.signals import polling
from mpitrain.synchronizers.checks import within_job
from mpitrain.synchronizers.protocol import CompressorArgument, SynchronizerArgument
from mpitrain.utils.digests import sketch_digest
from mpitrain.utils.log import get_logger
from mpitrain.utils.torch_compat import module_metadata

from . import loading, restart
from .averaging import AveragingScope
from .framework import (
    PACKAGE,
    Callback,
    DDPStrategy,
    SLURMEnvironment,
    Trainer,
    callbacks,
    get_filesystem,
    is_overridden,
    rank_zero_info,
    rank_zero_only,
)
from .history import append_history, find_newest, read_history
from .loaders import PositionedLoader, has_our_sampler, set_epoch
from .position import describe_epoch, ends_epoch, ends_run, validation_is_due
from .restart import Choice, FitSettings
from .resume import Hook, Resume, weights_of
from .run_files import FINISHED, LATEST, STOPPED, RunFiles

LOG = get_logger(__name__)
KEY = "mpitrain"


def last_checkpoint(trainer: Trainer) -> str | None:
    """Return the path of the newest checkpoint of this run, or None before the first. Local.

    It considers all sound checkpoints that `MPITrainStrategy` has saved with the same
    `default_root_dir`, at a stop, at the end or for `ModelCheckpoint`. Pass it to `fit` as
    `ckpt_path`, or let `MPITrainStrategy(resume=True)` do so.
    """
    if os.path.isdir(trainer.default_root_dir):
        fence.remove_superseded(trainer.default_root_dir)
    strategy = getattr(trainer, "strategy", None)
    if not isinstance(strategy, MPITrainStrategy):
        return find_newest(trainer.default_root_dir)
    search = loading.Search(trainer, strategy.lightning_module, weights_only=None)
    strategy._records_end = True
    newest = search.newest()
    strategy._offered = Choice(newest)
    return newest


class MPITrainStrategy(DDPStrategy):
    """`DDPStrategy` with a compressor or synchronizer, which saves and exits on `should_stop`.

    With `import pytorch_lightning`, import it from `mpitrain.pytorch_lightning`.

    Stopping and ending:

    - The strategy receives the signals in Lightning's place. In your own Slurm script, it saves
      and then triggers Lightning's auto-requeue. After the last step it lets `fit` finish.
    - With `resume=True` or a `ModelCheckpoint`, a finished or early-stopped run leaves a
      checkpoint. A longer run continues from the weights as they were before `on_train_end`.
    - Setting `trainer.should_stop` in a training hook only pauses the run.
    - A save of a state with NaN goes to `default_root_dir/diverged`, and raises `Diverged`.

    What `fit(ckpt_path="last")` loads:

    - With `resume=True`, the newest checkpoint, as if no path were given.
    - Without it, Lightning chooses, until the run has saved on a stop request. From then on it is
      the newest checkpoint that belongs to the directory of this `ModelCheckpoint`.
    - A `ModelCheckpoint` without `dirpath` saves in the logger's `version_N`, so all versions are
      searched. If the program has already set the version or used the logger, just that one is.
    - A save raises `SaveFailed` if another such job is saving in that directory.
    - In `validate`, `test`, `predict`, a `Tuner` and a `fast_dev_run`, Lightning always chooses.

    Resuming:

    - An automatic restart continues from the newest save of its own `fit`, whatever `resume` and
      `ckpt_path` say. It knows that `fit` by the command line and the hyperparameters.
    - A `ModelCheckpoint` without `dirpath` keeps saving into the first start's `version_N`.
    - An iterable without indices or a state loads the finished batches again, and discards them.
    - The logger "mpitrain" reports skipped hooks and lost gradients at level INFO.
    - Changed settings are noticed, with two gaps: loaders that are reloaded during training, and
      the rate after `Tuner.lr_find` on the same trainer.
    - If the program reads `estimated_stepping_batches`, a resume calls `train_dataloader` twice.

    Checkpoints that need `weights_only=False`:

    - The first such save warns; with `AsyncCheckpointIO` the second does. The files of other
      plugins are not checked.
    - The strategy loads a saved `pathlib.Path`. `load_from_checkpoint` and LightningCLI's
      `--ckpt_path FILE` refuse one.
    - For neuraloperator's models, remove the state dict's key "_metadata" in `on_save_checkpoint`.

    With several optimizers, one step of each counts once for a synchronizer's `every`. Lightning's
    `global_step` counts each optimizer's step.

    Args:
        compressor: A name or an object, as for `register_compression`. Default: dense gradients.
        synchronizer: A name or an object, as for `register_synchronizer`. Default: average the
            gradients in every step.
        experiment: Any JSON value that names the experiment, such as `{"fold": 2}`. A checkpoint
            with another value is refused. Code and data files are not compared.
        resume: Whether a `fit` without a `ckpt_path` continues from `last_checkpoint`, the newest
            checkpoint of the trainer's `default_root_dir`.
        keep_divided: With `between="nodes"`, True saves host memory: each rank keeps only its share
            of the method's state after a save or a resume, also in `method.state_dict()`.
            `LeanDiLoCo` always does.
        **kwargs: The arguments of `DDPStrategy`, such as `process_group_backend`.

    Attributes:
        method (DDPState | None): The state of the method, with its `traffic`, once `fit` has begun.
            With a synchronizer, its `synchronize()` gives a hook the same weights on all ranks.

    Example:
        ```python
        strategy = MPITrainStrategy(compressor="int8", resume=True)
        Trainer(strategy=strategy, default_root_dir="runs/a").fit(module, loader)
        ```
    """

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
        _check_options(kwargs.get("start_method", "popen"), resume, keep_divided)
        check_name(experiment)
        within_job(synchronizer, "Lightning")
        super().__init__(**kwargs)
        self.compressor = compressor
        self.synchronizer = synchronizer
        self.experiment = experiment
        self.resume = resume
        self.keep_divided = keep_divided
        # The parts of a `fit`.
        self.method: DDPState | FSDPState | None = None
        self._ending: Ending | None = None
        self._averaging: AveragingScope | None = None
        self._hooks: list[Callback] = []  # among the trainer's callbacks during `fit`
        self._synchronized: Any = None  # the optimizers whose steps the synchronizer counts
        # Starting a `fit`, in the order in which these become known.
        self._offered: Choice | None = None  # by `last_checkpoint`
        self._choice: Choice | None = None
        self._searches_rate = False  # noted before a resume removes the callback that does
        self._default_savers: list[Any] = []  # the `ModelCheckpoint`s without a `dirpath`
        self._fit_settings: FitSettings | None = None
        self._expects_resume = False  # in the next load; a Tuner's come in the middle of `fit`
        self._resume: Resume | None = None  # until the first batch
        # Saving.
        self._files: RunFiles | None = None  # on rank 0
        self._records_end = False  # a program that uses no checkpoints gets none
        self._checks_saves = False  # whether to check that the next start could read a save
        self._saved_at: tuple[int, int, bool] | None = None  # `_progress` at the last save
        self._trained: dict[str, torch.Tensor] = {}  # the weights before `on_train_end`
        self._method_state: dict[str, Any] | None = None  # of the save in progress
        self._save_began = 0.0
        # Stopping.
        self._step = 0  # after which `should_stop` was last called
        self._postponed = False  # whether a requested stop has waited for one step
        self._stop_is_final = False  # or `trainer.should_stop` is a pause, as at a time budget

    def __repr__(self) -> str:
        """The Trainer of the other package shows only this when it refuses the strategy."""
        other = "pytorch_lightning" if PACKAGE == "lightning" else "lightning"
        remedy = f"for {other}, import it from mpitrain.{other}"
        return f"<{type(self).__name__} for 'import {PACKAGE}'; {remedy}>"

    def __getstate__(self) -> dict[str, Any]:
        """Leave out a lock, a channel and a generator. A loader's spawned workers may get this."""
        return super().__getstate__() | {"_files": None, "_ending": None, "_resume": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """The pickles of earlier releases lack some attributes."""
        super().__setstate__(vars(MPITrainStrategy()) | state)

    @property
    def _run_files(self) -> RunFiles:
        if self._files is None:  # a save without a `fit`
            self._files = RunFiles(self._trainer.default_root_dir)
        return self._files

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
        has_launchers_ranks = me.size > 1 and me.size == self.world_size
        if has_launchers_ranks and me.size != self.num_nodes * self.num_processes:
            assert self.accelerator is not None
            devices = self.parallel_devices or []
            if len(devices) < me.local_size:
                wanted = self.accelerator.parse_devices(me.local_size)
                devices = self.accelerator.get_parallel_devices(wanted)
            self.parallel_devices = devices[: me.local_size]
            self.num_nodes = math.ceil(me.size / me.local_size)
        super().set_world_ranks()

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return {"num_replicas": self.world_size, "rank": self.global_rank}  # nodes may be unequal

    def setup_environment(self) -> None:
        granted_gpus.check()
        super().setup_environment()
        self.method = None
        self._synchronized = None
        self._averaging = None
        self._resume = None
        self._saved_at = None
        self._default_savers = [x for x in restart.savers(self._trainer) if x.dirpath is None]

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        if trainer.state.fn != "fit":
            return
        if self.resume and self._choice is None:
            raise NotInThisVersion(
                f"resume=True does not work with this version of {PACKAGE}, which passes no "
                "ckpt_path to the launcher: leave it out, and give fit "
                "ckpt_path=last_checkpoint(trainer)"
            )
        polling.active = True  # or the launcher's signals would reach Lightning's handlers
        self._add_callbacks(trainer)
        if launch.is_measuring():
            for saver in restart.savers(trainer):
                saver.save_last = None  # Lightning itself would replace a link
        self._expects_resume = trainer.ckpt_path is not None
        self._postponed = False
        self._stop_is_final = False
        self.method = self._register()
        if self.method is not None:
            method = method_of(self.method)
            method.exit_check.disable()
            has_synchronizer = self._synchronized is not None
            self._averaging = AveragingScope(trainer, method, local=has_synchronizer)
        self._fit_settings = restart.describe(trainer, self._searches_rate)

    def _add_callbacks(self, trainer: Any) -> None:
        first = _BeforeCallbacks()
        last = _AfterCallbacks()
        self._hooks = [first, last]
        may_resume = self._records_end or launch.restart_counts()
        if may_resume and restart.saves_only_best(trainer) and not trainer.fast_dev_run:
            self._hooks.append(_SaveLatest())
        trainer.callbacks = [first, *trainer.callbacks, *self._hooks[1:]]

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

    def _catch_signals(self) -> None:
        """Take over the signals. Lightning sets its handlers after `setup`, and restores all."""
        if self._ending is not None or self._trainer.state.fn != "fit":
            return
        self._ending = begin_training(dist.group.WORLD)
        self._step = self._trainer.global_step
        steps.note_loaded(self._step)
        if self._resume is not None and self.is_global_zero:
            self._resume.record_load(self._ending)

    def on_exception(self, exception: BaseException) -> None:
        if self._ending is not None:
            self._ending.abort_training()
            self._ending = None
        if self._averaging is not None:
            self._averaging.close(exception)
        super().on_exception(exception)

    def teardown(self) -> None:
        if self._ending is not None:
            self._ending.end_training(finished=True)
            self._ending = None
        if self._hooks:
            trainer: Any = self._trainer
            trainer.callbacks = [each for each in trainer.callbacks if each not in self._hooks]
        if self._files is not None:
            self._files.release()
        self._resume = None
        self._trained = {}
        super().teardown()

    # -- resuming, in the order of the calls -----------------------------------------------------

    def _choose_checkpoint(self, fit: loading.FitCall) -> Any:
        """Return the `ckpt_path` that `fit` is to use. Collective.

        Trial runs keep what they were given.
        """
        self._checks_saves = fit.weights_only is not False
        self._searches_rate = restart.searches_rate(fit.trainer)
        self._choice = Choice(fit.ckpt_path)
        if fit.trainer.fast_dev_run or restart.is_tuning(fit.trainer):
            return fit.ckpt_path
        super().setup_environment()  # for the broadcast: rank 0 alone searches
        if self.resume or fit.ckpt_path == "last":
            self._records_end = True
        found: Any = None
        try:
            if self.is_global_zero:
                found = loading.choose(fit, self._begin_files(fit), self.resume, self._offered)
        except OSError as error:
            found = error
        found = self.broadcast(found)
        if isinstance(found, OSError):
            raise found
        self._choice = found
        return found.path if found.is_automatic else fit.ckpt_path

    def _begin_files(self, fit: loading.FitCall) -> RunFiles:
        """Begin a new run, unless this is a further `fit` of a trainer that has trained."""
        root = fit.trainer.default_root_dir
        if self._files is None or not fit.trainer.global_step:
            self._files = RunFiles(root)
        self._files.program = restart.identify_program(fit.trainer, fit.module, fit.datamodule)
        if self.resume or self._offered is not None:
            self._files.claim(root)
        if os.path.isdir(root):
            fence.remove_superseded(root)
        return self._files

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> Any:
        allowed = torch.serialization.get_safe_globals()  # the context would remove these too
        with torch.serialization.safe_globals([x for x in loading.PATH_TYPES if x not in allowed]):
            return super().load_checkpoint(checkpoint_path, weights_only)

    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        trainer = self._trainer
        saved = checkpoint["state_dict"]
        if modules.differs_by_wrappers(saved, trainer.lightning_module):
            saved = modules.renamed(saved, trainer.lightning_module, module_metadata(saved))
        super().load_model_state_dict({**checkpoint, "state_dict": saved}, strict)
        if trainer.state.fn == "fit":
            # A branch from an older checkpoint must not delete the best model of the first run.
            joins_run = self._choice is not None and self._choice.joins_run
            continuing_savers = self._default_savers if joins_run else []
            restart.prepare_callbacks(trainer, checkpoint, defaults=continuing_savers)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        entry = dict(checkpoint.get(KEY, {}))
        method_state = entry.pop("method", None)
        if self._expects_resume:
            self._expects_resume = False
            self._begin_resume(entry)
        super().load_optimizer_state_dict(checkpoint)
        if method_state is not None:
            self._load_method_state(method_state)

    def _begin_resume(self, entry: Mapping[str, Any]) -> None:
        assert self._fit_settings is not None
        self._resume = Resume(
            self._trainer,
            entry,
            choice=self._choice or Choice(),
            settings=self._fit_settings,
            before_validation=self._expect_validation,
        )
        self._stop_is_final |= self._resume.keeps_stop
        self._resume.advance(Hook.LOAD_OPTIMIZERS)

    def _load_method_state(self, method_state: dict[str, Any]) -> None:
        if self.method is None:
            rank_zero_only(LOG.info)(
                "dropping the checkpoint's method state: this run has no compressor or synchronizer"
            )
            return
        state = method_of(self.method).state
        stays_divided = self.keep_divided or state.stays_divided
        with state.keeping_pieces() if stays_divided else nullcontext():
            self.method.load_state_dict(method_state)

    def process_dataloader(self, dataloader: object) -> object:
        """Skip a resumed run's batches, and set an `mt.Sampler`'s epoch."""
        is_stateful = hasattr(dataloader, "state_dict") and hasattr(dataloader, "load_state_dict")
        trainer = self._trainer
        if not trainer.training:
            return dataloader
        if self._batches_done() <= 0 and not has_our_sampler(dataloader):
            return dataloader
        if is_stateful:
            # Lightning loads its position, but sets the epoch after it has begun to load.
            set_epoch(dataloader, trainer.current_epoch)
            return dataloader
        warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before")
        return PositionedLoader(dataloader, lambda: trainer.current_epoch, self._batches_done)

    def _batches_done(self) -> int:
        return 0 if self._resume is None else self._resume.batches_done()

    def _before_train_start(self) -> None:
        if self._resume is None:
            restart.hyperparameters(self._trainer).remember()
        else:
            self._resume.advance(Hook.BEFORE_TRAIN_START)

    def on_train_start(self) -> None:
        trainer = self._trainer
        self._catch_signals()
        assert self._fit_settings is not None
        restart.add_loaders(self._fit_settings, trainer)
        if self._choice is not None and self._choice.is_last and self.is_global_zero:
            for saver in restart.savers(trainer):  # such runs may share a root
                self._run_files.claim(str(saver.dirpath))
        if not trainer.should_stop:
            restart.forget_early_stop(trainer)
        if self._resume is not None:
            self._resume.advance(Hook.AFTER_TRAIN_START)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if self._resume is not None:
            self._resume.advance(Hook.FIRST_BATCH)
            self._resume = None
        self._continue_round()  # a Tuner removes our callbacks
        self._check_optimizers()

    # -- training and validation -----------------------------------------------------------------

    def _check_optimizers(self) -> None:
        """Raise UsageError if an optimizer whose steps the synchronizer counts was replaced."""
        if self._synchronized is None:
            return
        # A wrapper such as Lookahead shares the groups of an optimizer, and steps it.
        groups = {id(each.param_groups[0]) for each in self.optimizers}
        if any(id(each.param_groups[0]) not in groups for each in self._synchronized):
            raise UsageError(
                f"the optimizer was replaced at step {self._trainer.global_step}, and synchronizer="
                f"{self.synchronizer!r} follows the first: change its param_groups instead, or "
                "call fit once for each optimizer"
            )

    def optimizer_step(self, *args: Any, **kwargs: Any) -> Any:
        self._continue_round()  # manual optimization may step at the end of an epoch
        return super().optimizer_step(*args, **kwargs)

    def _expect_validation(self) -> None:
        """Note the generators: Lightning starts a validation's loader before its first hook."""
        if self._averaging is None:
            return
        trainer = self._trainer
        if validation_is_due(trainer) or trainer.val_check_batch is None:  # None: it goes by time
            self._averaging.generators = rng.capture()

    def on_validation_start(self) -> None:
        self._catch_signals()  # the sanity check precedes `on_train_start`
        if self._averaging is not None:
            self._averaging.open()

    def on_validation_end(self) -> None:
        self._classify_next_stop(final=False)
        if self._averaging is not None:
            self._averaging.end_validation()  # the mean stays, for a save at the end of the epoch
        if self._trainer.sanity_checking:
            self._continue_round()

    def _continue_round(self) -> None:
        if self._averaging is not None:
            self._averaging.close()

    def _synchronize(self) -> None:
        if self._averaging is not None:
            self._averaging.synchronize()

    # -- stopping and ending ---------------------------------------------------------------------

    def _after_batch(self) -> None:
        """Stop if requested, but only after an optimizer step: checkpoints hold no gradients."""
        trainer = self._trainer
        ending = self._ending
        if ending is None or trainer.global_step == self._step:
            return
        self._step = trainer.global_step
        steps.note_step(self._step)
        if ends_run(trainer):
            self._synchronize()  # for the hooks that run before our `on_train_end`
            return
        if not ending.should_stop():
            if ending.should_save():
                path = self._save(STOPPED)
                rank_zero_info(f"mpitrain: asked to save; step {self._step} is saved in {path}")
            return
        # A resume from here would lack the outputs that hooks have collected in the epoch.
        hooks_are_due = ends_epoch(trainer) or validation_is_due(trainer)
        if hooks_are_due and not self._postponed:
            self._postponed = True
        else:
            self._save_and_exit(ending)

    def _save_and_exit(self, ending: Ending) -> NoReturn:
        result = ending.outcome
        assert result is not None
        is_requeue = result.verdict == outcome.REQUEUE
        path = self._save(STOPPED)
        rank_zero_info(f"mpitrain: {result.why}; step {self._step} is saved in {path}")
        if is_requeue:
            note_requeue(self.is_global_zero)
        ending.end_training(finished=False)
        if is_requeue:
            _trigger_auto_requeue(self.cluster_environment)
        raise SystemExit(result.code if self.is_global_zero else 0)

    def _classify_next_stop(self, final: bool) -> None:
        """Say whether setting `should_stop` from here on ends the run, or only pauses it."""
        if not self._trainer.should_stop:
            self._stop_is_final = final

    def _before_train_end(self) -> None:
        """Keep the weights for a longer run: hooks may replace them by their moving average."""
        self._synchronize()
        weights = weights_of(self._trainer.lightning_module)
        self._trained = {name: x.to("cpu", copy=True) for name, x in weights.items()}

    def on_train_end(self) -> None:
        """Record the end, unless the last checkpoint shows it."""
        trainer: Any = self._trainer
        weights = weights_of(trainer.lightning_module)
        if not self._trained:  # a Tuner's trial
            self._synchronize()
            return
        note_result(trainer.default_root_dir, self.is_global_zero)
        is_loadable = weights.keys() == self._trained.keys()  # a hook may have merged adapters
        self._keep_only_overwritten(weights)
        if self._averaging is not None:
            self._averaging.finish({name: weights[name] for name in self._trained})
        is_due = self._records_end and self._has_changed_since_save()
        saves = self.broadcast(is_due and is_loadable)
        if saves and not trainer.fast_dev_run:
            self._save(FINISHED)

    def _keep_only_overwritten(self, weights: Mapping[str, torch.Tensor]) -> None:
        """Reduce `_trained` to the weights that hooks have changed since `_before_train_end`."""
        for name in list(self._trained):
            before = sketch_digest(self._trained[name])
            if name not in weights or sketch_digest(weights[name]) == before:
                del self._trained[name]

    def _has_changed_since_save(self) -> bool:
        return bool(self._trained) or self._saved_at != self._progress()

    def _progress(self) -> tuple[int, int, bool]:
        trainer = self._trainer
        epochs: Any = trainer.fit_loop.epoch_progress.current
        return trainer.global_step, epochs.processed, trainer.should_stop

    # -- saving ----------------------------------------------------------------------------------

    def _save(self, prefix: str) -> str:
        """Save under a name that begins with `prefix`, and remove older files of that kind."""
        root = self._trainer.default_root_dir
        prefix = os.path.join(root, prefix)
        path = f"{prefix}{self._trainer.global_step}.ckpt"
        self._trainer.save_checkpoint(path, weights_only=False)
        history = read_history(root) if self.is_global_zero else []
        ours = [old for old in history if old.startswith(prefix)]
        ours = self._run_files.own_among(ours) if ours else []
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
        trainer = self._trainer
        method_state = self._method_state
        self._method_state = None
        path = str(filepath)
        if "pytorch-lightning_version" not in checkpoint:  # a program saves data of its own
            if self.is_global_zero:
                fence.check(f"save {path}")
            super().save_checkpoint(checkpoint, filepath, storage_options)
            return
        if launch.is_measuring() and not _is_temporary(path):
            return
        is_resumable = "optimizer_states" in checkpoint and trainer.state.fn == "fit"
        self._saved_at = self._progress() if is_resumable else None
        if is_resumable:
            checkpoint[KEY] = self._make_entry(method_state)
            if restart.savers(trainer):
                self._records_end = True
        if found := find_nan(trainer.lightning_module, self.optimizers):
            self._keep_diverged(found, checkpoint, os.path.basename(path), storage_options)
        self._make_room(path)
        super().save_checkpoint(checkpoint, filepath, storage_options)
        trace.add("checkpoint", self._save_began, time.monotonic())
        if self.is_global_zero and not launch.is_measuring():
            self._run_files.note_save(path, trainer.global_step)
            if is_resumable:
                self._note_save(path)

    def _make_room(self, path: str) -> None:
        """Move another run's file away, or refuse the save on all ranks. Collective."""
        failure = ""
        try:
            if self.is_global_zero and not launch.is_measuring():
                self._run_files.make_room(path)
        except (SaveFailed, OSError) as error:
            failure = described(error)
        if failure := self.broadcast(failure):
            self._cancel_saves_on_exception()
            raise SaveFailed(failure)

    def _keep_diverged(
        self, found: str, checkpoint: dict[str, Any], name: str, storage_options: Any
    ) -> NoReturn:
        """Save a state with NaN where nothing resumes from it, and raise. Collective."""
        folder = os.path.join(self._trainer.default_root_dir, aside.DIVERGED)
        kept = os.path.join(folder, name)
        try:
            if self.is_global_zero:
                fence.check(f"save {kept}")
                for old in get_filesystem(folder).glob(f"{glob.escape(folder)}/*.ckpt"):
                    get_filesystem(folder).rm(old, recursive=True)
            super().save_checkpoint(checkpoint, kept, storage_options)
        except Exception as error:  # the divergence is what the user must hear of
            LOG.warning("cannot keep the diverged checkpoint: %s", error)
            kept = ""
        self._cancel_saves_on_exception()
        raise diverged(found, self._trainer.global_step, self.broadcast(kept))

    def _cancel_saves_on_exception(self) -> None:
        """They would fail too, within Lightning's handler, which would then skip the teardown."""
        for saver in restart.savers(self._trainer):
            saver.save_on_exception = False

    def _make_entry(self, method_state: dict[str, Any] | None) -> dict[str, Any]:
        """Return our part of a checkpoint: what a resume needs beyond Lightning's. Collective."""
        trainer = self._trainer
        generators = self._gather_generators()
        settings = self._fit_settings  # None before the setup of a `fit`
        accumulation = trainer.accumulate_grad_batches
        first_accumulation = settings.accumulation if settings else 1
        limits = settings.limits if settings else {}
        return {
            "method": method_state,
            **describe_epoch(trainer),
            "generators": generators,
            "accumulation": accumulation if accumulation != first_accumulation else None,
            "experiment": settings.experiment.record if settings else None,
            "settings": restart.hyperparameters(trainer).record(),
            "max_steps": trainer.max_steps,
            "stopped_by": restart.limits_of_stop(trainer, limits, self._stop_is_final),
            "trained": self._trained,
        }

    def _gather_generators(self) -> list[Any] | None:
        """Return the states of all ranks' random generators, on rank 0. Collective."""
        generators: list[Any] | None = [None] * self.world_size if self.is_global_zero else None
        if dist.is_initialized():
            dist.gather_object(self._capture_generators(), generators, dst=0)
        return generators

    def _capture_generators(self) -> dict[str, bytes]:
        """Return the states with which training continues: a validation's draws are taken back."""
        averaging = self._averaging
        if self._trainer.validating and averaging is not None and averaging.generators:
            return averaging.generators
        return rng.capture()

    def _note_save(self, path: str) -> None:
        """List a resumable checkpoint, check that it can be read, and record the progress."""
        root = self._trainer.default_root_dir
        append_history(root, path)
        if self._checks_saves:
            has_warned = loading.warn_if_unreadable(root, self.checkpoint_io)
            self._checks_saves = not has_warned
        if self._ending is not None:
            step = self._trainer.global_step
            self._ending.saved(step, time.monotonic() - self._save_began)
            remedy = "pass resume=True to MPITrainStrategy"
            resumes.note_save(root, step, remedy)

    def remove_checkpoint(self, filepath: Any) -> None:
        if launch.is_measuring():
            if _is_temporary(str(filepath)):
                super().remove_checkpoint(filepath)
        elif self.is_global_zero:
            fence.check(f"remove {filepath}")
            if self._run_files.may_remove(str(filepath)):
                super().remove_checkpoint(filepath)


def _check_options(start_method: str, resume: Any, keep_divided: Any) -> None:
    if start_method != "popen":  # its parent takes an exit for a crash
        raise UsageError(
            f"start_method={start_method!r} is not supported: leave it out, and run the program "
            "as a script"
        )
    if resume not in (True, False):
        raise UsageError(f"resume={resume!r}: pass True, and the directory as default_root_dir")
    if keep_divided not in (True, False):
        raise UsageError(f"keep_divided={keep_divided!r}: pass True or False")


def _is_temporary(path: str) -> bool:
    """A `Tuner` keeps the model in a hidden file during its search, and needs it back."""
    return os.path.basename(path).startswith(".")


def _trigger_auto_requeue(cluster: Any) -> None:
    """Send the signal on which Lightning requeues a Slurm job, if it is set up to do so."""
    if config.environment().run_dir:  # a batch script of ours requeues the job
        return
    if not isinstance(cluster, SLURMEnvironment) or not cluster.auto_requeue:
        return
    requeue_signal = cluster.requeue_signal
    if requeue_signal is not None and callable(signal.getsignal(requeue_signal)):
        signal.raise_signal(requeue_signal)  # Lightning's handler runs here, at a safe point


class _BeforeCallbacks(Callback):
    """Runs before the other callbacks and the module. A strategy's own hooks run after them."""

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        trainer.strategy._before_train_start()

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


class _SaveLatest(callbacks.Checkpoint):
    """Saves after each epoch. As a `Checkpoint`, it follows early stopping and the other savers."""

    def on_train_epoch_end(self, trainer: Any, *_: Any) -> None:
        saved_at = trainer.strategy._saved_at
        if saved_at is None or saved_at[0] != trainer.global_step:
            trainer.strategy._save(LATEST)
