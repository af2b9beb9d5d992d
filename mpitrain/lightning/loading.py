"""Chooses the checkpoint that `fit` loads, and checks that it can be read."""

from __future__ import annotations

import inspect
import os
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path, PosixPath, PurePosixPath
from typing import Any, NamedTuple

from torch.serialization import get_unsafe_globals_in_checkpoint

from mpitrain.checkpoint.adapter_nan import OPTIMIZER_STATE, find_saved_nan, holds_nan
from mpitrain.runtime import launch as launches
from mpitrain.utils.log import get_logger

from . import internals
from .framework import TorchCheckpointIO, get_filesystem, rank_zero_only, rank_zero_warn
from .history import find_newest, is_truncated, read_history
from .restart import Choice, savers
from .run_files import STOPPED, RunFiles, label_of, read_labels

LOG = get_logger(__name__)
PATH_TYPES = (PosixPath, PurePosixPath)  # harmless to unpickle, but not on torch's list
PATH_NAMES = {f"{kind.__module__}.{kind.__name__}" for kind in PATH_TYPES}
Launcher = internals.Launcher  # pickled strategies of 0.3.0 name it


class FitCall(NamedTuple):
    """The arguments of `Trainer.fit`."""

    trainer: Any
    module: Any
    datamodule: Any
    ckpt_path: Any
    weights_only: bool | None


def launch(
    launcher: Any, function: Callable[..., Any], *args: Any, trainer: Any = None, **kwargs: Any
) -> Any:
    """Let the strategy choose `ckpt_path`. Only its launcher gets the arguments of `fit`."""

    def run() -> Any:
        call = inspect.signature(function).bind(*args, **kwargs)
        is_fit = trainer is not None and trainer.state.fn == "fit"
        if is_fit and "ckpt_path" in call.arguments:
            data = call.arguments.get("datamodule"), call.arguments.get("train_dataloaders")
            fit = FitCall(
                trainer,
                module=call.arguments.get("model"),
                datamodule=next((x for x in data if hasattr(type(x), "hparams")), None),
                ckpt_path=call.arguments["ckpt_path"],
                weights_only=call.arguments.get("weights_only"),
            )
            call.arguments["ckpt_path"] = trainer.strategy._choose_checkpoint(fit)
        return function(*call.args, **call.kwargs)

    return type(launcher).launch(launcher, run, trainer=trainer)


def choose(fit: FitCall, files: RunFiles, resume: bool, offered: Choice | None) -> Choice:
    """Find the checkpoint to load, and make `files` those of the run that it continues. On rank 0.

    Args:
        resume: The option of the strategy.
        offered: What `last_checkpoint` has returned, if the program has called it.
    """
    search = Search(fit.trainer, fit.module, fit.weights_only)
    own_save = search.own_save(files.program)
    named = fit.ckpt_path or internals.assigned_path(fit.trainer)
    says_last = fit.ckpt_path == "last"
    takes_offer = offered is not None and fit.ckpt_path == offered.path

    if takes_offer or (resume and (says_last or not named)):
        newest = search.newest(run_of=own_save)
        choice = Choice(newest or ("last" if says_last else None), is_automatic=True)
    elif own_save is not None:
        choice = Choice(own_save, is_automatic=True)
    else:
        choice = Choice(named, is_automatic=says_last)
    if choice.path == "last":
        choice = Choice(search.last(), is_automatic=True)

    files.diverged = search.diverged
    choice = choice._replace(is_last=says_last and not resume)
    if choice.path in (None, False, "last"):
        return choice
    joins_run = files.continue_from(str(choice.path), choice.is_automatic)
    return choice._replace(is_restart=choice.path == own_save, joins_run=joins_run)


