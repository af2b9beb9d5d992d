"""Decides whether a Trainer starts anew, resumes, has nothing to train or is refused."""

from __future__ import annotations

import inspect
import logging
import math
from pathlib import Path
from typing import Any, NamedTuple

import torch.distributed as dist
from transformers import PretrainedConfig, Trainer, TrainerState, TrainingArguments
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import has_length

from mpitrain.checkpoint import settings
from mpitrain.checkpoint.experiment import (
    Change,
    Experiment,
    OnResume,
    Policy,
    Refused,
    count_results,
    is_restart,
)
from mpitrain.errors import CheckpointError, Damaged, Mismatch
from mpitrain.runtime import launch
from mpitrain.transformers import checkpoints
from mpitrain.transformers.checkpoints import KEY, Saved
from mpitrain.transformers.internals import GPU_COUNT, MODEL_SOURCE
from mpitrain.utils.digests import has_mean
from mpitrain.utils.dtensors import is_dtensor
from mpitrain.utils.log import get_logger, note

LOG = get_logger(__name__)
OPTIMIZER_ARGUMENTS = ["weight_decay", "adam_beta1", "adam_beta2", "adam_epsilon"]
DATA_ARGUMENTS = ["seed", "data_seed", "train_sampling_strategy", "dataloader_drop_last"]
TRAINING_ARGUMENTS = [
    "optim",
    "optim_args",
    "lr_scheduler_type",
    "lr_scheduler_kwargs",
    "max_grad_norm",
    "label_smoothing_factor",
    "neftune_noise_alpha",
    "bf16",
    "fp16",
    "load_best_model_at_end",
    "metric_for_best_model",
    "greater_is_better",
]
OTHER_ARGUMENTS = ["average_tokens_across_devices", "label_names", "remove_unused_columns", "tf32"]
# Trainer sets these in a model's configuration, like the attributes of the base class.
SET_BY_TRAINER = {"use_cache", "pad_token_id", "bos_token_id", "eos_token_id"}


class Start(NamedTuple):
    """What a call of `train` does."""

    record: dict[str, Any]  # for its checkpoints
    saved: Saved | None = None  # what it loads
    finished: bool = False
    is_newest: bool = True  # False if the program has named `saved`


def say(trainer: Trainer, text: str) -> None:
    if trainer.is_world_process_zero():
        note(f"mpitrain: {text}", logging.INFO)


def plan_start(
    trainer: Trainer, method: Any, name: Any, request: bool | str | Path | None
) -> Start:
    """Choose the checkpoint and compare it with this run. Collective: only rank 0 reads."""
    result: list[Any] = [None]
    if trainer.is_world_process_zero():
        try:
            result = [_plan(trainer, _describe(trainer, method, name), request)]
        except (CheckpointError, OSError) as error:
            result = [error]
    if trainer.args.world_size > 1:
        dist.broadcast_object_list(result)
    if isinstance(result[0], Exception):
        raise result[0]
    return result[0]


def _plan(trainer: Trainer, experiment: Experiment, request: bool | str | Path | None) -> Start:
    args, record = trainer.args, _record(trainer, experiment)
    output_dir = Path(args.output_dir)
    automatic = request is True or request is None
    found = checkpoints.find_all(output_dir, quiet=request is not True)
    record["start"] = found[0].start + 1 if found else 1
    if args.save_total_limit:
        checkpoints.order_for_rotation(found)
    if request is True or request is None:
        final = checkpoints.read_final(output_dir, found)
        if request is None:  # a new run, which only its own automatic restarts continue
            found = [each for each in found if _is_of_this_call(each, experiment, record)]
            final = final if final and _is_of_this_call(final, experiment, record) else None
        saved = newest = checkpoints.newest_complete(found)
        if final and _has_ended(final, record, automatic):
            if args.save_strategy == "no" and not (saved and _has_ended(saved, record, automatic)):
                if not is_restart(output_dir):
                    LOG.info('training again in %s, because of save_strategy="no"', output_dir)
                    return Start(record)
                newest = None  # the checkpoint of an earlier stop does not protect the result
            saved = final
    elif not request:
        return Start(record)
    elif defect := checkpoints.find_defect(Path(request)):
        raise Damaged(f"cannot resume from {str(request)!r}: {defect}; name another one")
    else:
        saved = newest = checkpoints.read(Path(request))
    if saved is None:
        return Start(record)
    finished = _has_ended(saved, record, automatic)
    try:
        experiment.judge(
            saved.record.get("experiment"),
            path=saved.folder,
            directory=output_dir,
            finished=finished,
            automatic=automatic,
            remedy="use another output_dir or resume_from_checkpoint=False",
            excess=_excess_length(saved, record),
            replaceable=not newest,
        )
    except Mismatch:
        if newest:
            raise
        LOG.info("replacing the run in %s, which has no checkpoint", output_dir)
        return Start(record)
    return Start(record, saved, finished, is_newest=automatic)


