"""Relates a start to the checkpoint that it loads: its experiment, its end and its best model.

Each setting of the experiment says when a finished run refuses a change of it; see `Refused` and
`Policy` in `checkpoint.settings`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import PurePath
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from torch.utils import data

from mpitrain.checkpoint.contents.hyperparameters import Hyperparameters
from mpitrain.checkpoint.experiment import INDEX_LISTS, Experiment, check_name
from mpitrain.checkpoint.finished_runs import count_results
from mpitrain.checkpoint.setting_values import attribute, command_line, conceal, hex_digest, plain
from mpitrain.checkpoint.settings import Refused
from mpitrain.data import Sampler
from mpitrain.errors import Mismatch
from mpitrain.optim.options import resolve_method

from . import internals
from .framework import CombinedLoader, DistributedSamplerWrapper, callbacks
from .loaders import PositionedLoader
from .position import is_builtin

LENGTHS = ("max_epochs", "max_steps", "min_epochs", "min_steps")
SETTINGS = ("precision", "gradient_clip_val", "gradient_clip_algorithm", "overfit_batches")
ASK_LENGTH = (data.DistributedSampler, data.RandomSampler, data.SequentialSampler)  # of the dataset
RATES = ("optimizer.lr", "optimizer.max_lr", "optimizer.min_lr")
_searched = WeakKeyDictionary[Any, tuple[str, ...]]()  # by trainer, the options that a Tuner sets


class Choice(NamedTuple):
    """Which checkpoint a `fit` loads, and why."""

    path: Any = None
    is_automatic: bool = False  # False if the program has named it
    is_restart: bool = False  # this is an automatic restart of the `fit` that saved it
    joins_run: bool = False  # it continues the run that saved it, and does not branch from that
    is_last: bool = False  # the program passes ckpt_path="last", without resume=True


class FitSettings(NamedTuple):
    """The settings of a `fit`, before a checkpoint, a scheduler or a hook changes them."""

    experiment: Experiment  # `add_loaders` completes it
    limits: dict[str, Any]  # those that can end the run
    accumulation: int
    searches_rate: bool


class _LoaderParts(NamedTuple):
    """What a training loader reads, and in which order. Each may be None."""

    dataset: Any
    batch_sampler: Any
    sampler: Any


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


# -- the experiment ------------------------------------------------------------------------------


def describe(trainer: Any, searches_rate: bool) -> FitSettings:
    """Return the settings, once the optimizers exist and before they load a checkpoint."""
    return FitSettings(
        experiment=_describe_experiment(trainer),
        limits=_describe_limits(trainer),
        accumulation=trainer.accumulate_grad_batches,
        searches_rate=searches_rate,
    )


def _describe_experiment(trainer: Any) -> Experiment:
    strategy = trainer.strategy
    experiment = Experiment(strategy.experiment, trainer.lightning_module, trainer.world_size)
    method = dict(resolve_method(strategy.compressor, strategy.synchronizer or "bsp"))
    experiment.add(method | _read_settings(trainer, SETTINGS), refused=Refused.ALWAYS)
    limit = repr(trainer.limit_train_batches)  # 1 is one batch, and 1.0 all
    experiment.add({"limit_train_batches": limit}, refused=Refused.ALWAYS, per_rank=True)
    if is_tuning(trainer):
        _searched[trainer] = RATES  # each start may find another rate
    experiment.add_optimizers(trainer.optimizers, ignore=_searched.get(trainer, ()))
    is_searched = trainer in _searched  # a schedule or a hyperparameter may repeat that rate
    experiment.add_schedulers(schedulers(trainer), Refused.NEVER if is_searched else Refused.ALWAYS)
    for label, owner in ("module", trainer.lightning_module), ("data", trainer.datamodule):
        refused = Refused.NEVER if is_searched else Refused.IF_FLOAT
        experiment.add(_read_hyperparameters(owner, label), refused, scales=True, private=True)
    return experiment


def searches_rate(trainer: Any) -> bool:
    """Return whether a search, and not the program, sets the rate with which a run begins."""
    finders = [x for x in trainer.callbacks if isinstance(x, callbacks.LearningRateFinder)]
    return trainer in _searched or bool(finders)


def identify_program(trainer: Any, module: Any, datamodule: Any) -> list[str]:
    """Return two digests that tell this `fit` from the others of a job, before its `setup`.

    The second is that of all hyperparameters and folders, which may also be named after a start.
    """
    hparams = plain([_read_hyperparameters(x, "") for x in (module, datamodule)])
    names = plain([[x.dirpath, x.filename] for x in savers(trainer)])
    call = count_results(trainer.default_root_dir), check_name(trainer.strategy.experiment)
    essentials = [command_line(), call, list(_numbers(hparams))]
    parts = essentials, [hparams, names]
    return [hex_digest(json.dumps(part, sort_keys=True).encode()) for part in parts]


def _numbers(value: Any) -> Iterator[Any]:
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _numbers(item)
    elif isinstance(value, int | float):
        yield value


def _read_settings(trainer: Any, names: tuple[str, ...]) -> dict[str, Any]:
    return {name: getattr(trainer, name) for name in names}


def _read_hyperparameters(owner: Any, label: str) -> dict[str, Any]:
    hparams = getattr(owner, "hparams", {})
    if not isinstance(hparams, dict):
        return {f"{label}.hparams": hparams}
    values = {}
    for key, value in dict.items(hparams):
        is_name = not key or str(key).isidentifier()
        values[f"{label}.hparams.{key if is_name else conceal(str(key))}".rstrip(".")] = value
    return values


def schedulers(trainer: Any) -> list[Any]:
    return [config.scheduler for config in trainer.lr_scheduler_configs]


def hyperparameters(trainer: Any) -> Hyperparameters:
    return Hyperparameters(list(trainer.optimizers), schedulers(trainer))


def add_loaders(settings: FitSettings, trainer: Any) -> None:
    """Describe the training data on rank 0, unless it may change with the epoch."""
    if trainer.reload_dataloaders_every_n_epochs or not trainer.is_global_zero:
        return
    experiment = settings.experiment
    batches_per_step = settings.accumulation * trainer.world_size
    batch_sizes = []
    for index, loader in enumerate(CombinedLoader(trainer.train_dataloader).flattened):
        parts = _inspect_loader(loader)
        name = f"training dataset {index}"
        experiment.add_data(name, _dataset_length(parts.sampler), [parts.dataset, parts.sampler])
        order = {key: attribute(parts.sampler, key) for key in ("seed", "shuffle")}
        experiment.add({f"{name}'s sampler": order}, refused=Refused.ALWAYS)
        batch_sizes.append(_global_batch_size(parts.batch_sampler, batches_per_step))
    experiment.add({"the global batch size": batch_sizes}, refused=Refused.ALWAYS, scales=True)
    steps = trainer.num_training_batches / settings.accumulation
    experiment.add({"the steps of an epoch": steps}, per_rank=True)


def _inspect_loader(loader: Any) -> _LoaderParts:
    """Return the parts of a loader without our wrapper and Lightning's. It runs no user code."""
    if type(loader) is PositionedLoader:
        loader = loader.unpositioned
    batch_sampler = attribute(loader, "batch_sampler")
    if batch_sampler is None:
        sampler = attribute(loader, "sampler")
    else:  # one without a sampler, such as `mt.Sampler`, chooses the indices itself
        sampler = attribute(batch_sampler, "sampler", default=batch_sampler)
    if type(sampler) is DistributedSamplerWrapper:
        sampler = internals.wrapped_sampler(sampler)
    if type(sampler) in INDEX_LISTS:  # `add_data` finds the indices in this class
        sampler = data.SubsetRandomSampler(sampler)
    return _LoaderParts(attribute(loader, "dataset"), batch_sampler, sampler)


