"""Compression, local SGD, preemption and resuming for the `Trainer` of Hugging Face Transformers.

The method's state is stored in the optimizer's state dict, so Trainer itself writes it into every
checkpoint: before `trainer_state.json`, its last file, and before it deletes older checkpoints.
"""

from __future__ import annotations

import json
import re
import sys
import time
import zipfile
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

from mpitrain import compressors, synchronizers
from mpitrain.checkpoint import fence
from mpitrain.comm.stopping import StopMonitor
from mpitrain.errors import Damaged, SaveFailed, UsageError
from mpitrain.optim.ddp import DDPState, register_synchronizer
from mpitrain.runtime import launch, steps
from mpitrain.utils import filesystem
from mpitrain.utils.user_code import warn

try:
    from safetensors import SafetensorError, safe_open
    from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState
    from transformers.trainer_utils import TrainOutput
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"mpitrain.transformers needs the package {error.name!r}; install mpitrain with the extra "
        "[transformers], or run: pip install transformers accelerate",
        name=error.name,
    ) from error

__all__ = ["train"]

TRAINER_STATE, OPTIMIZER = "trainer_state.json", "optimizer.pt"
TORCH_FILES = OPTIMIZER, "scheduler.pt", "scaler.pt", "rng_state*.pth", "pytorch_model*.bin"
KEY = "mpitrain"  # of the method's state in the optimizer's state dict


def train(
    trainer: Trainer,
    *,
    compressor: Any = None,
    synchronizer: Any = None,
    resume_from_checkpoint: bool | str | Path | None = True,
    ignore_keys_for_eval: list[str] | None = None,
) -> TrainOutput:
    """Run `trainer.train()` with a compressor or synchronizer, preemption and automatic resume.

    All ranks must call it. Before the time limit, on a signal or on `mpitrain jobs stop`, it saves
    a checkpoint and exits the process, so the code after it only sees a finished model.

    Args:
        trainer: A `Trainer`, or an instance of a subclass.
        compressor: A name or an object, as for `register_compression`.
        synchronizer: A name or an object, as for `register_synchronizer`.
        resume_from_checkpoint: True resumes from the newest complete checkpoint in `output_dir`,
            if there is one. False starts at step 0. A path names a checkpoint.
        ignore_keys_for_eval: Passed to `trainer.train`.

    Returns:
        The result of `trainer.train`. With a method on several ranks, `metrics` also holds this
        rank's `sent_bytes` and the `dense_bytes` that plain DDP would have sent.

    Raises:
        UsageError: If the ranks would train independently, or the model is sharded and a method
            is given.
        Damaged: If the named checkpoint is incomplete.
        SystemExit: After a stop, with code 75 (run the job again) or 76.

    Example:
        `train(trainer, compressor="int8")`
    """
    synchronizer = synchronizers.made("bsp" if synchronizer is None else synchronizer)
    method = compressors.make_compressor(compressor), synchronizer
    _check(trainer, has_method=method != (None, None))
    # A DDP model keeps its hook, so a second call keeps the callback. It must be the last one, to
    # see the saves and evaluations that the others request.
    callback: Any = trainer.pop_callback(_Callback) or _Callback(trainer, *method)
    trainer.add_callback(callback)
    if method != callback.method:
        raise UsageError(
            f"this Trainer already has the compressor and synchronizer {callback.method}, and "
            f"DDP cannot change them to {method}; create a new Trainer"
        )
    checkpoint = callback.checkpoint = _choose_checkpoint(trainer, resume_from_checkpoint)
    if checkpoint:
        _print(trainer, f"resuming from {checkpoint}")
    result = trainer.train(checkpoint, ignore_keys_for_eval=ignore_keys_for_eval)
    if callback.hook is not None:
        traffic = callback.hook.traffic
        result.metrics.update(sent_bytes=traffic.sent, dense_bytes=traffic.dense)
    return result


def _print(trainer: Trainer, text: str) -> None:
    if trainer.is_world_process_zero():
        print(f"mpitrain: {text}", file=sys.stderr)


