"""Decides whether a Trainer starts anew, resumes, has nothing to train or is refused.

Trainer loads a checkpoint within its own `train`, so a resume has these parts, in this order:

    plan_start             before `trainer.train`; `_plan` chooses the checkpoint and compares the
                           settings, which `run_settings` lists
    (Trainer)              loads the weights, its state and the optimizer, and computes its position
                           in the data; for a stream, the callback substitutes `stream_position`,
                           and it applies edited settings to the loaded optimizer
    Callback._resume       in `on_train_begin`; calls `restore_state`, loads the method's state, and
                           leaves `trainer.train` if the run has ended
    (Trainer)              skips the batches that are done, and loads the random generators

`checkpoints` describes the files, and the record that each of them holds.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from transformers import Trainer, TrainerState, TrainingArguments
from transformers.trainer_callback import ExportableState

from mpitrain.checkpoint.experiment import Experiment
from mpitrain.checkpoint.finished_runs import count_results, is_restart
from mpitrain.checkpoint.setting_values import plain
from mpitrain.checkpoint.settings import has_changed
from mpitrain.checkpoint.storage import aside
from mpitrain.errors import CheckpointError, Damaged, Mismatch
from mpitrain.runtime import launch
from mpitrain.transformers import checkpoints
from mpitrain.transformers.checkpoints import KEY, Saved
from mpitrain.transformers.output_dir import FOLDER
from mpitrain.transformers.run_settings import describe_settings
from mpitrain.utils.log import get_logger, note

LOG = get_logger(__name__)


class Start(NamedTuple):
    """What a call of `train` does."""

    record: dict[str, Any]  # for its checkpoints
    saved: Saved | None = None  # what it loads
    finished: bool = False  # whether the run had ended at `saved`
    is_newest: bool = True  # False if the program has named `saved`
    edits: Sequence[str] = ()  # how the optimizer's and scheduler's settings differ from `saved`
    own: Sequence[str] = ()  # the folders in `output_dir` that it may overwrite and rotate


class _RequestedRun(NamedTuple):
    """What the program asks for in this call of `train`."""

    args: TrainingArguments
    model: torch.nn.Module
    experiment: Experiment
    record: dict[str, Any]
    resume_from: bool | str | Path | None  # the argument `resume_from_checkpoint`

    @property
    def output_dir(self) -> Path:
        return Path(self.args.output_dir)


class _ChosenCheckpoint(NamedTuple):
    """What a start loads, if the settings allow it."""

    saved: Saved
    is_replaceable: bool = False  # with other settings, train again instead of refusing them
    is_automatic: bool = True  # False if the program has named it


def say(trainer: Trainer, text: str) -> None:
    if trainer.is_world_process_zero():
        note(f"mpitrain: {text}", logging.INFO)


def plan_start(
    trainer: Trainer, method: Any, name: Any, request: bool | str | Path | None
) -> Start:
    """Choose the checkpoint and compare it with this run. Collective: only rank 0 reads."""
    message: list[Any] = [None]
    if trainer.is_world_process_zero():
        try:
            message = [_plan(trainer, method, name, request)]
        except (CheckpointError, OSError) as error:
            message = [error]
    if trainer.args.world_size > 1:
        dist.broadcast_object_list(message)
    if isinstance(message[0], Exception):
        raise message[0]
    return message[0]


def _plan(trainer: Trainer, method: Any, name: Any, request: bool | str | Path | None) -> Start:
    """Describe this run, find its checkpoint, and compare the two."""
    experiment = describe_settings(trainer, method, name)
    record = _new_record(trainer, experiment)
    run = _RequestedRun(trainer.args, trainer.model, experiment, record, request)
    found = checkpoints.find_all(run.output_dir, quiet=request is not True)
    _append_start(run, found)

    _check_not_displaced(run, found)
    chosen = _choose_checkpoint(run, found)
    if chosen is None:
        return Start(record)
    finished = _has_ended(chosen.saved, run, chosen.is_automatic)
    if not _accept_settings(run, chosen, finished):
        return Start(record)
    edits = [] if finished else experiment.find_edits(chosen.saved.record.get("experiment"))
    own = _own_folders(run, chosen, found)
    return Start(record, chosen.saved, finished, chosen.is_automatic, edits, own)


def _own_folders(run: _RequestedRun, chosen: _ChosenCheckpoint, found: list[Saved]) -> list[str]:
    """Return the folders of the run that this start continues, up to the loaded checkpoint.

    Those that were written after it have diverged, or the program goes back behind them. Those of
    a higher step that were written before it are another run's.
    """
    saved = chosen.saved
    if saved.folder.resolve().parent != run.output_dir.resolve():
        return [saved.best]  # it may have loaded a copy, whose best model is here
    own = [each.folder.name for each in found if each.step <= saved.step and each <= saved]
    if chosen.is_automatic:  # it has passed over the saves that a crash has interrupted
        for folder in checkpoints.list_folders(run.output_dir):
            step = int(folder.name.removeprefix("checkpoint-"))
            is_interrupted = checkpoints.saving_marker(run.output_dir, step).exists()
            if is_interrupted or (step > saved.step and checkpoints.find_defect(folder)):
                own.append(folder.name)
    final = checkpoints.read_final(run.output_dir, found)
    if final is not None and found and found[0].folder.name in own:
        own.append(checkpoints.FINAL)
    return [*own, saved.folder.name, saved.best]


def _append_start(run: _RequestedRun, found: list[Saved]) -> None:
    """Make this start's checkpoints sort after those in `found`, for us and for Trainer."""
    run.record["start"] = found[0].start + 1 if found else 1
    if run.args.save_total_limit and not launch.is_measuring():
        checkpoints.order_for_rotation(found)