def _dataset_length(sampler: Any) -> int | None:
    """Return the length of the sampler's dataset, if the sampler itself uses that length."""
    if type(sampler) in ASK_LENGTH:
        return len(getattr(sampler, "data_source", getattr(sampler, "dataset", ())))
    if type(sampler) is Sampler:
        return sampler.length
    return None


def _global_batch_size(batch_sampler: Any, batches_per_step: int) -> int | str:
    size = attribute(batch_sampler, "batch_size")
    if type(size) is not int:
        return f"{batches_per_step} batches"
    return size * batches_per_step


def judge(
    trainer: Any, experiment: Experiment, entry: Mapping[str, Any], finished: bool, choice: Choice
) -> None:
    """Judge a resume on rank 0, which alone knows its data, and raise on all ranks. Collective.

    `entry` is our part of the checkpoint.
    """
    refusal = None
    is_shortened = 0 < trainer.max_steps < trainer.global_step and choice.is_automatic
    excess = []
    if is_shortened and entry.get("max_steps", trainer.max_steps) != trainer.max_steps:
        excess = [f"it has {trainer.global_step} steps, more than max_steps={trainer.max_steps}"]
    try:
        if trainer.is_global_zero:
            experiment.judge(
                entry.get("experiment"),
                path=trainer.ckpt_path,
                directory=trainer.default_root_dir,
                finished=finished,
                automatic=choice.is_automatic,
                restarted=choice.is_restart,
                remedy="use another default_root_dir (save_hyperparameters(ignore=...) leaves out "
                "values that do not matter)",
                excess=excess,
            )
    except Mismatch as error:
        refusal = error
    refusal = trainer.strategy.broadcast(refusal)
    if refusal is not None:
        raise refusal