class Search:
    """Looks for a checkpoint to resume, and passes over those that hold NaN. Local.

    Attributes:
        diverged: The files that it has passed over.
    """

    def __init__(self, trainer: Any, module: Any, weights_only: bool | None) -> None:
        self._trainer = trainer
        self._root = trainer.default_root_dir
        self._module = module  # tells parameters from buffers; without it, only optimizers count
        self._weights_only = weights_only
        self._labels = read_labels(self._root)
        self._is_sound = cache(self._check)
        self.diverged: list[str] = []

    def newest(self, run_of: str | None = None) -> str | None:
        """Return the newest sound checkpoint of any run, or of the run that saved `run_of`."""

        def accept(path: str) -> bool:
            is_of_run = run_of is None or self._run_of(path) == self._run_of(run_of)
            return is_of_run and self._is_sound(path)

        return find_newest(self._root, accept)

    def _run_of(self, path: str) -> str:
        return str(label_of(self._labels, self._root, path).get("run", ""))

    def own_save(self, program: list[str]) -> str | None:
        """In an automatic restart, return the newest checkpoint that this `fit` has saved."""
        if not any(launches.restart_counts().values()):
            return None
        path = find_newest(self._root, partial(self._is_own_save, program))
        if path and self._weights_only is not False and _unsafe_names(path):
            return None  # its save has warned; a failing load would end the job
        return path

    def _is_own_save(self, program: list[str], path: str) -> bool:
        label = label_of(self._labels, self._root, path)
        if not label.get("step") or label["program"][:1] != program[:1]:
            return False
        counts = label["restarts"]
        if label["program"] != program:  # a requeue may run several programs; our launcher runs one
            counts = {job: count for job, count in counts.items() if job == launches.job_id()}
        return bool(launches.is_restart_of(counts))

    def last(self) -> str | None:
        """Resolve `ckpt_path="last"`. Return "last" if Lightning has none, and is to say so.

        Lightning's own choice stands unless it has diverged, or the run has saved at a stop.
        Lightning tells runs apart by the directory of `ModelCheckpoint`, so they may share a root.
        """
        trainer = self._trainer
        folders = _saver_folders(trainer)
        is_of_this_run = cache(partial(_is_of_this_run, trainer, folders, self._weights_only))

        def is_own_stop(path: str) -> bool:
            return Path(path).name.startswith(STOPPED) and is_of_this_run(path)

        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that there is none
            lightnings = internals.resolve_last(trainer)
        is_usable = bool(lightnings) and not is_truncated(lightnings) and self._is_sound(lightnings)
        if not self.diverged and find_newest(self._root, is_own_stop) is None:
            return str(lightnings or "last")
        ours = find_newest(self._root, lambda path: is_of_this_run(path) and self._is_sound(path))
        found = [path for path in (ours, is_usable and lightnings) if path]
        # Another strategy may have continued the run.
        return max(found, key=lambda path: get_filesystem(path).modified(path), default=None)

    def _check(self, path: str) -> bool:
        """Return whether a checkpoint holds no NaN. One that was saved unchecked is read."""
        if label_of(self._labels, self._root, path):
            return True
        try:
            checkpoint = self._trainer.strategy.load_checkpoint(path, self._weights_only)
        except Exception:  # the resume itself raises this, on all ranks
            return True
        found = find_saved_nan(checkpoint.get("state_dict", {}).items(), self._module)
        if holds_nan([each.get("state") for each in checkpoint.get("optimizer_states", ())]):
            found = found or OPTIMIZER_STATE
        if found:
            self.diverged.append(path)
            text = "skipping the diverged checkpoint %r: %s holds NaN"
            rank_zero_only(LOG.warning)(text, path, found)
        return not found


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
        with suppress(OSError, IndexError):  # the next save tries again
            path = read_history(root)[-1]
            names = _unsafe_names(path)
    if names:
        rank_zero_warn(
            f"the next start cannot read {path!r} with torch's default weights_only=True, because "
            f"it holds objects such as {names[-1]}: pass weights_only=False to fit (LightningCLI: "
            "--weights_only false), or leave them out, as with save_hyperparameters(ignore=...)"
        )
    return bool(names)


def _unsafe_names(path: str) -> list[str]:
    """Return the classes and functions in a file that `weights_only=True` refuses."""
    with suppress(Exception), get_filesystem(path).open(path, "rb") as file:  # of another format
        return sorted(set(get_unsafe_globals_in_checkpoint(file)) - PATH_NAMES)
    return []