def _is_of_this_call(saved: Saved, experiment: Experiment, record: dict[str, Any]) -> bool:
    """Return whether this is an automatic restart of the call of `train` that wrote `saved`.

    One job may train several runs in one directory, in one process or with a command for each.
    """
    if not launch.is_restart_of(saved.record.get("restarts", {})):
        return False
    is_same_call = saved.record["call"] == record["call"]
    return is_same_call and not experiment.is_other_in_sweep(saved.record["experiment"])


def _has_ended(saved: Saved, record: dict[str, Any], automatic: bool) -> bool:
    """Return whether the run is long enough, or has ended early under the same conditions."""
    steps, epochs = record["length"]
    if saved.step >= steps > 0 or saved.epoch >= epochs > 0:
        return True
    old = saved.record
    if not (automatic and old.get("ended") and old["length"] == record["length"]):
        return False
    return all(any(_may_equal(x, y) for y in record["callbacks"]) for x in old["callbacks"])


def _may_equal(old: Any, new: Any) -> bool:
    return settings.compare(old, new) is not settings.SettingVerdict.CHANGED


def _excess_length(saved: Saved, record: dict[str, Any]) -> list[Change]:
    """Return how the saved run is longer than what this start would train."""
    found, old, (steps, epochs) = [], saved.record, record["length"]
    policy = Policy(Refused.ALWAYS)
    if saved.step > steps > 0:
        found.append(Change(f"it has {saved.step} steps, more than max_steps={steps}", policy))
    if old and min(saved.epoch, old["length"][1]) > epochs > 0:
        text = f"it has {saved.epoch:g} epochs, over num_train_epochs={epochs}"
        found.append(Change(text, policy))
    return found


def _describe(trainer: Trainer, method: Any, name: Any) -> Experiment:
    args, model, data = trainer.args, trainer.model, trainer.train_dataset
    experiment = Experiment(name, model, args.world_size)
    declared = args.__dataclass_fields__
    own = {
        k: v for k, v in vars(args).items() if k in declared or type(v) in (int, float, str, bool)
    }
    for key in (*TrainingArguments.__dataclass_fields__, GPU_COUNT, "mixed_precision"):
        own.pop(key, None)
    experiment.add(own | {key: getattr(args, key, None) for key in OTHER_ARGUMENTS})
    values = {key: getattr(args, key, None) for key in TRAINING_ARGUMENTS}
    values["compressor"], values["synchronizer"] = method
    sharded = checkpoints.uses_fsdp2(trainer)  # from the first call of `train` on
    counted = [p for p in model.parameters() if has_mean(p) or (sharded and is_dtensor(p))]
    values["the number of parameters"] = sum(p.numel() for p in counted)
    experiment.add(values, Refused.ALWAYS)
    experiment.add({"warmup_steps": args.warmup_steps}, Refused.ALWAYS, scales=True)
    experiment.add({"optim_target_modules": args.optim_target_modules}, Refused.IF_NAMED)
    _add_optimizer(experiment, trainer)
    # Trainer computes its position in the data from these.
    values = {key: getattr(args, key, None) for key in DATA_ARGUMENTS}
    experiment.add(values, Refused.ALWAYS, OnResume.MIXES)
    values = {"split_batches": trainer.accelerator.split_batches}
    experiment.add(values, Refused.IF_NAMED, OnResume.MIXES)
    batch = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
    experiment.add({"the global batch size": batch}, Refused.ALWAYS, OnResume.MIXES, scales=True)
    experiment.add_data("train_dataset", len(data) if has_length(data) else None, [data])
    for key in ("config", "peft_config"):
        _add_configuration(experiment, key, getattr(model, key, None), is_argument=False)
    return experiment