# -- the end of the run --------------------------------------------------------------------------


def _describe_limits(trainer: Any) -> dict[str, Any]:
    """Return the settings that can end a run. A `Timer` restores its own stop."""
    limits = _read_settings(trainer, LENGTHS)
    for each in trainer.callbacks:
        if isinstance(each, callbacks.EarlyStopping):
            thresholds = each.stopping_threshold, each.divergence_threshold
            limits[each.state_key] = repr((each.patience, each.min_delta, *thresholds))
        elif not is_builtin(each):
            limits[each.state_key] = None
    return limits


def limits_of_stop(trainer: Any, limits: Mapping[str, Any], final: bool) -> dict[str, Any]:
    """Return the `limits` under which `should_stop` holds in later starts; none for a pause.

    If an `EarlyStopping` shows that it has stopped the run, these are its own and the lengths. Any
    other stop holds only if it is `final`, and under all limits, because its cause is unknown.
    """
    if not trainer.should_stop:
        return {}
    causes = [
        stopper.state_key
        for stopper in trainer.early_stopping_callbacks
        if stopper.stopped_epoch or stopper.stopping_reason_message
    ]
    if causes:
        return {name: value for name, value in limits.items() if name in (*LENGTHS, *causes)}
    return dict(limits) if final else {}


def stop_still_holds(stopped_by: Mapping[str, Any] | None, limits: Mapping[str, Any]) -> bool:
    """Return whether a saved run has stopped, and this start has all its `limits_of_stop`."""
    if not stopped_by:
        return False
    return stopped_by.items() <= limits.items()


def forget_early_stop(trainer: Any) -> None:
    """Clear the traces that `limits_of_stop` reads, for a run that continues beyond that stop."""
    for stopper in trainer.early_stopping_callbacks:
        stopper.stopped_epoch = 0
        stopper.stopping_reason_message = None


# -- the callbacks -------------------------------------------------------------------------------


def prepare_callbacks(trainer: Any, checkpoint: Mapping[str, Any], defaults: list[Any]) -> None:
    """Adapt the callbacks and their saved states to this start, before they load those states.

    The savers in `defaults` continue in the directory of the logger's earlier version. In a new
    one they would forget the best model.
    """
    _remove_rate_finders(trainer, checkpoint)
    for callback in trainer.callbacks:
        state = checkpoint.get("callbacks", {}).get(callback.state_key)
        if not state:
            continue
        if isinstance(callback, callbacks.EarlyStopping):
            state["patience"] = callback.patience  # this start's applies
        if isinstance(callback, callbacks.ModelCheckpoint):
            _skip_saved_step(callback, checkpoint)
            if callback in defaults and _has_same_logger_name(trainer, callback, state):
                callback.dirpath = state["dirpath"]


def _remove_rate_finders(trainer: Any, checkpoint: Mapping[str, Any]) -> None:
    """The optimizer's state has the rate, and a search would discard the loaded checkpoint."""
    is_resume = checkpoint.get("global_step") and trainer.global_step == 0
    if is_resume and not is_tuning(trainer):
        trainer.callbacks = [
            each for each in trainer.callbacks if type(each) is not callbacks.LearningRateFinder
        ]


def _skip_saved_step(saver: Any, checkpoint: Mapping[str, Any]) -> None:
    """Keep a saver that goes only by steps or time from saving the checkpoint's step again."""
    if not saver.every_n_epochs and not saver.monitor:
        internals.mark_saved(saver, checkpoint["global_step"])


def _has_same_logger_name(trainer: Any, saver: Any, state: Mapping[str, Any]) -> bool:
    """Return whether a saver's directory differs from the saved one at most in `version_N`."""
    if not trainer.loggers:
        return False
    saved = PurePath(state.get("dirpath") or "")  # NAME/version_N/checkpoints
    current = PurePath(saver.dirpath or "")
    return saved.parent.parent == current.parent.parent


def saves_only_best(trainer: Any) -> bool:
    """Return whether a resumable checkpoint is saved at most when a metric improves."""
    best = [saver for saver in savers(trainer) if saver.monitor and saver.save_top_k > 0]
    regular = [x for x in savers(trainer) if x not in best and not x.save_weights_only]
    return bool(best) and not regular