def _check(trainer: Trainer, has_method: bool) -> None:
    """Raise UsageError if the Trainer's configuration cannot work."""
    if not isinstance(trainer, Trainer):
        raise UsageError(f"train() takes a transformers.Trainer, not {type(trainer).__name__!r}")
    size = max(launch.identity().size, int(launch.torch_variables().get("WORLD_SIZE", 1)))
    if size > 1 and trainer.args.world_size == 1:
        raise UsageError(
            f"{size} ranks were started, but Trainer is not distributed, so each would train its "
            "own model; without a GPU, pass use_cpu=True to TrainingArguments"
        )
    if has_method and (trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled):
        name = "fsdp" if trainer.is_fsdp_enabled else "deepspeed"
        raise UsageError(
            f"a compressor or synchronizer needs DDP, but this Trainer uses {name}; remove "
            f"{name}= from TrainingArguments, or call train(trainer) without a method"
        )
    if trainer.args.save_only_model:
        raise UsageError(
            "save_only_model=True leaves the optimizer out of checkpoints, so a stopped run could "
            "not resume; remove it, and use save_total_limit to save space"
        )


def _find_ddp(trainer: Trainer, has_method: bool) -> DistributedDataParallel | None:
    """Return the DDP model; None in a single process, or if the model is sharded."""
    for module in trainer.model_wrapped.modules():  # torch.compile wraps the DDP model
        if isinstance(module, DistributedDataParallel):
            return module
    if trainer.args.world_size == 1:
        return None
    dtensors = any(isinstance(each, DTensor) for each in trainer.model_wrapped.parameters())
    if trainer.accelerator.distributed_type.startswith("MULTI_") and not dtensors:
        raise UsageError(
            "Trainer has not wrapped the model in DDP, so each rank would train its own. This "
            "happens after trainer.evaluate() or predict(): pass eval_on_start=True instead"
        )
    if has_method:
        raise UsageError(
            "a compressor or synchronizer needs DDP, but this model is sharded; load it whole, or "
            "call train(trainer) without a method"
        )
    return None


def _choose_checkpoint(trainer: Trainer, request: bool | str | Path | None) -> str | None:
    """Return the checkpoint to resume from, or None. Collective: only rank 0 reads the folders."""
    if not request:
        return None
    found: list[Any] = [None]
    if trainer.is_world_process_zero():
        if request is True:
            found = [_newest_checkpoint(Path(str(trainer.args.output_dir)))]
        elif defect := _find_defect(Path(request)):
            found = [Damaged(f"cannot resume from {str(request)!r}: {defect}; name another one")]
        else:
            found = [str(request)]
    if trainer.args.world_size > 1:
        dist.broadcast_object_list(found)
    if isinstance(found[0], Damaged):
        raise found[0]
    return found[0]


def _newest_checkpoint(output_dir: Path) -> str | None:
    """Return the complete checkpoint with the highest step, and warn about newer ones."""
    folders = {
        int(match[1]): folder
        for folder in (output_dir.iterdir() if output_dir.exists() else ())
        if (match := re.fullmatch(r"checkpoint-(\d+)", folder.name)) and folder.is_dir()
    }
    unfinished = None
    for step, folder in sorted(folders.items(), reverse=True):
        if defect := _find_defect(folder):
            warn(f"skipping the incomplete checkpoint {str(folder)!r}: {defect}")
        elif _saving_marker(output_dir, step).exists():
            warn(f"{str(folder)!r} may lack a rank's random generators: its save did not finish")
            unfinished = unfinished or str(folder)
        else:
            return str(folder)
    return unfinished  # better than step 0: Trainer may have deleted the older ones


def _saving_marker(output_dir: str | Path, step: int) -> Path:
    """Return the file that exists until all ranks have saved. Trainer does not wait for them."""
    return Path(output_dir, f".saving-{step}")