# -- choosing the checkpoint ---------------------------------------------------------------------


def _check_not_displaced(run: _RequestedRun, found: list[Saved]) -> None:
    """Raise Mismatch if this restarts a job whose checkpoints another job has moved aside."""
    # Two jobs may share an id that has not restarted, such as torchrun's default one.
    restarted = {job for job, count in run.record["restarts"].items() if count}
    if not restarted or not found:
        return
    if restarted & found[0].record.get("restarts", {}).keys():  # the newest is this job's
        return
    for folder in (run.output_dir / FOLDER).glob(f"{aside.OTHER_RUN}-*"):
        if any(_is_of_this_call(saved, run) for saved in checkpoints.find_all(folder, quiet=True)):
            raise Mismatch(
                f"another job has begun a new run in {str(run.output_dir)!r}, and has moved this "
                f"job's checkpoints to {str(folder)!r}; give each job its own output_dir"
            )


def _choose_checkpoint(run: _RequestedRun, found: list[Saved]) -> _ChosenCheckpoint | None:
    """Return what `resume_from_checkpoint` stands for, or None to start at step 0."""
    chosen = _choose_newest(run, found)
    if chosen is not None or run.resume_from is True or not run.resume_from:
        return chosen
    folder = Path(run.resume_from)
    if defect := checkpoints.find_defect(folder):
        raise Damaged(f"cannot resume from {str(run.resume_from)!r}: {defect}; name another one")
    return _ChosenCheckpoint(checkpoints.read(folder), is_automatic=False)


def _choose_newest(run: _RequestedRun, found: list[Saved]) -> _ChosenCheckpoint | None:
    """Return the result in `_final` if it ends this run, or else the newest sound checkpoint."""
    final = checkpoints.read_final(run.output_dir, found)
    if run.resume_from is not True:  # only an automatic restart continues, from its own saves
        found = [saved for saved in found if _is_of_this_call(saved, run)]
        if final is not None and not _is_of_this_call(final, run):
            final = None
    newest = checkpoints.newest_sound(found, run.model)
    is_result = final is not None and _has_ended(final, run)
    if final is not None and is_result and not checkpoints.has_diverged(final, run.model):
        return _choose_result(run, final, newest)
    if newest is None:
        return None
    return _ChosenCheckpoint(newest)


def _choose_result(
    run: _RequestedRun, final: Saved, newest: Saved | None
) -> _ChosenCheckpoint | None:
    """Return the result of a run that has ended, or None if the program trains again.

    A checkpoint protects the result: a start with other settings may not replace it. With
    `save_strategy="no"`, only a checkpoint of the end does so, not that of an earlier stop. Without
    one, such a program trains again in every start but an automatic restart.
    """
    if run.args.save_strategy != "no":
        return _ChosenCheckpoint(final, is_replaceable=newest is None)
    if newest is not None and _has_ended(newest, run):
        return _ChosenCheckpoint(final)
    if is_restart(run.output_dir):
        return _ChosenCheckpoint(final, is_replaceable=True)
    LOG.info('training again in %s, because of save_strategy="no"', run.output_dir)
    return None


def _is_of_this_call(saved: Saved, run: _RequestedRun) -> bool:
    """Return whether this is an automatic restart of the call of `train` that wrote `saved`.

    One job may train several runs in one directory, in one process or with a command for each.
    """
    if not launch.is_restart_of(saved.record.get("restarts", {})):
        return False
    if saved.record["call"] != run.record["call"]:
        return False
    return not run.experiment.is_other_in_sweep(saved.record["experiment"])


# -- comparing it with this run ------------------------------------------------------------------


def _has_ended(saved: Saved, run: _RequestedRun, is_automatic: bool = True) -> bool:
    """Return whether `saved` is long enough, or has ended early under the same conditions.

    The conditions are the length and the callbacks that may have stopped the run. A program that
    names a checkpoint continues beyond an early stop.
    """
    max_steps, max_epochs = run.record["length"]  # one of them is 0
    if 0 < max_steps <= saved.step or 0 < max_epochs <= saved.epoch:
        return True
    if not is_automatic or not saved.record.get("ended"):
        return False
    if saved.record["length"] != run.record["length"]:
        return False
    return all(_may_be_among(old, run.record["callbacks"]) for old in saved.record["callbacks"])


def _may_be_among(old: Any, candidates: list[Any]) -> bool:
    """Return whether some candidate is not known to differ from the recorded value `old`."""
    return any(not has_changed(old, new) for new in candidates)


