"""The drawn programs of `generated` as the README's loop, with DistributedOptimizer or DDP."""

import contextlib
import copy
import math

import torch
from alarms import alarms
from generated import BATCH, Result, check, flat, make_data, make_network
from torch.nn.parallel import DistributedDataParallel
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import mpitrain as mt


class Model(torch.nn.Module):
    """With `moving_average`, a frozen teacher follows the network and gives a second target."""

    def __init__(self, draw):
        super().__init__()
        self.network, self.teacher = make_network(draw), None
        if draw.moving_average:
            self.teacher = copy.deepcopy(self.network).requires_grad_(False)

    def forward(self, pairs):
        target = pairs[:, 1] + (0.1 * self.teacher(pairs[:, 0]) if self.teacher else 0)
        return (self.network(pairs[:, 0]) - target).square().mean()

    @torch.no_grad()
    def update_teacher(self):
        for name, param in self.teacher.named_parameters() if self.teacher else ():
            param.lerp_(self.network.get_parameter(name), 0.2)


class Program:
    def __init__(self, draw, directory):
        self.draw, self.comm, self.model = draw, mt.init(), Model(draw)
        torch.manual_seed(self.comm.rank)
        self.progress = {"best": math.inf, "waited": 0}
        state = {"progress": self.progress}
        optimizer = torch.optim.AdamW(self.model.network.parameters(), lr=0.02)
        if draw.framework == "loop":  # fixed buckets: autotuning would change the order of sums
            options = {"schedule": "wait_free", "bucket_bytes": 1 << 20, **draw.method}
            optimizer = self.method = mt.DistributedOptimizer(optimizer, self.model, **options)
            self.forward, self.no_sync = self.model, optimizer.no_sync
        else:
            ddp = DistributedDataParallel(self.model)
            options = {"synchronizer": "bsp", **draw.method}
            state["method"] = self.method = mt.register_synchronizer(ddp, optimizer, **options)
            self.forward, self.no_sync = ddp, ddp.no_sync
        self.optimizer = optimizer
        if draw.scheduler == "plateau":
            self.scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
        else:
            self.scheduler = lr_scheduler.ExponentialLR(optimizer, 0.9)
        self.data, self.held_out = make_data(draw)
        self.sampler = mt.Sampler(len(self.data), draw.batch)
        self.parts = {"model": self.model, "optimizer": optimizer, "scheduler": self.scheduler}
        self.parts.update(data=self.sampler, state=state)
        self.checkpoints, self.best = mt.Checkpoints(directory), mt.Checkpoints(directory / "best")
        self.step = self.checkpoints.load(**self.parts)
        self.evaluated = []

    @property
    def ended(self):
        return self.progress["waited"] == self.draw.patience

    def train(self, stop_at, save_at):
        """Return whether it has stopped before the end."""
        draw = self.draw
        loader = DataLoader(self.data, batch_sampler=self.sampler, num_workers=draw.workers)
        for _ in self.sampler.epochs(draw.epochs):
            for index, pairs in self.sampler.batches(loader):
                last = index + 1 == draw.batches
                steps = last or (index + 1) % draw.accumulate == 0
                with contextlib.nullcontext() if steps else self.no_sync():
                    self.forward(pairs).backward()
                if steps:
                    self.update(last)
                    self.observe(last, self.step in (stop_at, *save_at))
                    if self.ended or self.step == stop_at:
                        return not self.ended
        return False

    def update(self, ends_epoch):
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.model.update_teacher()
        self.step += 1
        if self.draw.scheduler == "step" or self.draw.scheduler == "epoch" and ends_epoch:
            self.scheduler.step()

    def observe(self, ends_epoch, must_save):
        def due(interval):
            return ends_epoch if interval == "epoch" else interval and self.step % interval == 0

        with contextlib.ExitStack() as block:
            if due(self.draw.evaluate_every):
                block.enter_context(self.method.averaged_model())
                self.evaluate()
            if self.draw.seed % 2:  # the other programs save inside the block
                block.close()
            if must_save or due(self.draw.save_every):
                self.save()

    def save(self):
        with alarms() as texts:
            self.checkpoints.save(self.step, **self.parts)
        check(f"no false alarm, but {texts}", not texts)

    @torch.no_grad()
    def evaluate(self):
        self.model.eval()
        losses = [self.model(pairs) for pairs in DataLoader(self.held_out, BATCH)]
        loss = self.comm.all_reduce(sum(losses), "mean").item()
        self.model.train()
        self.evaluated.append(flat(self.model))
        self.progress["waited"] += 1
        if self.draw.scheduler == "plateau":
            self.scheduler.step(loss)
        if loss < self.progress["best"]:
            self.progress.update(best=loss, waited=0)
            if self.draw.keep_best:
                self.best.save(self.step, model=self.model)


def start(draw, directory, stop_at=None, save_at=()):
    program = Program(draw, directory)
    first = program.step
    with program.checkpoints, program.best, contextlib.closing(program.method):
        if not program.ended and program.train(stop_at, save_at):
            return Result(program.step, program.step - first, stopped=True)
        program.save()
        best = Model(draw)
        best = flat(best) if program.best.load(model=best) else None
    weights, evaluated = flat(program.model), tuple(program.evaluated)
    return Result(program.step, program.step - first, False, weights, best, evaluated)
