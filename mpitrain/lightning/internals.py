"""Every private name of Lightning that the strategy uses, with the feature that needs it."""

from typing import Any

from mpitrain.utils.private_names import declare, getter, lookup, needs

from .framework import Trainer

_ROOT = Trainer.__module__.removesuffix(".trainer.trainer")  # of either package
_CONNECTOR = f"{_ROOT}.trainer.connectors.checkpoint_connector._CheckpointConnector()"
_LOOP = f"{_ROOT}.loops.training_epoch_loop._TrainingEpochLoop()"
_WRAPPER = f"{_ROOT}.overrides.distributed._DatasetSamplerWrapper()"
RESUMING, CHOOSING = f"resuming with {_ROOT}", f"choosing a checkpoint of {_ROOT}"

declare(CHOOSING, f"{_ROOT}.Trainer()", "_checkpoint_connector")
exits_early = getter(f"the Tuner of {_ROOT}", f"{_ROOT}.callbacks.LearningRateFinder()._early_exit")
_LAUNCHER = f"{_ROOT}.strategies.launchers._SubprocessScriptLauncher"
Launcher = lookup(f"unpickling a strategy of 0.3.0 for {_ROOT}", _LAUNCHER)


@needs(CHOOSING, _CONNECTOR, "_user_managed")
def assigned_path(trainer: Any) -> Any:
    """Return the path that the program has assigned to `trainer.ckpt_path`, if any."""
    return trainer._checkpoint_connector._user_managed and trainer.ckpt_path


@needs(CHOOSING, _CONNECTOR, "_parse_ckpt_path")
def resolve_last(trainer: Any) -> Any:
    """Return Lightning's own choice for `ckpt_path="last"`."""
    return trainer._checkpoint_connector._parse_ckpt_path(trainer.state.fn, "last", True, True)


@needs(CHOOSING, f"{_ROOT}.loggers.CSVLogger()", "_version")
def takes_next_version(logger: Any) -> bool:
    return getattr(logger, "_version", "") is None


@needs(f"naming a resumed epoch's partial metrics in {_ROOT}", _LOOP, "_results", default=[])
def epoch_metrics(trainer: Any) -> list[str]:
    """Return the names of what is logged with `on_epoch`."""
    return [x.meta.name for x in trainer.fit_loop.epoch_loop._results.values() if x.meta.on_epoch]


@needs(RESUMING, _LOOP, "_batches_that_stepped")
def advance_logger_step(trainer: Any) -> None:
    trainer.fit_loop.epoch_loop._batches_that_stepped += 1


@needs(RESUMING, f"{_ROOT}.callbacks.ModelCheckpoint()", "_last_global_step_saved")
def mark_saved(saver: Any, step: int) -> None:
    saver._last_global_step_saved = step


@needs(f"comparing a custom sampler in {_ROOT}", _WRAPPER, "_sampler", default=None)
def wrapped_sampler(wrapper: Any) -> Any:
    """Return the program's sampler within a `DistributedSamplerWrapper`."""
    return getattr(wrapper.dataset, "_sampler", None)
