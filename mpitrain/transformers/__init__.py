"""Compression, local SGD, preemption and resuming for the `Trainer` of Transformers.

`train` shows the steps. `resume` lists the parts of a resume in order, and `callback` the events
of Trainer's loop.

Saving:

- The method's state is in `optimizer.pt`, or with FSDP2 in the checkpoint's folder `mpitrain`.
  Callbacks that are `ExportableState` are saved and restored too.
- Each save ends a round of local steps. With `save_strategy="best"`, each new best model does.
  If a subclass adds the metric in its own `evaluate`, every evaluation does.
- A finished or early-stopped model is saved in `output_dir/_final`. The file `_restart.json`
  lets the next start know whether it is an automatic restart.
- `output_dir/_mpitrain` holds a checkpoint with NaN, and those of other runs; see `output_dir`.

Resuming:

- The newest checkpoint is the one that was written last. Checkpoints of plain Trainer and of
  older releases count as the oldest. They record neither settings nor an early stop.
- A file `.saving-STEP` marks a save that not all ranks have finished. That checkpoint may lack
  a rank's random state, so it is loaded only if no other is complete.
- With FSDP2, a truncated file in a subfolder is not skipped, and causes an error.
- A callback that stops the run at a saved step, in `on_step_end` or `on_epoch_end`, only
  pauses it: the next start continues.
- With `save_strategy="no"`, a finished run trains again in the next start. It is loaded
  instead in an automatic restart, or if its last step has a checkpoint.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

try:
    from transformers import Trainer
    from transformers.trainer_utils import TrainOutput
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"mpitrain.transformers needs the package {error.name!r}; install mpitrain with the extra "
        "[transformers], or run: pip install transformers accelerate",
        name=error.name,
    ) from error

from mpitrain import compressors, synchronizers
from mpitrain.checkpoint.experiment import check_name
from mpitrain.checkpoint.finished_runs import note_result
from mpitrain.errors import UsageError
from mpitrain.runtime import granted_gpus, launch
from mpitrain.synchronizers.checks import within_job
from mpitrain.synchronizers.protocol import CompressorArgument, SynchronizerArgument
from mpitrain.transformers.callback import Callback
from mpitrain.transformers.checkpoints import uses_fsdp2
from mpitrain.transformers.output_dir import OutputDir
from mpitrain.transformers.resume import plan_start

__all__ = ["synchronize", "train"]


def train(
    trainer: Trainer,
    *,
    compressor: CompressorArgument = None,
    synchronizer: SynchronizerArgument | None = None,
    experiment: Any = None,
    resume_from_checkpoint: bool | str | Path | None = True,
    ignore_keys_for_eval: list[str] | None = None,
) -> TrainOutput:
    """Run `trainer.train()` with a compressor or synchronizer, preemption and automatic resume.

    All ranks must call it. Before the time limit, on a signal or on `mpitrain jobs stop`, it saves
    a checkpoint and exits the process, so the code after it only sees a finished model.

    The package's docstring describes the files that it saves, and which one it resumes.

    Args:
        trainer: A `Trainer`, or an instance of a subclass.
        compressor: A name or an object, as for `register_compression`.
        synchronizer: A name or an object, as for `register_synchronizer`.
        experiment: Any JSON value that names the experiment, such as `{"fold": 2}`. A checkpoint
            with another value is refused. Code and data files are not compared.
        resume_from_checkpoint: True resumes from the newest sound checkpoint in `output_dir`, if
            there is one, or loads the result of a run that has ended. False and None start at step
            0, and a path names a checkpoint. With any of them, an automatic restart continues what
            its own job has saved.
        ignore_keys_for_eval: Passed to `trainer.train`.

    Returns:
        The result of `trainer.train`. With a method on several ranks, `metrics` also holds this
        rank's `sent_bytes` for training, its `total_sent_bytes` with saves and evaluations, and the
        `dense_bytes` that plain DDP or HSDP would have sent.

    Raises:
        UsageError: If the ranks would train independently, or a method is given for a sharded
            model that is not FSDP2 with replicas.
        Damaged: If the named checkpoint is incomplete.
        Mismatch: If the checkpoint has another `experiment`, other data or another model, or is of
            a finished run with other training settings.
        Diverged: If a save finds NaN in a trained parameter or in its optimizer state.
        SaveFailed: If another job writes in `output_dir`.
        SystemExit: After a stop, with code 75 (run the job again) or 76.

    Example:
        `train(trainer, compressor="int8")`
    """
    granted_gpus.check()
    method = _make_method(compressor, synchronizer)
    _check_trainer(trainer, has_method=method != (None, None))
    check_name(experiment)
    callback = _add_callback(trainer, method)
    with OutputDir(trainer.args) as output:
        start = plan_start(trainer, method, name=experiment, request=resume_from_checkpoint)
        result = callback.run(start, output, ignore_keys_for_eval)
    note_result(trainer.args.output_dir, trainer.is_world_process_zero())
    _add_traffic(result, trainer, callback)
    return result


def synchronize(trainer: Trainer) -> None:
    """End the round of local steps, so that a callback finds the same weights on all ranks.

    All ranks must call it in the same event.
    It does nothing unless `train` has given `trainer` a synchronizer.

    Args:
        trainer: The `Trainer` that was passed to `train`.

    Raises:
        UsageError: If `trainer` is not a `Trainer`.

    Example:
        ```python
        class Prune(TrainerCallback):
            def on_step_end(self, args, state, control, model, **kwargs):
                if state.global_step % 1000 == 0:
                    synchronize(trainer)
                    prune_smallest_weights(model)
        ```
    """
    if not isinstance(trainer, Trainer):
        name = type(trainer).__name__
        raise UsageError(f"synchronize() takes a transformers.Trainer, not {name!r}")
    for callback in trainer.callback_handler.callbacks:
        if isinstance(callback, Callback) and callback.method is not None:
            callback.method.synchronize()


def _make_method(
    compressor: CompressorArgument, synchronizer: SynchronizerArgument | None
) -> tuple[Any, Any]:
    """Return the compressor and the synchronizer as objects. Dense training has neither."""
    synchronizer = synchronizers.made("bsp" if synchronizer is None else synchronizer)
    within_job(synchronizer, "Transformers' Trainer")
    return compressors.make_compressor(compressor), synchronizer


def _check_trainer(trainer: Trainer, has_method: bool) -> None:
    """Raise UsageError if the Trainer's configuration cannot work."""
    if not isinstance(trainer, Trainer):
        raise UsageError(f"train() takes a transformers.Trainer, not {type(trainer).__name__!r}")
    size = max(launch.identity().size, int(launch.torch_variables().get("WORLD_SIZE", 1)))
    if size > 1 and trainer.args.world_size == 1:
        raise UsageError(
            f"{size} ranks were started, but Trainer is not distributed, so each would train its "
            "own model; without a GPU, pass use_cpu=True to TrainingArguments"
        )
    if has_method:
        _check_has_replicas(trainer)
    if trainer.args.save_only_model:
        raise UsageError(
            "save_only_model=True leaves the optimizer out of checkpoints, so a stopped run could "
            "not resume; remove it, and use save_total_limit to save space"
        )


