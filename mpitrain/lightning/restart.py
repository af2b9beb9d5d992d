"""Relates a start to the checkpoint that it loads: its experiment, its end and its best model."""

from __future__ import annotations

import re
from argparse import Namespace
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from pathlib import PurePath
from typing import Any

from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.utilities import CombinedLoader, rank_zero_warn

from mpitrain.checkpoint import experiment
from mpitrain.errors import Mismatch
from mpitrain.lightning.position import is_builtin
from mpitrain.optim.options import resolve_method

LENGTHS = ("max_epochs", "max_steps", "min_epochs", "min_steps")
# Hyperparameters that change with the job, or for a longer run.
MAY_DIFFER = re.compile(
    r"batch_size|workers|devices|^num_nodes$|world_size|resume|^(max_|num_|n_)?(epoch|step)s$"
)
DATA_PATH = re.compile(r"[._](data(set)?_?(dir|path|folder)|root)$")  # may be a job's own copy


def savers(trainer: Any) -> list[ModelCheckpoint]:
    return [callback for callback in trainer.callbacks if isinstance(callback, ModelCheckpoint)]


def describe_arguments(trainer: Any) -> dict[str, Any]:
    """Describe what decides the result, before a checkpoint or a scheduler changes it."""
    strategy = trainer.strategy
    arguments = dict(resolve_method(strategy.compressor, strategy.synchronizer or "bsp"))
    arguments.update(precision=trainer.precision, gradient_clip_val=trainer.gradient_clip_val)
    arguments["optimizers"] = [type(optimizer).__name__ for optimizer in trainer.optimizers]
    arguments["schedulers"] = [type(x.scheduler).__name__ for x in trainer.lr_scheduler_configs]
    groups = [group for optimizer in trainer.optimizers for group in optimizer.param_groups]
    arguments["lr"] = [group.get("initial_lr", group.get("lr")) for group in groups]
    for name in ("weight_decay", "momentum", "betas"):
        arguments[name] = [group.get(name) for group in groups]
    for label, owner in {"module": trainer.lightning_module, "data": trainer.datamodule}.items():
        arguments.update(_flatten(getattr(owner, "hparams", {}), f"{label}.hparams"))
    return dict(experiment.describe(arguments, {}, trainer.world_size))


def _flatten(value: Any, name: str) -> dict[str, Any]:
    """Return the settings of a nested configuration by dotted name."""
    if isinstance(value, Namespace) or is_dataclass(type(value)):
        value = getattr(value, "__dict__", value)
    if not isinstance(value, Mapping):
        return {name: experiment.plain(value)}
    found = {}
    for key in value:
        if not MAY_DIFFER.search(str(key)):
            with suppress(Exception):  # OmegaConf raises for a missing value
                found.update(_flatten(value[key], f"{name}.{key}"))
    return found


def describe_datasets(trainer: Any) -> Any:
    """Describe the training data on rank 0, unless it may change with the epoch."""
    if trainer.reload_dataloaders_every_n_epochs or not trainer.is_global_zero:
        return {}
    loaders = enumerate(CombinedLoader(trainer.train_dataloader).flattened)
    datasets = {f"training dataset {index}": getattr(x, "dataset", None) for index, x in loaders}
    return experiment.describe({}, datasets, trainer.world_size)["datasets"]


def compare(trainer: Any, saved: Any, current: Any, finished: bool) -> None:
    """Warn of differences, or raise Mismatch if `fit` would return the old model. Collective."""
    found = experiment.differences(saved, current)
    refused = [name for name in found if not experiment.PER_JOB.search(name)]
    if (datasets := current["datasets"].values()) and all(x and x["digest"] for x in datasets):
        refused = [name for name in refused if not DATA_PATH.search(name)]  # the samples decide
    found, refused = trainer.strategy.broadcast((found, refused))
    text = f"{'; '.join(found.values())}. For a new experiment, use another default_root_dir"
    if finished and refused:
        raise Mismatch(
            f"the module has loaded {trainer.ckpt_path}, a finished run with other settings: {text}"
        )
    if found:
        rank_zero_warn(
            f"continuing {trainer.ckpt_path} with its weights and its optimizer's options, "
            f"although {text}"
        )


def describe_limits(trainer: Any) -> dict[str, Any]:
    """Return the settings that can end a run. A `Timer` restores its own stop."""
    limits = {name: getattr(trainer, name) for name in LENGTHS}
    for each in trainer.callbacks:
        if isinstance(each, EarlyStopping):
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
    for callback in trainer.callbacks:
        if not (state := checkpoint.get("callbacks", {}).get(callback.state_key)):
            continue
        if isinstance(callback, EarlyStopping):
            state["patience"] = callback.patience
        if not isinstance(callback, ModelCheckpoint):
            continue
        if not (callback.every_n_epochs or callback.monitor):  # or it saves this step again
            callback._last_global_step_saved = checkpoint["global_step"]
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
