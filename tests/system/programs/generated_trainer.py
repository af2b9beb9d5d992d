"""Builds the programs of generated.py with the Trainer of Transformers."""

import os
import random
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from generated import Result, flat, make_data, make_network
from safetensors.torch import load_file
from transformers import (
    EarlyStoppingCallback,
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

from mpitrain.runtime import launch
from mpitrain.transformers import train

SCHEDULERS = {
    None: "constant",
    "step": "linear",
    "epoch": "cosine",  # Trainer has none that steps by epochs
    "plateau": "reduce_lr_on_plateau",
}


def as_dict(pair):
    return {"x": pair[0], "labels": pair[1]}


class Model(torch.nn.Module):
    def __init__(self, draw):
        super().__init__()
        self.network = make_network(draw)
        self.average = make_network(draw).requires_grad_(False) if draw.moving_average else None

    def forward(self, x, labels):
        return {"loss": (self.network(x) - labels).square().mean()}


class Script(TrainerCallback):
    """Updates the moving average, requests stops and saves, and records what happens."""

    def __init__(self, stop_at, save_at, save_strategy):
        self.stop_at, self.save_at, self.save_strategy = stop_at, save_at, save_strategy
        self.trained, self.evaluated = 0, []
        self.last_save = 0

    def on_step_end(self, args, state, control, model, **kwargs):
        self.trained += 1
        for name, mean in model.average.named_parameters() if model.average else ():
            mean.lerp_(model.network.get_parameter(name).detach(), 0.3)
        if state.global_step == self.stop_at and args.process_index == 0:
            os.kill(os.getpid(), signal.SIGUSR1)
        if state.global_step in self.save_at:
            control.should_save = True
            if args.save_strategy == "best":  # which would cancel the request
                args.save_strategy = "steps"

    def on_epoch_end(self, args, state, control, **kwargs):
        control.should_save |= state.global_step in self.save_at

    def on_save(self, args, state, control, **kwargs):
        args.save_strategy = self.save_strategy
        self.last_save = state.global_step

    def on_evaluate(self, args, state, control, model, **kwargs):
        self.evaluated.append(flat(model))


def interval(kind, every):
    if isinstance(every, int):
        return {f"{kind}_strategy": "steps", f"{kind}_steps": every}
    return {f"{kind}_strategy": every or "no"}


def make_arguments(draw, directory, metric, choice):
    options = interval("eval", draw.evaluate_every) | interval("save", draw.save_every)
    if draw.keep_best:
        only_best = draw.save_every in (None, 2)
        options |= interval("save", "best" if only_best else draw.evaluate_every)
    return TrainingArguments(
        str(directory),
        use_cpu=True,
        disable_tqdm=True,
        num_train_epochs=draw.epochs,
        per_device_train_batch_size=draw.batch,
        dataloader_num_workers=draw.workers,
        gradient_accumulation_steps=draw.accumulate,
        learning_rate=draw.lr,
        lr_scheduler_type=SCHEDULERS[draw.scheduler],
        lr_scheduler_kwargs={"patience": 0, "factor": 0.5} if draw.scheduler == "plateau" else {},
        metric_for_best_model=metric,
        load_best_model_at_end=choice([True, True, False]) and draw.keep_best,
        eval_on_start=choice([True, False]) and draw.evaluate_every is not None,
        save_total_limit=choice([None, 1, 2]),
        logging_steps=choice([1, 500]),
        restore_callback_states_from_checkpoint=choice([True, False, False]),
        **options,
    )


def start(draw, directory, stop_at=None, save_at=()):
    choice, metric = random.Random(draw.seed).choice, "loss"
    data, held_out = make_data(draw, as_dict)
    if choice([True, False, False]):
        held_out, metric = {"a": held_out, "b": held_out[::2]}, choice(["a_loss", "b_loss"])
    args, model = make_arguments(draw, directory, metric, choice), Model(draw)
    args.threshold = draw.threshold
    script = Script(stop_at, save_at, args.save_strategy)
    callbacks = [script, EarlyStoppingCallback(draw.patience)] if draw.patience else [script]
    trainer = Trainer(model, args, None, data, held_out, callbacks=callbacks)
    trainer.remove_callback(PrinterCallback)
    try:
        train(trainer, **draw.method, experiment=draw.experiment)
    except SystemExit:
        return Result(trainer.state.global_step, script.trained, stopped=True)
    finally:
        if args.process_index == 0:  # as a restart does
            Path(launch.launched(), "stop").unlink(missing_ok=True)
    best, state = None, trainer.state
    if draw.keep_best:
        saved = Model(draw)
        saved.load_state_dict(load_file(Path(state.best_model_checkpoint, "model.safetensors")))
        best = flat(saved)
        assert not args.load_best_model_at_end or torch.equal(best, flat(model)), "best not loaded"
    dist.barrier()
    return Result(
        state.global_step,
        script.trained,
        weights=flat(model),
        best=best,
        evaluated=tuple(script.evaluated),
        saved_for_stop=stop_at is not None and stop_at < script.last_save == state.global_step,
    )