def _accept_settings(run: _RequestedRun, chosen: _ChosenCheckpoint, finished: bool) -> bool:
    """Compare the settings, and return whether to load the checkpoint.

    Raises Mismatch if it is of another experiment, unless that may be replaced.
    """
    try:
        run.experiment.judge(
            chosen.saved.record.get("experiment"),
            path=chosen.saved.folder,
            directory=run.output_dir,
            finished=finished,
            automatic=chosen.is_automatic,
            remedy="use another output_dir or resume_from_checkpoint=False",
            restarted=_is_of_this_call(chosen.saved, run),
            excess=_excess_length(chosen.saved, run),
        )
    except Mismatch:
        if not chosen.is_replaceable:
            raise
        LOG.info("training again in %s, whose run has no checkpoint", run.output_dir)
        return False
    return True


def _excess_length(saved: Saved, run: _RequestedRun) -> list[str]:
    """Return how the saved run is longer than what this start would train."""
    max_steps, max_epochs = run.record["length"]
    texts = []
    if 0 < max_steps < saved.step:
        texts.append(f"it has {saved.step} steps, more than max_steps={max_steps}")
    if saved.record:
        _, saved_max_epochs = saved.record["length"]  # the last step may go beyond this limit
        if 0 < max_epochs < min(saved.epoch, saved_max_epochs):
            texts.append(f"it has {saved.epoch:g} epochs, over num_train_epochs={max_epochs}")
    return texts


# -- the record of this run ----------------------------------------------------------------------


def _new_record(trainer: Trainer, experiment: Experiment) -> dict[str, Any]:
    """Return the record of this run; see `checkpoints`."""
    args = trainer.args
    stoppers = _possible_stoppers(trainer)
    return {
        "experiment": experiment.record,
        "length": [args.max_steps, 0] if args.max_steps > 0 else [0, args.num_train_epochs],
        "callbacks": plain(stoppers),
        "ended": False,
        "restarts": launch.restart_counts(),
        "call": count_results(args.output_dir),
    }


def _possible_stoppers(trainer: Trainer) -> list[Any]:
    """Return the callbacks that may stop the run early.

    These are the ones with a state, such as `EarlyStoppingCallback`, each with its arguments. If
    there is none, they are all that are not Transformers' own.
    """
    if stateful := _stateful_callbacks(trainer):
        return [[callback, callback.state().get("args")] for callback in stateful]
    return [
        callback
        for callback in trainer.callback_handler.callbacks
        if not type(callback).__module__.startswith("transformers.")
    ]


def _stateful_callbacks(trainer: Trainer) -> list[Any]:
    callbacks = trainer.callback_handler.callbacks
    return [callback for callback in callbacks if isinstance(callback, ExportableState)]


def export_state(trainer: Trainer, record: dict[str, Any]) -> None:
    """Put the record and the present state of all callbacks into the Trainer's state."""
    current = TrainerState(stateful_callbacks=[*_stateful_callbacks(trainer), trainer.control])
    trainer.state.stateful_callbacks = current.stateful_callbacks | {KEY: record}


# -- restoring what Trainer leaves out -----------------------------------------------------------


def stream_position(saved: Saved, accumulation: int) -> tuple[int, int]:
    """Return the pass in which a stream without a length continues, and the batches to skip."""
    current_pass = math.ceil(saved.epoch) - 1
    if saved.record.get("epoch_ended"):
        return current_pass + 1, 0
    # Trainer's epoch is the pass plus its steps over max_steps. A last, short step is a fraction.
    steps = math.ceil(round((saved.epoch - current_pass) * saved.stream_steps, 3))
    return current_pass, steps * accumulation


def restore_state(trainer: Trainer, start: Start) -> None:
    """Restore what Trainer's resume leaves out, and put the record into its state."""
    if start.saved is not None:
        state = trainer.state
        state.compute_steps(trainer.args, state.max_steps)  # or the saved intervals would apply
        _locate_best_checkpoint(state, start.saved)
        if not trainer.args.restore_callback_states_from_checkpoint:  # else Trainer has done it
            _restore_callbacks(trainer)
    export_state(trainer, start.record)


def _locate_best_checkpoint(state: TrainerState, saved: Saved) -> None:
    """Look for the best checkpoint beside `saved`: the directory may have been copied or moved."""
    folder = saved.folder.parent / saved.best
    if saved.best and folder.is_dir():
        state.best_model_checkpoint = str(folder)


def _restore_callbacks(trainer: Trainer) -> None:
    """Give the stateful callbacks their saved attributes, and leave their arguments as they are.

    Callbacks of one class share a list of states, to which each save appends. So the last callback
    takes the last state.
    """
    for callback in reversed(_stateful_callbacks(trainer)):
        saved = trainer.state.stateful_callbacks.get(type(callback).__name__)
        if not saved:
            continue
        if isinstance(saved, list):
            saved = saved.pop()
        for name, value in saved.get("attributes", {}).items():
            setattr(callback, name, value)
