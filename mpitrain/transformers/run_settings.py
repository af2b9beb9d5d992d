"""Lists the settings of a Trainer's run, which a later start compares with its own.

Each setting says what follows if it has changed; `checkpoint.experiment` applies that. The saved
run has either ended or not, so there are two independent questions.

`refused`: the run has ended, and this start would return its model. Is the change an error?

    ALWAYS      yes: the setting defines the training
    IF_FLOAT    if the value is a float, such as the weight of a loss
    NEVER       no, at most a warning; the default

`on_resume`: training continues. Does the change take effect?

    APPLIES     yes; the default
    REAPPLIED   yes, after the load has overridden it
    MIXES       no, it is an error: the saved weights or position belong to the old value

`scales=True` marks a value that users adapt to the number of ranks. It is not refused if that
number has changed as well. `private=True` marks one whose text may be a secret.

To compare another field of `TrainingArguments`, add it to the list below that has its answers.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from transformers import PretrainedConfig, Trainer, TrainingArguments
from transformers.trainer_utils import has_length

from mpitrain.checkpoint.experiment import Experiment
from mpitrain.checkpoint.setting_values import NOT_OPTIONS, attribute
from mpitrain.checkpoint.settings import OnResume, Refused
from mpitrain.transformers.checkpoints import uses_fsdp2
from mpitrain.transformers.internals import GPU_COUNT, MODEL_SOURCE
from mpitrain.utils.dtensors import is_dtensor
from mpitrain.utils.subclasses import has_mean

# Refused ALWAYS; a change APPLIES.
TRAINING_ARGUMENTS = [
    "optim",
    "lr_scheduler_type",
    "max_grad_norm",
    "label_smoothing_factor",
    "neftune_noise_alpha",
    "bf16",
    "fp16",
    "load_best_model_at_end",
    "metric_for_best_model",
    "greater_is_better",
]
# The same, and they hold free text.
FREE_ARGUMENTS = ["optim_args", "lr_scheduler_kwargs", "optim_target_modules"]
# Refused ALWAYS; a change is REAPPLIED.
OPTIMIZER_ARGUMENTS = ["weight_decay", "adam_beta1", "adam_beta2", "adam_epsilon"]
# Refused ALWAYS; a change MIXES.
DATA_ARGUMENTS = ["seed", "data_seed", "train_sampling_strategy", "dataloader_drop_last"]
# Refused NEVER; a change APPLIES.
OTHER_ARGUMENTS = ["average_tokens_across_devices", "label_names", "remove_unused_columns", "tf32"]

# Trainer sets these in a model's configuration, like the attributes of the base class.
SET_BY_TRAINER = {"use_cache", "pad_token_id", "bos_token_id", "eos_token_id"}


def describe_settings(trainer: Trainer, method: tuple[Any, Any], name: Any) -> Experiment:
    """Return the settings of this start. `name` is the program's `experiment`. Local."""
    args = trainer.args
    experiment = Experiment(name, trainer.model, args.world_size)
    experiment.add(_read_arguments(args, OTHER_ARGUMENTS))
    _add_custom_arguments(experiment, args)
    _add_training(experiment, trainer, method)
    _add_optimizer(experiment, trainer)
    _add_data(experiment, trainer)
    _add_configuration(experiment, "config", getattr(trainer.model, "config", None), False)
    _add_adapters(experiment, getattr(trainer.model, "peft_config", None))
    return experiment


def _read_arguments(args: TrainingArguments, keys: Iterable[str]) -> dict[str, Any]:
    return {key: getattr(args, key, None) for key in keys}


def _add_custom_arguments(experiment: Experiment, args: TrainingArguments) -> None:
    """Add the fields that a subclass declares, and the scalars that the program has assigned."""
    builtin = {*TrainingArguments.__dataclass_fields__, GPU_COUNT, "mixed_precision"}
    for key, value in vars(args).items():
        if key in builtin:
            continue
        if key in args.__dataclass_fields__:
            experiment.add({key: value}, refused=Refused.IF_FLOAT, scales=True, private=True)
        elif type(value) in (int, float, str, bool):
            experiment.add({key: value}, private=True)


def _add_adapters(experiment: Experiment, configs: Any) -> None:
    """Add the configurations of PEFT. LoRA's scale is a float that is given as an integer."""
    experiment.add({"peft_config": configs}, refused=Refused.IF_FLOAT, private=True)
    if type(configs) is dict:
        scales = [attribute(config, "lora_alpha") for config in configs.values()]
        experiment.add({"lora_alpha": scales}, refused=Refused.ALWAYS)


