"""Chooses the checkpoint that `fit` loads, and checks that it can be read."""

from __future__ import annotations

import inspect
import os
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path, PosixPath, PurePosixPath
from typing import Any

from torch.serialization import get_unsafe_globals_in_checkpoint

from mpitrain.utils.log import get_logger

from . import internals
from .framework import TorchCheckpointIO, get_filesystem, rank_zero_warn
from .history import find_newest, is_truncated, read_history
from .restart import savers

LOG = get_logger(__name__)
PATH_TYPES = (PosixPath, PurePosixPath)  # harmless to unpickle, but not on torch's list
PATH_NAMES = {f"{kind.__module__}.{kind.__name__}" for kind in PATH_TYPES}
Launcher = internals.Launcher  # pickled strategies of 0.3.0 name it


def launch(
    launcher: Any, function: Callable[..., Any], *args: Any, trainer: Any = None, **kwargs: Any
) -> Any:
    """Let the strategy choose `ckpt_path`. Only its launcher gets the arguments of `fit`."""

    def run() -> Any:
        call = inspect.signature(function).bind(*args, **kwargs)
        is_fit = trainer is not None and trainer.state.fn == "fit"
        if is_fit and "ckpt_path" in call.arguments:
            call.arguments["ckpt_path"] = trainer.strategy._choose_checkpoint(
                trainer,
                path=call.arguments["ckpt_path"],
                weights_only=call.arguments.get("weights_only"),
            )
        return function(*call.args, **call.kwargs)

    return type(launcher).launch(launcher, run, trainer=trainer)


def find_last(trainer: Any, weights_only: bool | None, stopped: str) -> str:
    """Resolve `ckpt_path="last"`, or return "last" if Lightning's own choice stands.

    It does unless the run has a file whose name begins with `stopped`.
    Lightning tells runs apart by the directory of `ModelCheckpoint`, so they may share a root.
    """
    root = trainer.default_root_dir
    folders = _saver_folders(trainer)
    is_of_this_run = cache(partial(_is_of_this_run, trainer, folders, weights_only))

    def is_own_stop(path: str) -> bool:
        return Path(path).name.startswith(stopped) and is_of_this_run(path)

    if find_newest(root, is_own_stop) is None:
        return "last"
    ours = find_newest(root, is_of_this_run)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that there is none
        lightnings = internals.resolve_last(trainer)
    if ours is None:
        return "last"
    if not lightnings or is_truncated(lightnings):
        return ours
    # Another strategy may have continued the run.
    return str(max(ours, lightnings, key=lambda path: get_filesystem(path).modified(path)))


def _is_of_this_run(
    trainer: Any, folders: list[Path], weights_only: bool | None, path: str
) -> bool:
    """Return whether a checkpoint is of the run whose `ModelCheckpoint`s save in `folders`.

    The strategy's own files are in the root, so they are loaded to see where their savers saved.
    """
    if _is_inside(path, folders):
        return True
    if Path(path).parent != Path(trainer.default_root_dir):
        return False
    states = trainer.strategy.load_checkpoint(path, weights_only).get("callbacks", {}).values()
    saved = [each["dirpath"] for each in states if isinstance(each, dict) and each.get("dirpath")]
    if any(_is_inside(directory, folders) for directory in saved):
        return True
    LOG.info("ckpt_path='last' skips %r, whose ModelCheckpoints save in %s", path, saved)
    return False


def _is_inside(path: str, folders: list[Path]) -> bool:
    """Return whether `path` is in one of the folders. A run that has none owns every path."""
    if not folders:
        return True
    resolved = Path(path).resolve()
    return any(resolved.is_relative_to(folder) for folder in folders)


def _saver_folders(trainer: Any) -> list[Path]:
    return [Path(saver.dirpath or _default_folder(trainer)).resolve() for saver in savers(trainer)]


def _default_folder(trainer: Any) -> str:
    """Return the folder below which a `ModelCheckpoint` without `dirpath` saves in every start."""
    logger = trainer.logger
    if logger is None:
        return os.path.join(trainer.default_root_dir, "checkpoints")
    version = "" if internals.takes_next_version(logger) else logger.version
    if not isinstance(version, str):
        version = f"version_{version}"
    return os.path.join(logger.save_dir or trainer.default_root_dir, str(logger.name), version)


def warn_if_unreadable(root: str, plugin: Any) -> bool:
    """Return whether it has warned that the newest file holds what a resume would refuse."""
    names = []
    if type(getattr(plugin, "checkpoint_io", plugin)) is TorchCheckpointIO:  # maybe asynchronous
        with suppress(Exception):  # a diagnostic must not end the run; the next save tries again
            path = read_history(root)[-1]
            with get_filesystem(path).open(path, "rb") as file:
                names = sorted(set(get_unsafe_globals_in_checkpoint(file)) - PATH_NAMES)
    if names:
        rank_zero_warn(
            f"the next start cannot read {path!r} with torch's default weights_only=True, because "
            f"it holds objects such as {names[-1]}: pass weights_only=False to fit (LightningCLI: "
            "--weights_only false), or leave them out, as with save_hyperparameters(ignore=...)"
        )
    return bool(names)