def _find_defect(checkpoint: Path) -> str:
    """Return why a checkpoint is incomplete, or ''. I/O errors are raised: they are not damage."""
    try:
        json.loads((checkpoint / TRAINER_STATE).read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return f"it has no {TRAINER_STATE}"
    except ValueError:
        return f"its {TRAINER_STATE} is truncated"
    for path in (path for pattern in TORCH_FILES for path in checkpoint.glob(pattern)):
        with path.open("rb") as file:  # each rank writes its own RNG state, perhaps after rank 0
            if not zipfile.is_zipfile(file):
                return f"its {path.name} is truncated"
    for path in checkpoint.glob("*.safetensors"):
        try:
            safe_open(path, "pt")  # compares the header with the file's size
        except SafetensorError:
            return f"its {path.name} is truncated"
    return ""


def _read_method_state(checkpoint: str) -> dict[str, Any] | None:
    """Return the method's state in a checkpoint, without reading the optimizer's tensors."""
    path = Path(checkpoint, OPTIMIZER)
    if not path.exists():
        return None
    return torch.load(path, map_location="cpu", weights_only=True, mmap=True).get(KEY)


def _saves_if_best(args: Any, control: TrainerControl) -> bool:
    """Return whether the coming evaluation decides on a save, whatever `should_save` says."""
    return control.should_evaluate and args.save_strategy == "best"


class _Callback(TrainerCallback):
    """Registers the method, synchronizes the replicas when Trainer needs one model, and stops."""

    def __init__(self, trainer: Trainer, compressor: Any, synchronizer: Any) -> None:
        self.method = compressor, synchronizer
        self.checkpoint: str | None = None  # Trainer does not pass it to callbacks
        self.hook: DDPState | None = None
        self._trainer = trainer
        self._ddp: DistributedDataParallel | None = None
        self._unsaved: dict[str, Any] | None = None  # the method's state, until Trainer takes it
        self._monitor: Any = None  # a StopMonitor during training
        self._stopping = False
        self._log_due = False  # other calls of on_log may come on one rank only
        self._save_began = 0.0  # includes an evaluation before the save, as a stop would
        self._final_buffers: list[torch.Tensor] | None = None  # see _undo_step

    def on_train_begin(self, args: Any, state: TrainerState, control: Any, **kwargs: Any) -> None:
        if state.global_step and self.checkpoint is None:
            raise UsageError("resume with train(trainer, ...): trainer.train() omits method state")
        self._stopping, self._final_buffers = False, None
        self._monitor = self._monitor or StopMonitor()  # auto_find_batch_size begins again
        steps.note_loaded(state.global_step)
        if state.global_step:
            self._monitor.resumed(state.global_step)
        if state.global_step >= state.max_steps:
            _print(self._trainer, f"nothing to train: the checkpoint has {state.global_step} steps")
            self._final_buffers = [buffer.clone() for buffer in kwargs["model"].buffers()]
            return
        self._register(kwargs["optimizer"].optimizer)
        saved = _read_method_state(self.checkpoint) if self.checkpoint else None
        if self.hook is not None and saved is not None:
            self.hook.load_state_dict(saved)
        elif self.checkpoint and self.hook is not None:
            self._warn(f"{self.checkpoint!r} has no method state; the method starts from zero")
        elif saved is not None:
            self._warn(f"dropping the method state in {self.checkpoint!r}: no method is active")

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self._final_buffers is not None:
            kwargs["model"].zero_grad(set_to_none=True)

    def on_step_end(
        self, args: Any, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if self._final_buffers is not None:
            self._undo_step(state, control, kwargs["model"])
            return
        steps.note_step(state.global_step)
        if self._stopping and args.save_strategy == "best":
            control.should_evaluate = False  # an evaluation has cancelled the last step's save
        self._stopping = not control.should_training_stop and self._monitor.should_stop()
        # After an epoch's last step, stop in on_epoch_end: a resumed run would skip that event.
        if self._stopping and not float(state.epoch).is_integer():
            control.should_save = True
        self._prepare(args, state, control)

    def on_epoch_end(
        self, args: Any, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if self._final_buffers is not None:
            control.should_save = control.should_evaluate = control.should_log = False
            return
        control.should_save |= self._stopping
        self._prepare(args, state, control)

    def on_log(self, args: Any, state: TrainerState, control: Any, **kwargs: Any) -> None:
        if self._log_due:  # another callback may just have requested a save or an evaluation
            self._log_due = False
            self._synchronize(args, state, control)

    def on_evaluate(self, args: Any, state: TrainerState, control: Any, **kwargs: Any) -> None:
        if self._monitor is not None and control.should_save:
            self._synchronize(args, state, control)

    def on_save(self, args: Any, state: TrainerState, control: Any, **kwargs: Any) -> None:
        if args.should_save and self._unsaved is not None:
            raise SaveFailed(
                f"checkpoint {state.global_step} lacks the method's state: the optimizer's "
                "state_dict() does not call that of torch.optim.Optimizer; use another optimizer"
            )
        self._unsaved = None
        self._trainer.accelerator.wait_for_everyone()  # for rank 0's files
        if args.should_save:
            _saving_marker(args.output_dir, state.global_step).unlink(missing_ok=True)
        self._monitor.saved(state.global_step, time.monotonic() - self._save_began)
        # Exit here: the end of train() may load the best model and delete this checkpoint.
        if self._stopping and not control.should_training_stop:
            monitor, self._monitor = self._monitor, None
            monitor.close()
            _print(self._trainer, f"{monitor.outcome.why}; saved after step {state.global_step}")
            sys.exit(monitor.exit_code)

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._monitor.saved(state.global_step)  # progress, even with save_strategy="no"
        self._monitor.finished()
        self.checkpoint = self._monitor = self._unsaved = None

    def _register(self, optimizer: torch.optim.Optimizer) -> None:
        """Install the method on the DDP model that Trainer has just created or reused."""
        compressor, synchronizer = self.method
        trainer, has_method = self._trainer, self.method != (None, None)
        ddp = _find_ddp(trainer, has_method)
        if not has_method:
            return
        if ddp is None:
            self._warn("the compressor and synchronizer are not used in a single process")
        elif ddp is self._ddp and self.hook is not None:
            # The weights may have been replaced, as by the best model. That is no local update.
            self.hook.load_state_dict(self.hook.state_dict())
        else:
            self._ddp, scaler = ddp, trainer.accelerator.scaler
            self.hook = register_synchronizer(
                ddp, optimizer, synchronizer or "bsp", compressor=compressor, scaler=scaler
            )
            optimizer.register_state_dict_post_hook(self._add_method_state)

    def _prepare(self, args: Any, state: TrainerState, control: TrainerControl) -> None:
        """Get ready for what follows a step or an epoch: Trainer logs, evaluates, then saves."""
        self._save_began, self._log_due, self._unsaved = time.monotonic(), control.should_log, None
        if control.should_save and args.should_save and not _saves_if_best(args, control):
            fence.check(f"save checkpoint-{state.global_step}")
            # An older run's file would make this folder look complete while it is overwritten.
            folder = Path(args.output_dir, f"checkpoint-{state.global_step}")
            (folder / TRAINER_STATE).unlink(missing_ok=True)
            folder.parent.mkdir(parents=True, exist_ok=True)
            filesystem.replace_file(_saving_marker(args.output_dir, state.global_step), b"")
        self._synchronize(args, state, control)

    def _synchronize(self, args: Any, state: TrainerState, control: TrainerControl) -> None:
        """Make the replicas equal if Trainer is about to save, evaluate or finish."""
        if self.hook is None:
            return
        ends = control.should_training_stop or (state.epoch or 0) >= state.num_train_epochs
        if self._unsaved is None and (control.should_save or _saves_if_best(args, control)):
            self._unsaved = self.hook.full_state_dict()
        if control.should_evaluate or ends:
            self.hook.synchronize()

    def _add_method_state(self, optimizer: Any, state_dict: dict[str, Any]) -> None:
        if self._unsaved is not None:
            state_dict[KEY], self._unsaved = self._unsaved, None

    def _undo_step(self, state: TrainerState, control: TrainerControl, model: Any) -> None:
        """Cancel the extra step that Trainer takes when it resumes from its final checkpoint."""
        for buffer, final in zip(model.buffers(), self._final_buffers or (), strict=True):
            buffer.copy_(final)
        state.global_step -= 1
        control.should_save = control.should_evaluate = control.should_log = False

    def _warn(self, text: str) -> None:
        if self._trainer.is_world_process_zero():
            warn(text)
