"""Decides whether a Trainer starts anew, resumes, has nothing to train or is refused."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any, NamedTuple

import torch.distributed as dist
from transformers import Trainer, TrainerState, TrainingArguments
from transformers.trainer_callback import ExportableState

from mpitrain.checkpoint import experiment
from mpitrain.errors import CheckpointError, Damaged, Mismatch
from mpitrain.transformers import checkpoints
from mpitrain.transformers.checkpoints import KEY, Saved
from mpitrain.utils.digests import digest, has_mean
from mpitrain.utils.dtensors import is_dtensor
from mpitrain.utils.user_code import warn

# Loading the optimizer's state overwrites these.
RESTORED = ["learning_rate", "weight_decay", "adam_beta1", "adam_beta2", "adam_epsilon"]
COMPARED = [
    "optim",
    "optim_args",
    "lr_scheduler_type",
    "lr_scheduler_kwargs",
    "warmup_steps",
    "max_grad_norm",
    "label_smoothing_factor",
    "neftune_noise_alpha",
    "bf16",
    "fp16",
    "seed",
    "data_seed",
    "train_sampling_strategy",
    "dataloader_drop_last",
    "load_best_model_at_end",
    "metric_for_best_model",
    "greater_is_better",
]
GROUPS, BATCH = "the optimizer's settings", "the global batch size"


class Start(NamedTuple):
    """What a call of `train` does."""

    record: dict[str, Any]  # for its checkpoints
    saved: Saved | None = None  # what it loads
    finished: bool = False


def say(trainer: Trainer, text: str) -> None:
    if trainer.is_world_process_zero():
        print(f"mpitrain: {text}", file=sys.stderr)


def plan_start(trainer: Trainer, method: Any, request: bool | str | Path | None) -> Start:
    """Choose the checkpoint and compare it with this run. Collective: only rank 0 reads."""
    result: list[Any] = [None]
    if trainer.is_world_process_zero():
        try:
            result = [_plan(trainer.args, _describe(trainer, method), request)]
        except (CheckpointError, OSError) as error:
            result = [error]
    if trainer.args.world_size > 1:
        dist.broadcast_object_list(result)
    if isinstance(result[0], Exception):
        raise result[0]
    return result[0]


def _plan(args: Any, record: dict[str, Any], request: bool | str | Path | None) -> Start:
    output_dir, automatic = Path(args.output_dir), request is True
    found = checkpoints.find_all(output_dir, quiet=not automatic)
    record["start"] = found[0].start + 1 if found else 1
    if args.save_total_limit:
        checkpoints.order_for_rotation(found)
    if not request:
        return Start(record)
    if request is True:
        saved = checkpoints.newest_complete(found)
        final = checkpoints.read_final(output_dir, found)
        if final and _has_ended(final, record, automatic):
            changes = _differences(final, record, finished=True)
            if not (record["experiment"]["datasets"]["train_dataset"] or {}).get("digest"):
                changes.setdefault("train_dataset", "its data cannot be compared")
            if saved or not changes:  # a program that keeps no checkpoints may reuse its directory
                saved = final
            else:
                warn(f"replacing the run in {str(output_dir)!r}: {'; '.join(changes.values())}")
    elif defect := checkpoints.find_defect(Path(request)):
        raise Damaged(f"cannot resume from {str(request)!r}: {defect}; name another one")
    else:
        saved = checkpoints.read(Path(request))
    if saved is None:
        return Start(record)
    higher = [old.step for old in found if old.start < saved.start and old.step > saved.step]
    if higher and automatic:
        warn(f"ignoring checkpoint-{max(higher)}: {str(saved.folder)!r} was written after it")
    finished = _has_ended(saved, record, automatic)
    _compare(saved, record, finished, automatic)
    return Start(record, saved, finished)


def _has_ended(saved: Saved, record: dict[str, Any], automatic: bool) -> bool:
    """Return whether the run is long enough, or has ended early under the same conditions."""
    steps, epochs = record["length"]
    if saved.step >= steps > 0 or saved.epoch >= epochs > 0:
        return True
    old = saved.record
    if not (automatic and old.get("ended") and old["length"] == record["length"]):
        return False
    return all(callback in record["callbacks"] for callback in old["callbacks"])


def _differences(saved: Saved, record: dict[str, Any], finished: bool) -> dict[str, str]:
    old, (steps, epochs) = saved.record, record["length"]
    found = experiment.differences(old["experiment"], record["experiment"]) if old else {}
    if saved.step > steps > 0:
        found["length"] = f"it has {saved.step} steps, more than max_steps={steps}"
    if old and min(saved.epoch, old["length"][1]) > epochs > 0:
        found["length"] = f"it has {saved.epoch:g} epochs, more than num_train_epochs={epochs}"
    if finished and old and old["weights"] != record["weights"]:
        found["weights"] = "the initial weights differ"
    return found


def _compare(saved: Saved, record: dict[str, Any], finished: bool, automatic: bool) -> None:
    """Raise Mismatch if a change would have no effect, and warn of other changes."""
    changes = _differences(saved, record, finished)
    text = f"{str(saved.folder)!r} differs from this run: {'; '.join(changes.values())}"
    ignored = changes.keys() & {*RESTORED, GROUPS}
    tolerated = {"weights"}  # an unseeded program has new ones in every start
    tolerated.update(filter(experiment.PER_JOB.search, changes))
    if saved.record and saved.record["experiment"]["ranks"] != record["experiment"]["ranks"]:
        tolerated |= {BATCH, GROUPS, "learning_rate", "warmup_steps"}  # often scaled by the ranks
    if finished:
        text, ignored = f"{text}. That run has ended, so nothing is trained", set(changes)
    elif ignored:
        text += f". Resuming keeps the old value of {', '.join(sorted(ignored))}"
    if ignored - tolerated and (automatic or finished):
        raise Mismatch(
            f"{text}; for a new experiment, use another output_dir or resume_from_checkpoint=False"
        )
    if changes:
        warn(text)
    elif finished and not saved.record:
        warn(f"{str(saved.folder)!r} records no arguments or data: check that it is of this run")


def _describe(trainer: Trainer, method: Any) -> dict[str, Any]:
    """Return the record of this run; see `checkpoints`."""
    args, model = trainer.args, trainer.model
    values = {name: getattr(args, name, None) for name in RESTORED + COMPARED}
    # Of a subclass's arguments and the model's configuration, only floats are surely settings.
    extra = {k: v for k, v in vars(args).items() if k not in TrainingArguments.__dataclass_fields__}
    extra |= getattr(getattr(model, "config", None), "__dict__", {})
    values = {name: value for name, value in extra.items() if isinstance(value, float)} | values
    source = Path(extra.get("_name_or_path") or "").name  # its parent may be a job's scratch folder
    if not source.startswith("checkpoint-"):
        values["the pretrained model"] = source
    values["compressor"], values["synchronizer"] = method
    values[BATCH] = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
    sharded = checkpoints.uses_fsdp2(trainer)  # from the first call of `train` on
    counted = [p for p in model.parameters() if has_mean(p) or (sharded and is_dtensor(p))]
    values["the number of parameters"] = sum(p.numel() for p in counted)
    if trainer.optimizer is not None and not trainer.state.global_step:
        values["the optimizer"] = trainer.optimizer
        values[GROUPS] = [
            {name: group[name] for name in ("weight_decay", "momentum", "betas") if name in group}
            | {"lr": group.get("initial_lr", group.get("lr"))}
            for group in trainer.optimizer.param_groups
        ]
    callbacks = _stateful_callbacks(trainer)
    stoppers = [[each, each.state().get("args")] for each in callbacks] or [
        each
        for each in trainer.callback_handler.callbacks
        if not type(each).__module__.startswith("transformers.")
    ]
    datasets = {"train_dataset": trainer.train_dataset}
    return {
        "experiment": experiment.describe(values, datasets, args.world_size),
        "weights": sum(digest(param) for param in model.parameters() if has_mean(param)),
        "length": [args.max_steps, 0] if args.max_steps > 0 else [0, args.num_train_epochs],
        "callbacks": experiment.plain(stoppers),
        "ended": False,
    }


def _stateful_callbacks(trainer: Trainer) -> list[Any]:
    callbacks = trainer.callback_handler.callbacks
    return [callback for callback in callbacks if isinstance(callback, ExportableState)]


def restore_state(trainer: Trainer, start: Start) -> None:
    """Restore what Trainer's resume leaves out, and put the record into its state."""
    state, args, callbacks = trainer.state, trainer.args, _stateful_callbacks(trainer)
    if start.saved:
        state.compute_steps(args, state.max_steps)  # or the checkpoint's intervals would apply
        best = start.saved.folder.parent / start.saved.best
        if start.saved.best and best.is_dir():  # the directory may have been copied or moved
            state.best_model_checkpoint = str(best)
        for callback in () if args.restore_callback_states_from_checkpoint else callbacks[::-1]:
            saved = state.stateful_callbacks.get(type(callback).__name__) or {}
            saved = saved.pop() if isinstance(saved, list) else saved  # each save appends to it
            for name, value in saved.get("attributes", {}).items():
                setattr(callback, name, value)
    export_state(trainer, start.record)


def export_state(trainer: Trainer, record: dict[str, Any]) -> None:
    """Put the record and the present state of all callbacks into the Trainer's state."""
    current = TrainerState(stateful_callbacks=[*_stateful_callbacks(trainer), trainer.control])
    trainer.state.stateful_callbacks = current.stateful_callbacks | {KEY: record}
