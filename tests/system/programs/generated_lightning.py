"""The drawn programs of `generated` under Lightning, with MPITrainStrategy."""

import logging
import os
import random
import signal

import lightning
import torch
import torch.distributed as dist
from generated import BATCH, Result, flat, make_data, make_network
from lightning.pytorch import callbacks
from lightning.pytorch.loggers import CSVLogger
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from mpitrain.lightning import MPITrainStrategy, last_checkpoint

logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
os.environ.pop("MPITRAIN_RUN_DIR", None)  # or the first stop would apply to all later starts


class Module(lightning.LightningModule):
    def __init__(self, draw):
        super().__init__()
        self.draw, self.network, self.evaluated, self.trained = draw, make_network(draw), [], 0
        self.hparams.threshold = draw.threshold
        torch.manual_seed(dist.get_rank())

    def training_step(self, pairs, index):
        return (self.network(pairs[:, 0]) - pairs[:, 1]).square().mean()

    def on_before_optimizer_step(self, optimizer):
        self.trained += 1

    def validation_step(self, pairs, index):
        if not self.trainer.sanity_checking:
            self.evaluated.append(flat(self))
        self.log("loss", self.training_step(pairs, index), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=self.draw.lr)
        if self.draw.scheduler is None:
            return optimizer
        if self.draw.scheduler == "plateau":
            scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
            interval = "epoch" if self.draw.seed % 3 else "step"
            options = {"monitor": "loss", "interval": interval, "strict": False}
        else:
            scheduler = lr_scheduler.ExponentialLR(optimizer, 0.9)
            options = {"interval": self.draw.scheduler}
        return [optimizer], [{"scheduler": scheduler, **options}]


class Interrupt(lightning.Callback):
    """Stops by a signal, or as a crash right after a save does, which Lightning cannot postpone."""

    def __init__(self, stop_at, save_at, crashes):
        self.stop_at, self.save_at, self.crashes = stop_at, save_at, crashes

    def on_train_batch_start(self, trainer, *_):
        self.before = trainer.global_step

    def on_train_batch_end(self, trainer, *_):
        step = trainer.global_step
        if step == self.before:
            return
        if step in self.save_at or (self.crashes and step == self.stop_at):
            trainer.save_checkpoint(os.path.join(trainer.default_root_dir, "own.ckpt"))
        if step == self.stop_at and self.crashes:
            raise SystemExit
        if step == self.stop_at and trainer.is_global_zero:
            signal.raise_signal(signal.SIGUSR1)


def make_trainer(draw, directory, stop_at, save_at):
    choice = random.Random(draw.seed).choice
    crashes, by_steps, scheduled, swa = (choice([False, True]) for _ in range(4))
    hooks, options = [], {"max_epochs": draw.epochs, "accumulate_grad_batches": draw.accumulate}
    if by_steps:
        options["max_steps"] = max(draw.epochs * draw.batches // draw.accumulate, draw.batches)
    if scheduled:
        schedule = {1: options.pop("accumulate_grad_batches")}
        hooks.append(callbacks.GradientAccumulationScheduler(schedule))
    if draw.moving_average and swa and not draw.batch_norm:
        hooks.append(callbacks.StochasticWeightAveraging(0.01, 1, annealing_epochs=3))
    elif draw.moving_average:
        hooks.append(callbacks.EMAWeightAveraging(decay=0.8, use_buffers=False))
    if draw.patience:
        hooks.append(callbacks.EarlyStopping("loss", patience=draw.patience))
    if draw.keep_best:
        hooks.append(callbacks.ModelCheckpoint(filename="best-{step}", monitor="loss"))
    if draw.save_every == "epoch":
        hooks.append(callbacks.ModelCheckpoint(save_on_train_epoch_end=True))
    elif draw.save_every:
        hooks.append(callbacks.ModelCheckpoint(every_n_train_steps=draw.save_every))
    if isinstance(draw.evaluate_every, int):
        steps = min(draw.evaluate_every, draw.batches // draw.accumulate)
        options["val_check_interval"] = steps * draw.accumulate
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=MPITrainStrategy(**draw.method, experiment=draw.experiment),
        default_root_dir=directory,
        logger=CSVLogger(directory),
        callbacks=hooks,
        limit_val_batches=int(draw.evaluate_every is not None),
        enable_checkpointing=bool(draw.keep_best or draw.save_every),
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )
    trainer.callbacks.append(Interrupt(stop_at, save_at, crashes))  # last, as the strategy's stop
    return trainer


def start(draw, directory, stop_at=None, save_at=()):
    trainer, module = make_trainer(draw, directory, stop_at, save_at), Module(draw)
    data, held_out = make_data(draw)
    loaders = DataLoader(data, draw.batch, num_workers=draw.workers), DataLoader(held_out, BATCH)
    try:
        trainer.fit(module, *loaders, ckpt_path=last_checkpoint(trainer))
    except SystemExit:
        return Result(trainer.global_step, module.trained, stopped=True)
    best = None
    if draw.keep_best:
        path = trainer.checkpoint_callback.best_model_path
        best = flat(Module.load_from_checkpoint(path, draw=draw))
    evaluated = tuple(module.evaluated)
    return Result(trainer.global_step, module.trained, False, flat(module), best, evaluated)