def _add_training(experiment: Experiment, trainer: Trainer, method: tuple[Any, Any]) -> None:
    args = trainer.args
    values = _read_arguments(args, TRAINING_ARGUMENTS)
    values["compressor"], values["synchronizer"] = method
    values["the number of parameters"] = _count_parameters(trainer)
    experiment.add(values, refused=Refused.ALWAYS)
    experiment.add({"warmup_steps": args.warmup_steps}, refused=Refused.ALWAYS, scales=True)
    experiment.add(_read_arguments(args, FREE_ARGUMENTS), refused=Refused.ALWAYS, private=True)


def _count_parameters(trainer: Trainer) -> int:
    is_sharded = uses_fsdp2(trainer)  # the model has DTensors from the first call of `train` on
    return sum(
        param.numel()
        for param in trainer.model.parameters()
        if has_mean(param) or (is_sharded and is_dtensor(param))
    )


def _add_optimizer(experiment: Experiment, trainer: Trainer) -> None:
    """Add the optimizer's arguments, and the optimizer or class that the program has passed."""
    args = trainer.args
    experiment.add(
        {key: getattr(args, key) for key in OPTIMIZER_ARGUMENTS},
        refused=Refused.ALWAYS,
        on_resume=OnResume.REAPPLIED,
    )
    experiment.add(
        {"learning_rate": args.learning_rate},
        refused=Refused.ALWAYS,
        on_resume=OnResume.REAPPLIED,
        scales=True,
    )
    has_unused_optimizer = trainer.optimizer is not None and not trainer.state.global_step
    if has_unused_optimizer:
        schedulers = [] if trainer.lr_scheduler is None else [trainer.lr_scheduler]
        experiment.add_optimizers([trainer.optimizer])
        experiment.add_schedulers(schedulers)
    elif trainer.optimizer_cls_and_kwargs:
        optimizer_class, options = trainer.optimizer_cls_and_kwargs
        keys = options.keys() - NOT_OPTIONS - {"model", "optimizer_dict"}
        experiment.add({"optimizers": [optimizer_class]}, refused=Refused.ALWAYS)
        experiment.add(
            {f"optimizer.{key}": options[key] for key in keys},
            refused=Refused.ALWAYS,
            on_resume=OnResume.REAPPLIED,
            scales=True,
            private=True,
        )


def _add_data(experiment: Experiment, trainer: Trainer) -> None:
    """Add the dataset, and the settings from which Trainer computes its position in it."""
    args = trainer.args
    experiment.add(
        _read_arguments(args, DATA_ARGUMENTS), refused=Refused.ALWAYS, on_resume=OnResume.MIXES
    )
    experiment.add(
        {"split_batches": trainer.accelerator.split_batches},
        refused=Refused.ALWAYS,
        on_resume=OnResume.MIXES,
    )
    batch_size = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
    experiment.add(
        {"the global batch size": batch_size},
        refused=Refused.ALWAYS,
        on_resume=OnResume.MIXES,
        scales=True,
    )
    dataset = trainer.train_dataset
    length = len(dataset) if has_length(dataset) else None
    experiment.add_data("train_dataset", length, [dataset])


def _add_configuration(experiment: Experiment, name: str, value: Any, is_argument: bool) -> None:
    """Add a model's configuration, or one value in it. Configurations may be nested.

    The arguments of a configuration's class define the training; `is_argument` says whether
    `value` is one.
    """
    if issubclass(type(value), PretrainedConfig):
        _add_configuration_values(experiment, name, value)
    elif not is_argument:
        experiment.add({name: value}, private=True)
    elif isinstance(value, float):  # such as a dropout rate
        experiment.add({name: value}, refused=Refused.ALWAYS, private=True)
    else:
        experiment.add({name: value}, Refused.ALWAYS, OnResume.MIXES, private=True)


def _add_configuration_values(experiment: Experiment, name: str, config: PretrainedConfig) -> None:
    values = dict(vars(config))
    source = Path(values.pop(MODEL_SOURCE, None) or "").name  # may be in a job's scratch folder
    if name == "config" and not source.startswith("checkpoint-"):
        experiment.add(
            {"the pretrained model": source}, refused=Refused.ALWAYS, on_resume=OnResume.MIXES
        )
    arguments = _defining_arguments(type(config))
    for key, value in values.items():
        _add_configuration(experiment, f"{name}.{key}", value, is_argument=key in arguments)


def _defining_arguments(config_class: type[PretrainedConfig]) -> set[str]:
    """Return the arguments of a configuration's class, except the base class's and Trainer's."""
    classes: Any = config_class.__mro__
    arguments = {key for cls in classes for key in inspect.signature(cls.__init__).parameters}
    return arguments - vars(PretrainedConfig()).keys() - SET_BY_TRAINER