def _add_optimizer(experiment: Experiment, trainer: Trainer) -> None:
    args, overridden = trainer.args, OnResume.OVERRIDDEN
    values = {key: getattr(args, key) for key in OPTIMIZER_ARGUMENTS}
    experiment.add(values, Refused.IN_SWEEP, overridden)
    experiment.add({"learning_rate": args.learning_rate}, Refused.IN_SWEEP, overridden, scales=True)
    if trainer.optimizer is not None and not trainer.state.global_step:
        schedulers = [] if trainer.lr_scheduler is None else [trainer.lr_scheduler]
        experiment.add_optimizers([trainer.optimizer])
        experiment.add_schedulers(schedulers, Refused.IF_NAMED)
    elif trainer.optimizer_cls_and_kwargs:
        cls, options = trainer.optimizer_cls_and_kwargs
        keys = options.keys() - settings.NOT_OPTIONS - {"model", "optimizer_dict"}
        experiment.add({"optimizers": [cls]}, Refused.IF_NAMED)
        values = {f"optimizer.{key}": options[key] for key in keys}
        experiment.add(values, Refused.IF_NAMED, overridden, scales=True)


def _add_configuration(experiment: Experiment, name: str, value: Any, is_argument: bool) -> None:
    """Add a model's configuration. The arguments of its class define the training."""
    if not issubclass(type(value), PretrainedConfig):
        if not is_argument:
            experiment.add({name: value})
        elif isinstance(value, float) and name.count(".") == 1:  # such as a dropout rate
            experiment.add({name: value}, Refused.ALWAYS)
        else:
            experiment.add({name: value}, Refused.IF_NAMED, OnResume.MIXES)
        return
    values = dict(vars(value))
    source = Path(values.pop(MODEL_SOURCE, None) or "").name  # may be in a job's scratch folder
    if name == "config" and not source.startswith("checkpoint-"):
        experiment.add({"the pretrained model": source}, Refused.ALWAYS, OnResume.MIXES)
    classes: Any = type(value).__mro__
    arguments = {key for cls in classes for key in inspect.signature(cls.__init__).parameters}
    defining = arguments - vars(PretrainedConfig()).keys() - SET_BY_TRAINER
    for key, item in values.items():
        _add_configuration(experiment, f"{name}.{key}", item, is_argument=key in defining)


def _record(trainer: Trainer, experiment: Experiment) -> dict[str, Any]:
    """Return the record of this run; see `checkpoints`."""
    args, callbacks = trainer.args, _stateful_callbacks(trainer)
    stoppers = [[each, each.state().get("args")] for each in callbacks] or [
        each
        for each in trainer.callback_handler.callbacks
        if not type(each).__module__.startswith("transformers.")
    ]
    return {
        "experiment": experiment.record,
        "weights": None,
        "length": [args.max_steps, 0] if args.max_steps > 0 else [0, args.num_train_epochs],
        "callbacks": settings.plain(stoppers),
        "ended": False,
        "restarts": launch.restart_counts(),
        "call": count_results(args.output_dir),
    }


def _stateful_callbacks(trainer: Trainer) -> list[Any]:
    callbacks = trainer.callback_handler.callbacks
    return [callback for callback in callbacks if isinstance(callback, ExportableState)]


def stream_position(saved: Saved, accumulation: int) -> tuple[int, int]:
    """Return the pass in which a stream without a length continues, and the batches to skip."""
    current = math.ceil(saved.epoch) - 1
    if saved.record.get("epoch_ended"):
        return current + 1, 0
    # Trainer's epoch is the pass plus its steps over max_steps. A last, short step is a fraction.
    steps = math.ceil(round((saved.epoch - current) * saved.stream_steps, 3))
    return current, steps * accumulation


def restore_state(trainer: Trainer, start: Start) -> None:
    """Restore what Trainer's resume leaves out, and put the record into its state."""
    state = trainer.state
    args = trainer.args
    callbacks = _stateful_callbacks(trainer)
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
