"""Relates a start to the checkpoint that it loads: its experiment, its end and its best model."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import PurePath
from typing import Any
from weakref import WeakKeyDictionary

from torch.utils import data

from mpitrain.checkpoint.experiment import INDEX_LISTS, Experiment, Refused, schedules_of
from mpitrain.checkpoint.settings import attribute, options_of
from mpitrain.data import Sampler
from mpitrain.errors import Mismatch
from mpitrain.optim.options import resolve_method

from . import internals
from .framework import CombinedLoader, DistributedSamplerWrapper, callbacks, rank_zero_warn
from .loaders import PositionedLoader
from .position import is_builtin

LENGTHS = ("max_epochs", "max_steps", "min_epochs", "min_steps")
SETTINGS = ("precision", "gradient_clip_val")
MINOR_SETTINGS = ("gradient_clip_algorithm", "overfit_batches")
ASK_LENGTH = (data.DistributedSampler, data.RandomSampler, data.SequentialSampler)  # of the dataset
RATES = ("optimizer.lr", "optimizer.max_lr", "optimizer.min_lr")
_searched = WeakKeyDictionary[Any, tuple[str, ...]]()  # by trainer, the options that a Tuner sets


def savers(trainer: Any) -> list[callbacks.ModelCheckpoint]:
    return [
        callback
        for callback in trainer.callbacks
        if isinstance(callback, callbacks.ModelCheckpoint)
    ]


def is_tuning(trainer: Any) -> bool:
    """Return whether this `fit` is that of `Tuner.lr_find`."""
    finders = [x for x in trainer.callbacks if type(x) is callbacks.LearningRateFinder]
    return any(map(internals.exits_early, finders))


def describe(trainer: Any) -> Experiment:
    """Describe the settings, before a checkpoint or a scheduler changes them."""
    strategy = trainer.strategy
    experiment = Experiment(strategy.experiment, trainer.lightning_module, trainer.world_size)
    values = dict(resolve_method(strategy.compressor, strategy.synchronizer or "bsp"))
    experiment.add(values | {name: getattr(trainer, name) for name in SETTINGS}, Refused.ALWAYS)
    experiment.add({name: getattr(trainer, name) for name in MINOR_SETTINGS}, Refused.IF_NAMED)
    limit = repr(trainer.limit_train_batches)  # 1 is one batch, and 1.0 all
    experiment.add({"limit_train_batches": limit}, Refused.IF_NAMED, per_rank=True)
    if is_tuning(trainer):
        _searched[trainer] = RATES  # each start may find another rate
    experiment.add_optimizers(trainer.optimizers, ignore=_searched.get(trainer, ()))
    experiment.add_schedulers(_schedulers(trainer), Refused.ALWAYS)
    for label, owner in {"module": trainer.lightning_module, "data": trainer.datamodule}.items():
        hparams = getattr(owner, "hparams", {})
        items = dict.items(hparams) if isinstance(hparams, dict) else [("", hparams)]
        experiment.add({f"{label}.hparams.{key}".rstrip("."): x for key, x in items})
    return experiment


def _schedulers(trainer: Any) -> list[Any]:
    return [config.scheduler for config in trainer.lr_scheduler_configs]


def add_loaders(experiment: Experiment, trainer: Any, accumulation: int) -> None:
    """Describe the training data on rank 0, unless it may change with the epoch."""
    if trainer.reload_dataloaders_every_n_epochs or not trainer.is_global_zero:
        return
    sizes, batches = [], accumulation * trainer.world_size
    for index, loader in enumerate(CombinedLoader(trainer.train_dataloader).flattened):
        loader = loader._loader if type(loader) is PositionedLoader else loader
        dataset, batcher = (attribute(loader, x, None) for x in ("dataset", "batch_sampler"))
        sampler: Any = attribute(loader if batcher is None else batcher, "sampler", batcher)
        if type(sampler) is DistributedSamplerWrapper:
            sampler = internals.wrapped_sampler(sampler)
        if type(sampler) in INDEX_LISTS:
            sampler = data.SubsetRandomSampler(sampler)
        name, length = f"training dataset {index}", None
        if type(sampler) in ASK_LENGTH:
            length = len(getattr(sampler, "data_source", getattr(sampler, "dataset", ())))
        elif type(sampler) is Sampler:
            length = sampler.length
        experiment.add_data(name, length, [dataset, sampler])
        order = {key: attribute(sampler, key) for key in ("seed", "shuffle")}
        experiment.add({f"{name}'s sampler": order})
        size = attribute(batcher, "batch_size", None)
        sizes.append(size * batches if type(size) is int else f"{batches} batches")
    experiment.add({"the global batch size": sizes}, Refused.IF_NAMED, scales=True)
    steps = trainer.num_training_batches / accumulation
    experiment.add({"the steps of an epoch": steps}, per_rank=True)


def judge(trainer: Any, experiment: Experiment, saved: Any, finished: bool, newest: Any) -> None:
    """Judge a resume on rank 0, which alone knows its data, and raise on all ranks. Collective."""
    refusal = None
    try:
        if trainer.is_global_zero:
            experiment.judge(
                saved,
                path=trainer.ckpt_path,
                directory=trainer.default_root_dir,
                finished=finished,
                automatic=trainer.ckpt_path == newest,
                remedy="use another default_root_dir (save_hyperparameters(ignore=...) leaves out "
                "values that do not matter)",
                in_effect=options_of(trainer.optimizers) | schedules_of(_schedulers(trainer)),
            )
    except Mismatch as error:
        refusal = error
    if refusal := trainer.strategy.broadcast(refusal):
        raise refusal


def describe_limits(trainer: Any) -> dict[str, Any]:
    """Return the settings that can end a run. A `Timer` restores its own stop."""
    limits = {name: getattr(trainer, name) for name in LENGTHS}
    for each in trainer.callbacks:
        if isinstance(each, callbacks.EarlyStopping):
            thresholds = each.stopping_threshold, each.divergence_threshold
            limits[each.state_key] = repr((each.patience, each.min_delta, *thresholds))
        elif not is_builtin(each):
            limits[each.state_key] = None
    return limits


def limits_of_stop(trainer: Any, limits: Mapping[str, Any], final: bool) -> dict[str, Any]:
    """Return the `limits` under which `should_stop` holds in later starts; none for a pause."""
    stoppers = trainer.early_stopping_callbacks
    causes = [x.state_key for x in stoppers if x.stopped_epoch or x.stopping_reason_message]
    names = [*LENGTHS, *(causes or limits)] if trainer.should_stop and (final or causes) else []
    return {name: value for name, value in limits.items() if name in names}


def prepare_callbacks(trainer: Any, checkpoint: Mapping[str, Any], defaults: list[Any]) -> None:
    """Call it before the callbacks load their states.

    The savers in `defaults` continue in the directory of the logger's earlier version. In a new
    one they would forget the best model.
    """
    if checkpoint.get("global_step") and trainer.global_step == 0 and not is_tuning(trainer):
        # The optimizer's state has the rate, and a search would discard the loaded checkpoint.
        trainer.callbacks = [
            x for x in trainer.callbacks if type(x) is not callbacks.LearningRateFinder
        ]
    for callback in trainer.callbacks:
        if not (state := checkpoint.get("callbacks", {}).get(callback.state_key)):
            continue
        if isinstance(callback, callbacks.EarlyStopping):
            state["patience"] = callback.patience
        if not isinstance(callback, callbacks.ModelCheckpoint):
            continue
        if not (callback.every_n_epochs or callback.monitor):  # or it saves this step again
            internals.mark_saved(callback, checkpoint["global_step"])
        old, new = (PurePath(path or "") for path in (state.get("dirpath"), callback.dirpath))
        if callback in defaults and trainer.loggers and old.parent.parent == new.parent.parent:
            callback.dirpath = state["dirpath"]


def warn_if_only_best_is_saved(trainer: Any) -> None:
    complete = [saver for saver in savers(trainer) if not saver.save_weights_only]
    if complete and all(saver.monitor and saver.save_top_k > 0 for saver in complete):
        rank_zero_warn(
            f"checkpoints are saved only when {complete[0].monitor!r} improves, so a crash loses "
            "all training since then: add a second ModelCheckpoint() without a monitor"
        )
