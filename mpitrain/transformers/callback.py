"""The callback that runs a method, evaluations, saves and stops in Trainer's loop.

Trainer sends its events in this order, and `Callback` is the last to get each of them:

    on_train_begin    registers the method, and resumes (`Callback._resume`)
    on_step_end       asks whether to stop, and prepares what Trainer does next
      on_log          prepares what another callback has requested in this event
      on_evaluate     prepares a save that depends on the metrics
      (the save)      is refused if it holds NaN; see `Callback._save`
      on_save         completes the checkpoint, and exits if the run is to stop
    on_epoch_end      prepares likewise, and the same three events may follow
    on_train_end      averages the weights that callbacks have written

After a step or an epoch, Trainer logs, evaluates and then saves. No event marks the end of that,
and one evaluation may call `on_evaluate` several times. The model therefore holds the replicas'
mean until the next event of the training loop.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState
from transformers.trainer_utils import SaveStrategy, TrainOutput

from mpitrain import trace
from mpitrain.checkpoint.adapter_nan import diverged, find_nan
from mpitrain.checkpoint.contents import rng
from mpitrain.checkpoint.contents.hyperparameters import Hyperparameters
from mpitrain.checkpoint.finished_runs import note_requeue
from mpitrain.checkpoint.settings import summarize
from mpitrain.comm.replicas import average_differing
from mpitrain.comm.stopping import begin_training
from mpitrain.errors import SaveFailed, UsageError
from mpitrain.optim.hooks.ddp import register_synchronizer
from mpitrain.optim.lookup import method_of
from mpitrain.optim.method.method import Method
from mpitrain.runtime import launch, steps
from mpitrain.runtime.preemption import resumes
from mpitrain.runtime.preemption.lifecycle import REQUEUE
from mpitrain.transformers import checkpoints, internals
from mpitrain.transformers.output_dir import OutputDir
from mpitrain.transformers.resume import Start, export_state, restore_state, say, stream_position
from mpitrain.utils.dtensors import reshard, shard_of
from mpitrain.utils.log import get_logger
from mpitrain.utils.private_names import is_available, require
from mpitrain.utils.subclasses import has_mean, values_of
from mpitrain.utils.torch_compat import unwrapped_name

LOG = get_logger(__name__)
WEIGHT_METHODS = internals.LOAD_MODEL, internals.LOAD_BEST_MODEL


class _NothingToTrain(Exception):
    """Leaves `trainer.train` once it has loaded a finished run; it would take one more step."""


class Callback(TrainerCallback):
    """The last callback, which sees the saves and evaluations that the others request."""

    def __init__(self, trainer: Trainer, compressor: Any, synchronizer: Any) -> None:
        self.options = compressor, synchronizer
        self.method: Method | None = None  # once it is registered
        self._trainer = trainer
        self._start = Start({})
        self._output: OutputDir | None = None  # during `run`
        self._model: torch.nn.Module | None = None  # the DDP or FSDP2 model
        self._unsaved: dict[str, Any] | None = None  # the method's state, until Trainer takes it
        self._ending: Any = None  # an Ending during training
        self._is_save_due = False  # `mpitrain jobs save-now` has asked for one
        self._stopping = False  # the ranks have agreed to stop after this step
        self._exits_on_save = False  # the save for that stop is the next one
        self.stopped_by_loop = False  # should_training_stop was set after a step or an epoch
        self._log_due = False  # other calls of on_log may come on one rank only
        self._metrics_due = 0  # calls of on_evaluate that may still bring the best model's metric
        self._saved_at = -1  # the step
        self._save_began = 0.0  # includes an evaluation before the save, as a stop would
        self._writing_began = 0.0  # after that evaluation
        self._evaluation = ExitStack()  # holds the replicas' mean in the model
        self._overrides = ExitStack()  # undoes `_override`
        self._generators: Any = None  # as they were before the evaluation that is going on
        trainer.callback_handler.callbacks.insert(0, _FirstCallback(trainer, self))
        self._wrap_methods(trainer)

    def _wrap_methods(self, trainer: Trainer) -> None:
        """Wrap the methods of Trainer for which no event comes at the right time."""
        is_available(internals.RESUMING)  # say now, and not at the next start, that it is not
        require(internals.SAVING)
        wrappers: dict[str, Any] = {
            internals.LOAD_STATE: self._find_position,
            internals.LOAD_OPTIMIZER: self._load_optimizer,
            internals.SAVE: self._save,
        }
        if not trainer.is_fsdp_enabled:
            wrappers |= dict.fromkeys(WEIGHT_METHODS, partial(_load_renamed, trainer))
        for name, wrapper in wrappers.items():
            if hasattr(trainer, name):
                setattr(trainer, name, partial(wrapper, getattr(trainer, name)))

    # -- one call of `train` ---------------------------------------------------------------------

    def run(
        self, start: Start, output: OutputDir, ignore_keys_for_eval: list[str] | None
    ) -> TrainOutput:
        """Call `trainer.train`, and save the result if the run has ended. Collective."""
        trainer = self._trainer
        self._start, self._output = start, output
        folder = None
        if start.saved is not None:
            require(internals.RESUMING)
            folder = str(start.saved.folder)
            say(trainer, f"resuming from {folder}")
        try:
            with self._evaluation, self._overrides:
                result = trainer.train(folder, ignore_keys_for_eval=ignore_keys_for_eval)
        except _NothingToTrain:
            final_metrics = None if start.saved is None else start.saved.record.get("metrics")
            return self._end_without_training(final_metrics)
        finally:
            self._forget_start()
        can_save_model = self._model is not None or trainer.args.world_size == 1
        if can_save_model and not self._is_paused(start) and not launch.is_measuring():
            export_state(trainer, start.record | {"ended": True})
            self._save_final(output, start, result.metrics)
        return result

    def _save_final(self, output: OutputDir, start: Start, metrics: dict[str, float]) -> None:
        """Save the result. Its model may be the best one, so the optimizer's state is no matter."""
        trainer = self._trainer
        if found := find_nan(trainer.model):
            save = partial(checkpoints.save_model, trainer)
            self._keep_diverged(output, found, checkpoints.FINAL, save)
        try:
            output.prepare(checkpoints.FINAL, start.own)
            checkpoints.save_final(trainer, metrics)
        except Exception as error:  # the program may have its own way to save the trained model
            folder = str(Path(trainer.args.output_dir, checkpoints.FINAL))
            LOG.warning("cannot save %r, so another start may train again: %s", folder, error)
        trainer.accelerator.wait_for_everyone()

    def _forget_start(self) -> None:
        self._start = Start({})
        self._output = None
        self._generators = None
        if self._ending is not None:  # after an error; other ranks may be elsewhere
            self._ending.abort_training()
            self._ending = None

    def _is_paused(self, start: Start) -> bool:
        """Return whether a callback has saved and stopped, as at a time budget, to go on later."""
        state = self._trainer.state
        has_saved_this_step = self._saved_at == state.global_step
        has_steps_left = state.global_step < state.max_steps
        return has_saved_this_step and has_steps_left and not start.record["ended"]

    def _end_without_training(self, final_metrics: dict[str, float] | None) -> TrainOutput:
        trainer = self._trainer
        state = trainer.state
        text = f"nothing to train: the checkpoint has {state.global_step} steps"
        if state.global_step < state.max_steps:
            text += " and has stopped early; to continue, name a checkpoint"
        say(trainer, f"{text}; resume_from_checkpoint=False starts a new run")
        metrics = final_metrics or {"train_loss": 0.0, "train_runtime": 0.0, "epoch": state.epoch}
        if not final_metrics and _loads_best(trainer):
            getattr(trainer, internals.LOAD_BEST_MODEL)()
        with _keep_weights(trainer.model):  # a callback's moving average has seen no step
            trainer.callback_handler.on_train_end(trainer.args, state, trainer.control)
        trainer.is_in_train = False
        return TrainOutput(state.global_step, metrics.get("train_loss", 0.0), metrics)

    # -- starting and resuming -------------------------------------------------------------------

    def _find_position(self, load_state: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Return the epoch and the batches to skip. Trainer assumes a stream's first pass."""
        position = load_state(*args, **kwargs)
        trainer = self._trainer
        is_stream = trainer.state.num_train_epochs == sys.maxsize  # the data has no length
        if not is_stream or trainer.args.ignore_data_skip:
            return position
        saved = self._start.saved
        if saved is None or not saved.epoch:  # no batch has been read
            return position
        if not saved.stream_steps:  # the saved run's data had a length
            return position
        return stream_position(saved, trainer.args.gradient_accumulation_steps)

    def _load_optimizer(self, load: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Load the optimizer and the scheduler, but keep the settings that the user has edited."""
        trainer, start = self._trainer, self._start
        before = _hyperparameters(trainer)
        load(*args, **kwargs)
        if start.saved is None or start.finished:
            return
        records = start.saved.record.get("settings")
        before.apply_edits(records, bool(start.edits), warns=trainer.is_world_process_zero())
        if start.edits:
            say(trainer, f"continuing with edited settings: {summarize(start.edits)}")

    def on_train_begin(self, args: Any, state: TrainerState, control: Any, **kwargs: Any) -> None:
        saved = self._start.saved
        if state.global_step and saved is None:
            raise UsageError("resume with train(trainer, ...): trainer.train() omits method state")
        self._watch_for_stops(state)
        if saved is None:
            export_state(self._trainer, self._start.record)
            self._register(kwargs["optimizer"])
        else:
            self._resume(saved, state, kwargs["optimizer"])
        if args.eval_on_start:
            self._begin_evaluation()

    def _watch_for_stops(self, state: TrainerState) -> None:
        """Forget the stops and saves of an earlier call, and watch for requests to stop."""
        self._stopping = False
        self._exits_on_save = False
        self.stopped_by_loop = False
        self._saved_at = -1
        if self._ending is None:  # auto_find_batch_size begins again
            self._ending = begin_training()
        steps.note_loaded(state.global_step)

    def _resume(self, saved: checkpoints.Saved, state: TrainerState, optimizer: Any) -> None:
        """Complete the resume, once Trainer has loaded the weights, its state and the optimizer."""
        start = self._start
        restore_state(self._trainer, start)
        self._note_resume(saved, state.global_step)
        self._override("eval_on_start", False)  # early stopping would count it
        if start.finished and saved.folder.name == checkpoints.FINAL:  # it has no method state
            raise _NothingToTrain
        self._register(optimizer)
        self._load_method_state(saved)
        if start.finished or state.global_step >= state.max_steps:
            raise _NothingToTrain

    def _note_resume(self, saved: checkpoints.Saved, step: int) -> None:
        """Record the step for the parts that check whether restarts make progress."""
        self._ending.resumed(step)
        if self._trainer.is_world_process_zero():
            resumes.note_load(saved.folder.parent, step, is_newest=self._start.is_newest)

    def _register(self, accelerated_optimizer: Any) -> None:
        """Install the method on the model that Trainer has just created or reused."""
        trainer = self._trainer
        optimizer = accelerated_optimizer.optimizer
        compressor, synchronizer = self.options
        has_method = self.options != (None, None)
        model = trainer.model if checkpoints.uses_fsdp2(trainer) else _find_ddp(trainer, has_method)
        if not has_method:
            self._model = model
        elif model is None:
            self._log("the compressor and synchronizer are not used in a single process")
        elif model is self._model and self.method is not None:
            # The weights may have been replaced, as by the best model. That is no local update.
            self.method.load_state_dict(self.method.own_state())
        else:
            self._model = model
            scaler = trainer.accelerator.scaler
            state = register_synchronizer(
                model, optimizer, synchronizer or "bsp", compressor=compressor, scaler=scaler
            )
            self.method = method_of(state)
            self.method.exit_check.disable()
            optimizer.register_state_dict_post_hook(self._add_method_state)

    def _load_method_state(self, saved: checkpoints.Saved) -> None:
        """Load it from the optimizer's file, or with FSDP2 from a folder of its own."""
        name = str(saved.folder)
        method_state = checkpoints.read_method_state(saved.folder)
        is_sharded = (saved.folder / checkpoints.KEY).is_dir()
        if self.method is None:
            if is_sharded or method_state is not None:
                self._log(f"dropping the method state in {name!r}: no method is active")
            return
        if method_state is not None:
            with self.method.keeping_pieces():
                self.method.load_state_dict(method_state)
            return
        is_loaded = False
        if is_sharded:
            is_loaded = checkpoints.load_sharded_method(self.method, saved.folder)
        if not is_loaded:
            self._log(f"{name!r} has no method state; the method starts from zero")

    # -- the events of the loop ------------------------------------------------------------------

    def on_step_end(
        self, args: Any, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        steps.note_step(state.global_step)
        self.note_epoch_end(control.should_epoch_stop)
        if control.should_training_stop:
            self._stopping = False
        else:
            self._stopping = self._ending.should_stop()
            self._is_save_due |= self._ending.should_save()
        # After an epoch's last step, stop in on_epoch_end: a resumed run would skip that event.
        ends_epoch = float(state.epoch).is_integer()
        if ends_epoch and (self._stopping or self._is_save_due or args.save_strategy == "epoch"):
            self._collect_method_state()  # so that an evaluation sees what will be saved
        self._prepare(args, state, control, can_save=not ends_epoch)

    def note_epoch_end(self, ended: bool) -> None:
        if self._start.record:
            self._start.record["epoch_ended"] = ended

    def on_epoch_end(
        self, args: Any, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._prepare(args, state, control, can_save=True)
        # With a limit of 1, Trainer ends by deleting all checkpoints but the best. Before our first
        # save, those of another run may be among them.
        if (self._saved_at < 0 and not control.should_save) or launch.is_measuring():
            self._override("save_total_limit", None)

    def on_log(self, args: Any, state: TrainerState, control: Any, **kwargs: Any) -> None:
        if self._log_due:  # another callback may just have requested a save or an evaluation
            self._log_due = False
            self._follow_requests(args, state, control)

    def on_evaluate(self, args: Any, state: TrainerState, control: Any, **kwargs: Any) -> None:
        if self._ending is None:  # an evaluation outside training
            return
        self._writing_began = time.monotonic()
        if self._generators is not None:
            rng.restore(self._generators)
        if args.save_strategy == "best":
            if self._metrics_due:
                self._begin_save_if_best(args, state, kwargs["metrics"])
        elif control.should_save:
            self._collect_method_state()
        self._notice_end(state, control)

    def on_save(self, args: Any, state: TrainerState, control: Any, **kwargs: Any) -> None:
        self._complete_save(args, state.global_step)
        trace.add("checkpoint", self._writing_began, time.monotonic())
        self._note_save(args, state.global_step)
        # Exit here: the end of train() may load the best model and delete this checkpoint.
        if self._exits_on_save and not control.should_training_stop:
            self._exit(state.global_step)

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._average_written_weights()
        self._ending.saved(state.global_step)  # progress, even with save_strategy="no"
        self._ending.end_training(finished=True)
        self._ending = None
        self._unsaved = None

    def _average_written_weights(self) -> None:
        """With local steps, callbacks may have written each rank's own weights into the model."""
        _, synchronizer = self.options
        if self.method is None or self._model is None or synchronizer is None:
            return
        if names := average_differing(_replicated_weights(self._model), self.method.comm):
            self._log(f"averaged {len(names)} tensors, such as {names[0]!r}, after training")

    # -- evaluating, saving and stopping ---------------------------------------------------------

    def _prepare(self, args: Any, state: TrainerState, control: Any, can_save: bool) -> None:
        """Get ready for what follows a step or an epoch. `can_save`: on a request from outside."""
        self._overrides.close()
        self._save_began = self._writing_began = time.monotonic()
        self._log_due = control.should_log
        self._unsaved = None
        self.stopped_by_loop = control.should_training_stop
        self._exits_on_save = can_save and self._stopping
        if can_save and (self._stopping or self._is_save_due):
            self._is_save_due = False
            control.should_save = True
            if args.save_strategy == "best":  # a worse metric would cancel the save
                self._override("save_strategy", SaveStrategy.STEPS)
        self._follow_requests(args, state, control)

    def _follow_requests(self, args: Any, state: TrainerState, control: TrainerControl) -> None:
        """Begin the save and the evaluation that `control` asks for.

        With `save_strategy="best"`, the metrics of the evaluation decide whether Trainer saves.
        """
        if launch.is_measuring() and not self._exits_on_save:
            control.should_save = False  # or other callbacks would look for the checkpoint
        if control.should_evaluate and args.save_strategy == "best":
            datasets = self._trainer.eval_dataset
            self._metrics_due = len(datasets) if isinstance(datasets, dict) else 1
        elif control.should_save:
            self._collect_method_state()
        self._notice_end(state, control)
        if control.should_evaluate:
            self._begin_evaluation()

    def _notice_end(self, state: TrainerState, control: TrainerControl) -> None:
        """Record a stop that a metric has caused, and end the last round."""
        is_stopped_by_metric = control.should_training_stop and not self.stopped_by_loop
        if is_stopped_by_metric and self._start.record:
            self._start.record["ended"] = True
        ends_run = control.should_training_stop or (state.epoch or 0) >= state.num_train_epochs
        if ends_run and self.method is not None:
            self.method.synchronize()

    def _begin_evaluation(self) -> None:
        if self.method is not None and self._generators is None:
            self._generators = rng.capture()
            self._evaluation.enter_context(self.method.averaged_model())

    def end_evaluation(self, keep_weights: bool = False) -> None:
        """Give each rank its replica back, if the model holds their mean. Collective."""
        if self._generators is not None:
            self._generators = None
            weights = _keep_weights(self._trainer.model) if keep_weights else nullcontext()
            with weights, rng.preserved():  # the next batch has been drawn
                self._evaluation.close()

    def _begin_save_if_best(self, args: Any, state: TrainerState, metrics: dict[str, Any]) -> None:
        """Foresee whether Trainer will save a new best model.

        Each evaluation dataset has its own `on_evaluate`, and one of them brings the metric. If
        none does, a subclass adds it later, so Trainer may save.
        """
        self._metrics_due -= 1
        value = metrics.get("eval_" + args.metric_for_best_model.removeprefix("eval_"))
        if value is None:
            if self._metrics_due == 0:
                self._collect_method_state()
            return
        self._metrics_due = 0
        if _is_best(args, state, value):
            self._collect_method_state()

    def _collect_method_state(self) -> None:
        if self.method is not None:
            self._unsaved = None  # frees an earlier copy
            self._unsaved = self.method.state_for_writers()

    def _save(self, save: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Let Trainer save and rotate, once the state is known to be sound. Collective."""
        trainer = self._trainer
        if launch.is_measuring():
            self._unsaved = None
            return
        # A call by the program itself may come on one rank only.
        if self._output is None or not trainer.control.should_save:
            save(*args, **kwargs)
            return
        step = trainer.state.global_step
        name = f"checkpoint-{step}"

        def save_in(folder: Path) -> None:
            self._override("output_dir", str(folder.parent))
            self._override("push_to_hub", False)
            save(*args, **kwargs)

        if found := find_nan(trainer.model, [trainer.optimizer]):
            self._keep_diverged(self._output, found, name, save_in)
        self._output.prepare(name, self._start.own, step)
        settings = _hyperparameters(trainer).record()
        self._start.record.update(checked=step, settings=settings)
        save(*args, **kwargs)

    def _keep_diverged(
        self, output: OutputDir, found: str, name: str, save: Callable[[Path], None]
    ) -> NoReturn:
        """Save a state with NaN where nothing resumes from it, and raise. Collective."""
        kept = ""
        try:
            folder = output.clear_diverged() / name
            save(folder)
            kept = str(folder)
        except Exception as error:  # the divergence is what the user must hear of
            LOG.warning("cannot keep the diverged checkpoint: %s", error)
        self._trainer.accelerator.wait_for_everyone()  # an exit would end the rank that writes
        raise diverged(found, self._trainer.state.global_step, kept)

    def _add_method_state(self, optimizer: Any, state_dict: dict[str, Any]) -> None:
        """Save the collected state with the optimizer's. A hook of `optimizer.state_dict()`."""
        method_state = self._unsaved
        if method_state is None:
            return
        self._unsaved = None
        trainer = self._trainer
        if checkpoints.uses_fsdp2(trainer):  # all ranks are here; Trainer would gather it
            step = trainer.state.global_step
            checkpoints.save_sharded_method(self.method, trainer.args.output_dir, step)
        else:
            state_dict[checkpoints.KEY] = method_state

    def _complete_save(self, args: Any, step: int) -> None:
        """Check that Trainer has taken the method's state, and wait until all ranks have saved."""
        if args.should_save and self._unsaved is not None:
            raise SaveFailed(
                f"checkpoint {step} lacks the method's state: the optimizer's "
                "state_dict() does not call that of torch.optim.Optimizer; use another optimizer"
            )
        self._unsaved = None
        self._saved_at = step
        self._trainer.accelerator.wait_for_everyone()  # for rank 0's files
        if args.should_save and not launch.is_measuring():
            checkpoints.saving_marker(args.output_dir, step).unlink(missing_ok=True)

    def _note_save(self, args: Any, step: int) -> None:
        """Record the save, for the margin before the time limit and the checks of progress."""
        self._ending.saved(step, time.monotonic() - self._save_began)
        if self._trainer.is_world_process_zero() and not launch.is_measuring():
            remedy = "start the same command again, with the same settings"
            resumes.note_save(args.output_dir, step, remedy)

    def _exit(self, step: int) -> NoReturn:
        """End the process after the save for a stop. Collective."""
        ending = self._ending
        self._ending = None
        if ending.outcome.verdict == REQUEUE:
            note_requeue(self._trainer.is_world_process_zero())
        ending.end_training(finished=False)
        say(self._trainer, f"{ending.outcome.why}; saved after step {step}")
        sys.exit(ending.outcome.code)

    def _override(self, name: str, value: Any) -> None:
        """Change one of the TrainingArguments until the next step or epoch ends."""
        args = self._trainer.args
        self._overrides.callback(setattr, args, name, getattr(args, name))
        setattr(args, name, value)

    def _log(self, text: str) -> None:
        if self._trainer.is_world_process_zero():
            LOG.info("%s", text)


class _FirstCallback(TrainerCallback):
    """Ends an evaluation before the other callbacks see the next event of the training loop."""

    def __init__(self, trainer: Trainer, last: Callback) -> None:
        self._trainer = trainer
        self._last = last

    def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
        _hyperparameters(self._trainer).remember()  # before a callback changes them
        # restore_callback_states_from_checkpoint appends new callbacks.
        self._trainer.callback_handler.callbacks.sort(key=lambda each: each is self._last)

    def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
        self._last.end_evaluation()

    on_epoch_begin = on_step_begin

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._last.end_evaluation()
        if not control.should_training_stop:  # a stop within an epoch causes this event too
            self._last.note_epoch_end(True)

    def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        # A callback may stop and then call `evaluate` itself. No metric has caused that stop.
        self._last.stopped_by_loop = control.should_training_stop

    def on_train_end(self, *args: Any, **kwargs: Any) -> None:
        self._last.end_evaluation(keep_weights=_loads_best(self._trainer))


def _hyperparameters(trainer: Trainer) -> Hyperparameters:
    return Hyperparameters([trainer.optimizer], [trainer.lr_scheduler])


def _load_renamed(trainer: Trainer, load: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Trainer would skip the weights of a block that only one of two runs has compiled."""

    def rename(model: torch.nn.Module, state: dict[str, Any], *_: Any) -> None:
        own = {unwrapped_name(key): key for key in model.state_dict()}
        for key in list(state):
            state[own.get(unwrapped_name(key), key)] = state.pop(key)

    if isinstance(trainer.model, torch.jit.ScriptModule):  # it takes no hooks
        return load(*args, **kwargs)
    with trainer.model.register_load_state_dict_pre_hook(rename):
        return load(*args, **kwargs)


def _loads_best(trainer: Trainer) -> bool:
    return bool(trainer.args.load_best_model_at_end and trainer.state.best_model_checkpoint)


def _is_best(args: Any, state: TrainerState, value: float) -> bool:
    """Return whether Trainer will take a model whose metric has `value` for its new best."""
    sign = 1 if args.greater_is_better else -1
    best = -math.inf if state.best_metric is None else sign * state.best_metric
    return bool(sign * value > best)


def _weights(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the parameters and buffers, or this rank's shards of them."""
    reshard(model)
    tensors = [*model.named_parameters(), *model.named_buffers()]
    weights = {}
    for name, tensor in tensors:
        values = values_of(shard_of(tensor))
        if has_mean(values):
            weights[name] = values
    return weights


def _replicated_weights(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the weights of a DDP or FSDP2 model, without those that DDP ignores."""
    if not isinstance(model, DistributedDataParallel):
        return _weights(model)
    weights = _weights(model.module)
    for name in model.parameters_to_ignore:
        weights.pop(name, None)
    return weights


@contextmanager
def _keep_weights(model: torch.nn.Module) -> Iterator[None]:
    """Undo what the block writes into the model."""
    copies = [(x, x.detach().to("cpu", copy=True)) for x in _weights(model).values()]
    yield
    for tensor, copy in copies:
        tensor.data.copy_(copy)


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
            "a compressor or synchronizer needs DDP or Trainer's fsdp=, but this model is sharded "
            "already; load it whole, or call train(trainer) without a method"
        )
    return None