def _check_has_replicas(trainer: Trainer) -> None:
    """Raise UsageError if Trainer shards the model, except with FSDP2 in several replicas."""
    if uses_fsdp2(trainer):
        layout = getattr(trainer.accelerator, "parallelism_config", None)
        if layout is None or layout.dp_replicate_size == 1:
            raise UsageError(
                "a compressor or synchronizer works between replicas, but FSDP2 shards one model "
                "over all ranks; pass parallelism_config=ParallelismConfig(dp_replicate_size="
                "NODES, dp_shard_size=RANKS_PER_NODE) to TrainingArguments"
            )
    elif trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        name = "fsdp" if trainer.is_fsdp_enabled else "deepspeed"
        raise UsageError(
            "a compressor or synchronizer needs DDP or version 2 of FSDP; remove "
            f"{name}= from TrainingArguments, or call train(trainer) without a method"
        )


def _add_callback(trainer: Trainer, method: tuple[Any, Any]) -> Callback:
    """Return our callback. A model keeps its hook, so a second call keeps the callback."""
    compressor, synchronizer = method
    callback: Any = trainer.pop_callback(Callback)
    if callback is None:
        callback = Callback(trainer, compressor=compressor, synchronizer=synchronizer)
    trainer.add_callback(callback)
    if method != callback.options:
        raise UsageError(
            f"this Trainer already has the compressor and synchronizer {callback.options}, and "
            f"cannot change them to {method}; create a new Trainer"
        )
    return callback


def _add_traffic(result: TrainOutput, trainer: Trainer, callback: Callback) -> None:
    """Add the bytes that the method has sent, if there is one on several ranks."""
    has_method = callback.options != (None, None)
    if callback.method is not None:
        traffic = callback.method.traffic
        result.metrics.update(
            sent_bytes=traffic.sent, dense_bytes=traffic.dense, total_sent_bytes=traffic.total
        )
    elif has_method and trainer.args.world_size > 1:  # there was nothing to train
        result.metrics.update(sent_bytes=0, dense_bytes=0, total_sent_bytes=0)
