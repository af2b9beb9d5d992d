"""Checks MPITrainStrategy: lightning_cases.py OUT BACKEND:CASE...

The references simulate all ranks in this process, in plain torch.
"""

import contextlib
import copy
import logging
import math
import os
import pickle
import pkgutil
import random
import re
import shutil
import signal
import sys
import warnings
from functools import partial
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import adapters
import generated
import lightning
import numpy
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import (
    EarlyStopping,
    EMAWeightAveraging,
    GradientAccumulationScheduler,
    LambdaCallback,
    LearningRateFinder,
    ModelCheckpoint,
    StochasticWeightAveraging,
    Timer,
)
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.plugins.environments import SLURMEnvironment
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.tuner import Tuner
from lightning.pytorch.utilities import CombinedLoader
from scheduler_signal import signal_every_process
from strict import logged, quiet
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, SubsetRandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import mpitrain as mt
from mpitrain.checkpoint import finished_runs
from mpitrain.checkpoint.storage.claims import Claims
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.cli.rollback import roll_back
from mpitrain.lightning import MPITrainStrategy, last_checkpoint
from mpitrain.lightning.history import append_history
from mpitrain.runtime import attempts, launch
from mpitrain.runtime.preemption import resumes

RANK, SIZE = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
ACCUMULATE, CLIP, EPOCHS, SHARE = 2, 0.05, 2, 0.05
DATA = torch.randn(48, 16, generator=torch.Generator().manual_seed(1))
DATA[:, 0] = torch.arange(48) / 48  # names the sample
STEPS = 48 // (2 * SIZE * ACCUMULATE)  # in an epoch
DILOCO = {"synchronizer": mt.DiLoCo(every=2, lr=0.7, momentum=0.9)}
TOP_K = {"compressor": mt.TopK(SHARE)}
RESUME = {"resume": True}


def network():
    """Small enough that rounding does not change which elements are the largest."""
    torch.manual_seed(0)
    linear = [torch.nn.Linear(16, 32, bias=False), torch.nn.Linear(32, 16, bias=False)]
    return torch.nn.Sequential(linear[0], torch.nn.Tanh(), linear[1])


def loss_of(net, batch):
    return (net(batch).float() - batch).square().mean()


def sgd(parameters):
    return torch.optim.SGD(parameters, 0.5, momentum=0.5)


class Module(lightning.LightningModule):
    """The last rank and its workers are signalled in batch number `signal_at` of the run."""

    def __init__(self, dropout=0.0, signal_at=None, number=signal.SIGUSR1, overflow_at=None):
        super().__init__()
        self.net, self.dropout, self.seen, self.validated = network(), dropout, [], []
        self.signal_at, self.number, self.overflow_at = signal_at, number, overflow_at
        torch.manual_seed(RANK)

    def training_step(self, batch, index):
        position = self.current_epoch * STEPS * ACCUMULATE + index
        if position == self.signal_at and RANK == SIZE - 1:
            signal_every_process(self.number)
        self.seen.append((self.current_epoch, (batch[:, 0] * 48).round().int().tolist()))
        loss = loss_of(self.net, torch.nn.functional.dropout(batch, self.dropout))
        return loss * math.inf if position == self.overflow_at and RANK == 0 else loss

    def validation_step(self, batch, index):
        assert_replicas_equal(self)
        self.validated.append(self.global_step)

    def configure_optimizers(self):
        return sgd(self.parameters())


class Scheduled(Module):
    def configure_optimizers(self):
        optimizer = sgd(self.parameters())
        steps = self.trainer.estimated_stepping_batches  # starts the loader; -1 without a length
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=abs(steps))
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class TwoOptimizers(Module):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, index):
        self.manual_backward(loss_of(self.net, batch) / ACCUMULATE)
        for optimizer in self.optimizers():
            optimizer.step()
            optimizer.zero_grad()

    def configure_optimizers(self):
        return [sgd(self.net[0].parameters()), sgd(self.net[2].parameters())]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(DATA[RANK::SIZE])


class SaveAt(lightning.Callback):
    def __init__(self, *steps):
        self.steps = set(steps)

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step in self.steps:
            self.steps.remove(trainer.global_step)
            trainer.save_checkpoint(Path(trainer.default_root_dir) / "unused.ckpt")


def fit(name, module, method=None, loader=None, validate=False, ckpt_path=None, **options):
    """Train or resume; return the trainer, whose `code` is the exit code or None."""
    kind = DDPStrategy if method is None else MPITrainStrategy
    weights_only = options.pop("weights_only", name != "swa")
    held_out = DataLoader(DATA, 2, **options.pop("held_out", {}))
    prepare = options.pop("prepare", lambda trainer: None)
    options = {
        "devices": SIZE,
        "logger": False,
        "enable_progress_bar": False,
        "max_epochs": EPOCHS,
        "accumulate_grad_batches": ACCUMULATE,
        "gradient_clip_val": CLIP,
        "enable_checkpointing": False,
        "limit_val_batches": int(validate),
        **options,
    }
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=kind(process_group_backend=backend, **(method or {})),
        default_root_dir=out / backend / name,
        enable_model_summary=False,
        **options,
    )
    if loader is None and not isinstance(module, Sampled):
        loader = DataLoader(DATA, 2)
    trainer.code = None
    prepare(trainer)
    try:
        path = ckpt_path or (None if "resume" in (method or {}) else last_checkpoint(trainer))
        trainer.fit(module, loader, held_out, ckpt_path=path, weights_only=weights_only)
    except SystemExit as stop:
        trainer.code = stop.code
    return trainer


def flat(module):
    return torch.cat([p.detach().flatten() for p in module.parameters()])


def assert_replicas_equal(module):
    first = flat(module)
    dist.broadcast(first, 0)
    assert torch.equal(first, flat(module))


def assert_close(module, net):
    assert (flat(net) - flat(network())).abs().max() > 1e-3, "it must have trained"
    torch.testing.assert_close(flat(module), flat(net), rtol=0, atol=1e-6)


def all_steps(accumulate=ACCUMULATE):
    """Yield the batches of each rank for each optimizer step."""
    for epoch in range(EPOCHS):
        batches = []
        for rank in range(SIZE):
            sampler = DistributedSampler(DATA, SIZE, rank)
            sampler.set_epoch(epoch)
            batches.append(DATA[list(sampler)].split(2))
        for first in range(0, len(batches[0]), accumulate):
            yield [own[first : first + accumulate] for own in batches]


def gradients(net, batches):
    loss = sum(loss_of(net, batch) / ACCUMULATE for batch in batches)
    return torch.autograd.grad(loss, list(net.parameters()))


def step(net, optimizer, grads, clip=CLIP):
    for parameter, gradient in zip(net.parameters(), grads, strict=True):
        parameter.grad = gradient.clone()
    norm = torch.nn.utils.clip_grad_norm_(net.parameters(), clip)
    assert clip == math.inf or norm > clip, "clipping must matter"
    optimizer.step()


def top_k_reference(accumulate=ACCUMULATE, clip=CLIP, skipped=None):
    net = network()
    optimizer = sgd(net.parameters())
    residuals = [[torch.zeros(p.numel()) for p in net.parameters()] for _ in range(SIZE)]
    for number, batches in enumerate(all_steps(accumulate)):
        if number == skipped:
            continue
        means = [torch.zeros_like(p) for p in net.parameters()]
        for own, left in zip(batches, residuals, strict=True):
            for gradient, residual, mean in zip(gradients(net, own), left, means, strict=True):
                residual += gradient.flatten()
                count = math.ceil(SHARE * len(residual)) if SIZE > 1 else len(residual)
                chosen = residual.abs().topk(count).indices
                mean.view(-1)[chosen] += residual[chosen] / SIZE
                residual[chosen] = 0
        step(net, optimizer, means, clip)
    return net


def diloco_reference(accumulate=ACCUMULATE, clip=CLIP):
    shared = network()
    outer = torch.optim.SGD(shared.parameters(), 0.7, momentum=0.9, nesterov=True)
    nets = [copy.deepcopy(shared) for _ in range(SIZE)]
    inner = [sgd(net.parameters()) for net in nets]
    for number, batches in enumerate(all_steps(accumulate), 1):
        for net, optimizer, own in zip(nets, inner, batches, strict=True):
            step(net, optimizer, gradients(net, own), clip)
        if number % 2 == 0:
            for start, *ends in zip(*(net.parameters() for net in [shared, *nets]), strict=True):
                start.grad = (start - sum(ends) / SIZE).detach()
            outer.step()
            for net in nets:
                net.load_state_dict(shared.state_dict())
    return shared


def plain():
    """Without a method the parameters are those of DDPStrategy over the first backend, gloo."""
    if "plain" not in results:
        results["plain"] = fit("ddp", Module()).lightning_module
    assert_close(fit("plain", Module(), {}).lightning_module, results["plain"])


def methods():
    before = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGUSR1)]
    trainer = fit("top_k", Module(), TOP_K)
    assert_close(trainer.lightning_module, top_k_reference())
    assert_close(fit("diloco", Module(), DILOCO).lightning_module, diloco_reference())
    assert before == [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGUSR1)]
    odd = fit("odd", Module(), {"synchronizer": mt.LocalSGD(every=5)}, validate=True, max_steps=7)
    assert odd.lightning_module.validated
    assert_replicas_equal(odd.lightning_module)


def fabric():
    """The module and the optimizer that `Fabric.setup` returns are accepted."""
    for method, reference in (TOP_K, top_k_reference), (DILOCO, diloco_reference):
        strategy = lightning.fabric.strategies.DDPStrategy(process_group_backend=backend)
        fabric = lightning.Fabric(accelerator="cpu", devices=SIZE, strategy=strategy)
        fabric.launch()
        model, optimizer = fabric.setup(net := network(), sgd(net.parameters()))
        if method is TOP_K:
            state = mt.register_compression(model, **method)
        else:
            state = mt.register_synchronizer(model, optimizer, **method)
        for batches in all_steps():
            for number, batch in enumerate(batches[RANK], 1):
                with fabric.no_backward_sync(model, enabled=number < ACCUMULATE):
                    fabric.backward(loss_of(model, batch) / ACCUMULATE)
            fabric.clip_gradients(model, optimizer, max_norm=CLIP)
            optimizer.step()
            optimizer.zero_grad()
        state.close()
        assert_close(net, reference())


def scaler():
    class Scaled(MixedPrecision):
        """Lightning's 16-mixed with float32 arithmetic, so that the reference stays exact."""

        def autocast_context_manager(self):
            return torch.autocast("cpu", enabled=False)

    def precision(kind=Scaled):
        return [kind("16-mixed", "cpu", torch.amp.GradScaler("cpu", 256.0, growth_interval=2))]

    trainer = fit("scaled", Module(overflow_at=4), TOP_K, plugins=precision())
    assert_close(trainer.lightning_module, top_k_reference(skipped=2))
    trainer = fit("scaled diloco", Module(), DILOCO, plugins=precision())
    assert_close(trainer.lightning_module, diloco_reference())
    trainer = fit("half", Module(overflow_at=4), DILOCO, plugins=precision(MixedPrecision))
    assert_replicas_equal(trainer.lightning_module)


def optimizers():
    manual = {"accumulate_grad_batches": 1, "gradient_clip_val": None}
    trainer = fit("two", TwoOptimizers(), TOP_K, **manual)
    assert_close(trainer.lightning_module, top_k_reference(1, math.inf))
    trainer = fit("two-diloco", TwoOptimizers(), DILOCO, **manual)
    assert_close(trainer.lightning_module, diloco_reference(accumulate=1, clip=math.inf))
    with pytest.raises(mt.errors.UsageError, match="start_method='spawn'"):
        MPITrainStrategy(start_method="spawn")
    with pytest.raises(mt.errors.UsageError, match="SharedRun does not work with Lightning"):
        MPITrainStrategy(synchronizer=mt.DiLoCo(between=mt.SharedRun("unused", 1)))


def stop_and_resume(name, method, loader, at, number=signal.SIGUSR1, kind=Module, **options):
    dropout = 0.2
    first = fit(name, kind(dropout, at, number), method, loader(), **options)
    assert first.code == ((75 if number == signal.SIGUSR1 else 76) if RANK == 0 else 0), name
    assert last_checkpoint(first).endswith(f"stopped-step={first.global_step}.ckpt")
    second = fit(name, kind(dropout), method, loader(), **options).lightning_module
    saving = [SaveAt(first.global_step)]
    whole = fit(f"{name} whole", kind(dropout), method, loader(), callbacks=saving, **options)
    whole, first = whole.lightning_module, first.lightning_module
    assert first.seen + second.seen == whole.seen, (name, first.seen, second.seen, whole.seen)
    assert first.validated + second.validated == whole.validated, name
    assert torch.equal(flat(second), flat(whole)), name


def save_now():
    with mock.patch.object(mt.Ending, "should_save", side_effect=[True] + [False] * 99):
        trainer = fit("save-now", Module(), TOP_K)
    assert trainer.code is None and trainer.global_step == STEPS * EPOCHS
    assert Path(trainer.default_root_dir, "stopped-step=1.ckpt").exists()


def resume():
    last = STEPS * ACCUMULATE - 1
    both = {"synchronizer": mt.DiLoCo(every=3), "compressor": "int8"}
    stop_and_resume("resume", TOP_K, lambda: None, 0)
    lean = {"synchronizer": mt.LeanDiLoCo(every=2, overlap=True)}
    stop_and_resume("lean", lean, lambda: None, last + 1, kind=Scheduled, validate=True)
    workers = partial(DataLoader, DATA, 2, num_workers=1)
    idle = {"num_workers": 1, "persistent_workers": True, "generator": torch.Generator()}
    options = {"kind": Scheduled, "validate": True, "held_out": idle}
    stop_and_resume("second epoch", both, workers, last + 1, signal.SIGTERM, **options)
    for at in (last - 2, last):  # the request shows in the last step of the epoch, or the next
        stop_and_resume(f"epoch {at}", DILOCO, lambda: None, at, validate=True)
    trainer = fit("last step", Module(signal_at=2 * last + 1), TOP_K)
    assert trainer.code is None and trainer.global_step == EPOCHS * STEPS


def merged_adapter():
    """On three ranks, of which the first two are one node."""

    def run(merges):
        def reset(trainer, *_):
            trainer.strategy.method.synchronize()
            if merges:
                adapters.merge(layer)

        def after_batch(trainer, module, outputs, batch, index):
            if index == ACCUMULATE - 1:  # within a round
                weights = trainer.strategy.method.comm.all_gather_object(flat(module))
                assert weights[0].equal(weights[1]) and not weights[0].equal(weights[2])
                reset(trainer)

        module = Module()
        layer = adapters.add_base(module.net[2])
        # At the end of an epoch, the model still holds the mean for the validation.
        callback = LambdaCallback(on_train_batch_end=after_batch, on_train_epoch_end=reset)
        method = {"synchronizer": mt.LeanDiLoCo(every=2)}
        fit("adapter", module, method, validate=True, callbacks=[callback])
        return adapters.merged(layer)

    with mock.patch.dict(os.environ, GROUP_RANK=str(RANK // 2)):
        adapters.assert_same_training(run(True), run(False), network()[2].weight)


def divided_state():
    """On three ranks, of which the first two are one node."""
    method = {"synchronizer": mt.OneBitDiLoCo(every=2, between="nodes")}
    states = []

    def note_state(trainer, *_):
        states.append(copy.deepcopy(trainer.strategy.method.state_dict()["kept"]))

    def save_and_resume(name, method):
        path = out / backend / name / "middle.ckpt"

        def save(trainer, module, outputs, batch, index):
            if index == 2 * ACCUMULATE - 1:
                trainer.save_checkpoint(path)
                note_state(trainer)

        after_round = LambdaCallback(on_train_batch_end=save)
        fit(name, Module(), method, max_epochs=1, callbacks=[after_round])
        after_load = LambdaCallback(on_train_start=note_state)
        resumed = fit(name, Module(), method, ckpt_path=path, callbacks=[after_load])
        return resumed.lightning_module.state_dict(), torch.load(path)["mpitrain"]["method"]["kept"]

    with mock.patch.dict(os.environ, GROUP_RANK=str(RANK // 2)):
        weights, saved = save_and_resume("whole", method)
        torch.testing.assert_close(states, [saved, saved], rtol=0, atol=0)

        states.clear()
        divided = save_and_resume("divided", method | {"keep_divided": True})
        torch.testing.assert_close(divided, (weights, saved), rtol=0, atol=0)
        if RANK == 1:  # there is one share, because the other node has one rank
            assert [kept["moves"]["net.0.weight"].count_nonzero() for kept in states] == [0, 0]


class Sampled(Module):
    """With mpitrain's batch sampler, which needs the process group."""

    workers = 0

    def train_dataloader(self):
        sampler = mt.Sampler(48, 2, comm=dist.group.WORLD, chunks=4, samples_per_chunk=2)
        return DataLoader(DATA, batch_sampler=sampler, num_workers=self.workers)


class SampledInWorker(Sampled):
    workers = 1


def sampler(name="sampler", kind=Sampled, **options):
    options.update(kind=kind, max_epochs=3, use_distributed_sampler=False)
    stop_and_resume(name, TOP_K, lambda: None, STEPS * ACCUMULATE, **options)


def sampler_options():
    sampler("short epochs", limit_train_batches=6)
    sampler("sampler with a worker", SampledInWorker)
    with pytest.raises(mt.errors.UsageError, match="use_distributed_sampler=False"):
        fit("injected", Sampled(), {})


def loaders():
    at = STEPS * ACCUMULATE
    stop_and_resume("stream", TOP_K, lambda: DataLoader(Stream(), 2), at, signal.SIGINT)
    stop_and_resume("early stream", TOP_K, lambda: DataLoader(Stream(), 2), at, kind=Scheduled)
    stop_and_resume("early state", TOP_K, lambda: StatefulDataLoader(DATA, 2), at, kind=Scheduled)
    stop_and_resume("steps", TOP_K, lambda: None, at, max_epochs=-1, max_steps=2 * STEPS + 1)
    stop_and_resume("interval", DILOCO, lambda: None, 0, validate=True, val_check_interval=4)


def history():
    """Three stops leave two checkpoints. A truncated one is skipped, and I/O errors are raised."""
    steps = [0]
    for _ in range(3):
        loader = DataLoader(DATA, 2, sampler=DistributedSampler(DATA, SIZE, RANK))
        module = Module(signal_at=steps[-1] * ACCUMULATE)
        with mock.patch.dict(os.environ, PL_SEED_WORKERS="1"):  # seed_everything(workers=True)
            steps.append(fit("thrice", module, {}, loader, max_epochs=4).global_step)
        assert loader.worker_init_fn is not None
        dist.barrier()
    root = shutil.copytree(out / backend / "thrice", out / backend / f"copy {RANK}")
    trainer = SimpleNamespace(default_root_dir=str(root))
    older, newest = (root / f"stopped-step={step}.ckpt" for step in steps[2:])
    assert set(root.glob("*.ckpt")) == {older, newest} and last_checkpoint(trainer) == str(newest)
    old, strategy = attempts.Attempt(str(root), "old", 0), MPITrainStrategy()
    old._replace(id="new").make_current()
    with mock.patch.object(attempts, "own", old):
        for change in (strategy.remove_checkpoint, lambda path: append_history(str(root), path)):
            with pytest.raises(mt.errors.SaveFailed, match="belongs to attempt 0"):
                change(str(older))
    with mock.patch.object(attempts, "own", old._replace(id="new")):
        assert last_checkpoint(trainer) == str(newest) and not list(root.glob(".tmp-*"))
    for path in older, newest:  # as when last.ckpt is written again
        append_history(str(root), str(path))
        assert last_checkpoint(trainer) == str(path)
    for size in (newest.stat().st_size - 1, 10, 0):
        os.truncate(newest, size)
        with warnings.catch_warnings(), logged(logging.WARNING) as texts:
            warnings.simplefilter("error", mt.errors.MPITrainWarning)
            assert last_checkpoint(trainer) == str(older)
        assert RANK or texts == [f"skipping the truncated checkpoint {str(newest)!r}"]
    for path in (newest, root / "checkpoints.txt"):
        path.unlink()
        path.symlink_to(path)
        with pytest.raises(OSError, match="symbolic links"):
            last_checkpoint(trainer)


def model_checkpoint():
    """Every checkpoint of ModelCheckpoint resumes, within an epoch and at its end."""
    for name, settings, when in [
        ("steps", {}, {"every_n_train_steps": STEPS // 2}),
        ("epochs", {}, {}),
        ("max_steps", {"max_epochs": -1, "max_steps": EPOCHS * STEPS}, {}),
        ("validations", {"validate": True}, {}),
    ]:

        def run(label, ckpt_path=None, settings=settings, when=when):
            saver = ModelCheckpoint(out / backend / label, "{step:03d}", save_top_k=-1, **when)
            options = {"callbacks": [saver], "enable_checkpointing": True, **settings}
            return fit(label, Module(0.2), TOP_K, ckpt_path=ckpt_path, **options)

        whole = run(f"saved {name}")
        paths = sorted((out / backend / f"saved {name}").glob("step*.ckpt"))
        assert len(paths) >= 2
        newest = f"finished-step={EPOCHS * STEPS}.ckpt" if name == "steps" else paths[-1].name
        assert Path(last_checkpoint(whole)).name == newest
        for path in paths[:-1]:
            resumed = run(f"{name} {path.stem}", path).lightning_module
            assert resumed.seen == whole.lightning_module.seen[-len(resumed.seen) :], path
            assert torch.equal(flat(resumed), flat(whole.lightning_module)), path


def raised_max_steps():
    """The checkpoint of a run that `max_steps` ended within an epoch continues that epoch."""

    def run(name, steps):
        options = {"max_epochs": -1, "max_steps": steps, "enable_checkpointing": True}
        return fit(name, Module(0.2), {}, **options).lightning_module

    first, second = run("raised", STEPS + 1), run("raised", 2 * STEPS + 1)
    whole = run("not raised", 2 * STEPS + 1)
    assert first.seen + second.seen == whole.seen and torch.equal(flat(second), flat(whole))


def other_batch_size():
    """A checkpoint from an epoch's last batch is followed by the whole next epoch."""
    fit("sizes", Module(), {}, callbacks=[SaveAt(STEPS)], max_steps=STEPS + 1)
    path = out / backend / "sizes" / "unused.ckpt"
    seen = fit("sizes", Module(), {}, DataLoader(DATA, 1), ckpt_path=path).lightning_module.seen
    assert [epoch for epoch, _ in seen] == [1] * (48 // SIZE)
    fit("halved", Module(), {}, callbacks=[SaveAt(3)], max_steps=4)  # after 6 batches of 2
    path = out / backend / "halved" / "unused.ckpt"
    seen = fit("halved", Module(), {}, DataLoader(DATA, 4), ckpt_path=path).lightning_module.seen
    assert [epoch for epoch, _ in seen].count(0) == 12 // SIZE - 2  # batch 3 is within a step


def warns(text):
    return pytest.warns(UserWarning, match=text) if RANK == 0 else contextlib.nullcontext()


@contextlib.contextmanager
def no_warning():
    with warnings.catch_warnings():
        warnings.simplefilter("error", mt.errors.MPITrainWarning)
        yield


class Monitored(Module):
    """Its score is best in epoch 1, and a plateau halves its rate."""

    def __init__(self, signal_at=None, width=1, batch_size=2):
        super().__init__(0.2, signal_at)
        self.save_hyperparameters("width", "batch_size")
        self.evaluated = {}

    def validation_step(self, batch, index):
        super().validation_step(batch, index)
        self.evaluated[self.global_step] = flat(self)
        self.log("score", abs(self.current_epoch - 1.0))

    def configure_optimizers(self):
        optimizer = sgd(self.parameters())
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", 0.5, patience=0)
        return [optimizer], [{"scheduler": plateau, "monitor": "score"}]


def evaluation():
    """Validation changes no bit, and each of two savers stores the model that it saw."""
    method = {"synchronizer": mt.DiLoCo(every=5)}

    class Drawing(Module):
        def on_train_epoch_end(self):
            self.seen.append(random.random())

    quiet = fit("quiet", Drawing(0.2), method).lightning_module
    watched = fit("watched", Drawing(0.2), method, validate=True, val_check_interval=1)
    assert torch.equal(flat(quiet), flat(watched.lightning_module))
    assert quiet.seen[-1] != quiet.seen[STEPS * ACCUMULATE], "only validation's draws are undone"
    for late in (False, True):
        best = ModelCheckpoint(monitor="score", save_on_train_epoch_end=late)
        hooks = [EMAWeightAveraging(decay=0.5)] * late
        hooks += [ModelCheckpoint(save_on_train_epoch_end=False), best]
        options = {"callbacks": hooks, "enable_checkpointing": True, "max_epochs": 3}
        module = fit(f"best {late}", Monitored(), method, validate=True, **options).lightning_module
        saved = Monitored.load_from_checkpoint(best.best_model_path)
        assert torch.equal(flat(saved), module.evaluated[2 * STEPS])


def finished():
    """A stopped run keeps its best model, and an ended one stays ended or names what differs."""

    def run(module, patience=2, method=DILOCO, loader=None):
        hooks = [EarlyStopping("score", patience=patience), ModelCheckpoint(monitor="score")]
        options = {"callbacks": hooks, "enable_checkpointing": True, "max_epochs": 9}
        logger = CSVLogger(out / backend / "ended")
        trainer = fit("ended", module, method, loader, True, logger=logger, **options)
        assert hooks[1].best_model_path.endswith(f"epoch=1-step={2 * STEPS}.ckpt")
        return trainer

    assert run(Monitored(signal_at=2 * STEPS * ACCUMULATE)).code is not None
    first, again = run(Monitored()), run(Monitored(batch_size=4))
    assert first.global_step == again.global_step == 4 * STEPS and not again.model.seen
    assert torch.equal(flat(first.model), flat(again.model))
    assert again.callback_metrics["score"] == 2 and not again.model.validated
    with pytest.raises(mt.errors.Mismatch, match="synchronizer was.*global batch size was"):
        run(Monitored(), method={}, loader=DataLoader(DATA, 4))
    with warns("width was 1 and is 2"):
        assert not run(Monitored(width=2)).model.seen
    assert run(Monitored(width=2), patience=4).global_step == 6 * STEPS


def pauses():
    """A stop in a training hook is a pause. One by a validation or `EarlyStopping` is final."""

    def stop(trainer, *_):
        trainer.should_stop |= trainer.global_step > 0

    class Budget(Monitored):
        def on_train_epoch_end(self):
            stop(self.trainer)

    class Custom(EarlyStopping):
        on_train_epoch_end = staticmethod(stop)

    def run(name, hook, kind=Monitored):
        options = {"accumulate_grad_batches": 1, "limit_train_batches": 2, "max_epochs": 4}
        return fit(name, kind(), DILOCO, validate=True, callbacks=[hook], **options).global_step

    for name, expected in ("on_train_batch_end", [1, 2]), ("on_validation_end", [2, 2]):
        assert [run(name, LambdaCallback(**{name: stop})) for _ in range(2)] == expected
    assert [run("custom", Custom("score")) for _ in range(2)] == [2, 2]
    assert [run("timer", Timer({"seconds": limit})) for limit in (1e-6, 1e-6, 999)] == [1, 1, 8]
    for threshold, expected in (9, 2), (9, 2), (None, 4), (None, 6):
        hook = EarlyStopping("score", stopping_threshold=threshold, check_on_train_epoch_end=True)
        assert run("budget", hook, Budget) == expected


def requeued():
    """A finished run loads in another job, and after a hook has changed the module's structure."""

    class Merging(Module):
        def on_train_end(self):
            self.net[0].weight.data += 1
            del self.net[2]

    def run(**config):
        module = Merging()
        module.hparams["config"] = config
        return fit("requeued", module, {}, max_steps=1, enable_checkpointing=True).model

    run(job_id=1, data_dir="a", depth=1)
    with warns("config.job_id was 1 and is 2"):
        assert not run(job_id=2, data_dir="b", depth=1).seen


def experiments():
    """An edit applies or is refused, and so is a second fit in a process."""

    class Slower(Module):
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)

    def run(kind=Module, fold=0, experiment="a", max_steps=1, **options):
        loader = DataLoader(DATA, 2, sampler=SubsetRandomSampler(range(fold, 48, 2)))
        method = {"experiment": experiment, "resume": True}
        return fit("sweep", kind(), method, loader, max_steps=max_steps, **options)

    run()
    refusal = pytest.raises(mt.errors.Mismatch, match="this process has already finished")
    with mock.patch("mpitrain.utils.refusals._allowed", set()), refusal:
        run()
    for change, text in [
        ({"fold": 1}, "indices"),
        ({"fold": 1, "max_steps": 2}, "other data .*indices"),
        ({"accumulate_grad_batches": 1}, "global batch"),
        ({"limit_train_batches": 1}, "limit_train_batches"),
        ({"experiment": "b", "max_steps": 2}, "experiment was"),
        ({"kind": Slower}, "optimizer.lr was 0.5 and is 0.1"),
    ]:
        with pytest.raises(mt.errors.Mismatch, match=text):
            run(**change)
    named = out / backend / "sweep" / "finished-step=1.ckpt"
    with no_warning():
        assert run(fold=1, max_steps=2, ckpt_path=named).global_step == 2
        for kind, steps, rate in (Slower, 3, 0.1), (Slower, 3, 0.1), (Module, 4, 0.5):
            finished_runs._results.clear()
            assert run(kind, 1, max_steps=steps).optimizers[0].param_groups[0]["lr"] == rate
    with pytest.raises(mt.errors.Mismatch, match="more than max_steps=3"):
        run(fold=1, max_steps=3)
    fit("stage 1", Module(), RESUME, max_steps=1)
    assert fit("stage 2", Module(signal_at=0), RESUME).code is not None
    with warns("dataset 0 was 48 and is 24"):
        fit("stage 1", Slower(), RESUME, DataLoader(DATA[:24], 2), max_steps=1)


def edited_schedule():
    """The rate follows the edited schedule from the saved step on."""

    class Cosine(Module):
        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), self.rate)
            cosine = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_steps)
            return [optimizer], [{"scheduler": cosine, "interval": "step"}]

        def on_before_optimizer_step(self, optimizer):
            rates.append(optimizer.param_groups[0]["lr"])

    rates = []
    for Cosine.rate, steps in (0.4, 2), (0.1, 4):
        with no_warning():
            fit("cosine", Cosine(), RESUME, max_steps=steps)
    assert rates == pytest.approx([0.4, 0.2, 0.05, 0.05 * (1 + math.cos(3 * math.pi / 4))])


def as_start(job, count):
    """Let the calls within be those of a start of Slurm's `job`, after `count` requeues."""
    resumes._start = resumes.ThisStart()
    finished_runs._results.clear()
    return mock.patch.dict(os.environ, SLURM_JOB_ID=job, SLURM_RESTART_COUNT=str(count))


def restarts():
    """A restart continues from its own job's last epoch, and other starts do as they are told."""

    def first_step(job, count, width=1, epochs=3, resume=False, **options):
        module, steps = Monitored(width=width), []

        def crash(trainer, *_):
            steps.append(trainer.global_step)
            if count or trainer.current_epoch == epochs:
                raise InterruptedError

        hooks = [LambdaCallback(on_train_batch_start=crash), ModelCheckpoint(monitor="score")]
        options |= {"callbacks": hooks, "enable_checkpointing": True, "max_epochs": 9}
        options |= {"limit_train_batches": 2, "logger": True}
        with as_start(job, count), pytest.raises(InterruptedError):
            fit("restarts", module, {"resume": resume}, validate=True, **options)
        return steps[0]

    assert [first_step("1", 0), first_step("1", 1)] == [0, 3]  # its best model is of step 2
    assert [first_step("2", 1), first_step("1", 1, width=2)] == [0, 0]
    assert first_step("4", 0, epochs=1) == 0 and first_step("1", 2, resume=True) == 3
    (best,) = (out / backend / "restarts").rglob("epoch=1-step=2.ckpt")
    assert [first_step("3", count, ckpt_path=best) for count in (0, 1)] == [2, 3]


def contents(name):
    """Return the checkpoints below a run's directory, by their relative paths."""
    dist.barrier()
    root = out / backend / name
    files = {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*.ckpt")}
    dist.barrier()
    return files


def saving(**options):
    options = {"filename": "{step}", "every_n_train_steps": 2, "save_last": True} | options
    return {"callbacks": [ModelCheckpoint(**options)], "enable_checkpointing": True}


def diverged():
    def poison(trainer, module, *_):
        if trainer.global_step == 3 and RANK == SIZE - 1:
            module.net[2].weight.data[0, 0] = math.nan

    for name, method in ("nan", RESUME), ("local nan", RESUME | DILOCO):
        options = saving(save_on_exception=True)
        options["callbacks"].append(LambdaCallback(on_train_batch_end=poison))
        with pytest.raises(mt.errors.Diverged, match="NaN at step 4"):
            fit(name, Module(), method, **options)
        expected = {"checkpoints/last.ckpt", "checkpoints/step=2.ckpt", "diverged/step=4.ckpt"}
        assert contents(name).keys() == expected
    resumed = fit("local nan", Module(), RESUME | DILOCO, **saving())
    assert resumed.ckpt_path.endswith("last.ckpt")
    assert_close(resumed.model, fit("sound", Module(), DILOCO, **saving()).model)


def other_runs():
    """A new run, a measurement and a second job leave a run's files as they are."""

    def run(method, dropout, *hooks, path=None):
        options = saving(enable_version_counter=False, every_n_train_steps=1)
        options["callbacks"] += hooks
        options["ckpt_path"] = path
        return fit("taken", Module(dropout), method, max_steps=2 + len(hooks), **options)

    run({"resume": False}, 0.0)
    before = contents("taken")
    with mock.patch.dict(os.environ, MPITRAIN_MEASURING="1"):
        run({"resume": False}, 0.1)
    assert contents("taken") == before
    run({"resume": False}, 0.2)
    after = contents("taken")
    assert set(before.values()) < set(after.values()) and len(after) == 2 * len(before)

    for method, path, folder in (RESUME, None, ""), ({"resume": False}, "last", "checkpoints"):
        with mock.patch.object(launch, "job_id", lambda: "another job"):
            rival = Claims(Directory(out / backend / "taken" / folder))
        saves = LambdaCallback(on_train_batch_start=lambda *_, x=rival: RANK or x.check("a.ckpt"))
        with pytest.raises(mt.errors.SaveFailed, match="another job"):
            run(method, 0.2, saves, path=path)
    assert contents("taken") == after


def rollback():
    for path, last in (None, True), ("last", True), ("last", "link"):
        name = f"back {path} {last}"
        options = partial(saving, save_top_k=-1, save_last=last)
        method = {"resume": path is None}
        whole = fit(name, Module(), method, ckpt_path=path, max_steps=4, **options())
        before = contents(name)
        if RANK == 0:
            roll_back(str(out / backend / name), 2)
        assert set(before.values()) <= set(contents(name).values())
        again = fit(name, Module(), method, ckpt_path=path, max_steps=4, **options()).model
        assert len(again.seen) == 2 * ACCUMULATE and torch.equal(flat(again), flat(whole.model))


def restart_with_shared_checkpoint_folder():
    """An earlier fold has higher steps in the folder, and is loaded first."""
    (run_dir := out / "folds-job").mkdir(exist_ok=True)
    for count in range(3):
        resumes._start = resumes.ThisStart()
        job = {"SLURM_JOB_ID": "8", "SLURM_RESTART_COUNT": str(count)}
        with mock.patch.dict(os.environ, job, MPITRAIN_RUN_DIR=str(run_dir)):
            resumes.note_load(out / "fold models", 99)
            saver = ModelCheckpoint(out / "fold models", every_n_train_steps=1)
            options = {"callbacks": [saver], "enable_checkpointing": True}
            with warnings.catch_warnings(), contextlib.suppress(InterruptedError):
                warnings.simplefilter("error", mt.errors.ResultWarning)
                fit("fold", Crashing(2 * count + 2), RESUME, **options)
        dist.barrier()


class Crashing(Module):
    def __init__(self, step):
        super().__init__()
        self.last_step = step

    def on_train_batch_start(self, batch, index):
        if self.global_step == self.last_step:
            raise InterruptedError


def check_stops(start):
    """Two stops, the rest and a further start train on each batch once."""
    modules = [Module(signal_at=at) for at in (0, STEPS * ACCUMULATE, None, None)]
    trainers = [start(module) for module in modules]
    assert [trainer.code is None for trainer in trainers] == [False, False, True, True]
    assert sum(len(module.seen) for module in modules) == EPOCHS * STEPS * ACCUMULATE
    assert torch.equal(flat(modules[2]), flat(modules[3]))
    return trainers[-1]


def resume_option():
    trainer = check_stops(lambda module: fit("option", module, RESUME | DILOCO))
    trainer.validate(module := Module(), DataLoader(DATA, 2), verbose=False)
    assert torch.equal(flat(module), flat(network()))
    assert fit("option", Module(), RESUME, fast_dev_run=True).ckpt_path is None
    assert fit("option", Module(), {"resume": False}, max_steps=1).ckpt_path is None
    with pytest.raises(mt.errors.UsageError, match="resume='runs/a'.* default_root_dir"):
        MPITrainStrategy(resume="runs/a")


def other_internals():
    """Lightning renames the hook that makes its launcher, or the argument of its private `fit`."""
    fit("internals", Module(), RESUME, max_steps=1)
    with mock.patch.object(
        MPITrainStrategy, "_configure_launcher", DDPStrategy._configure_launcher
    ):
        assert fit("internals", Module(), RESUME, max_steps=2).ckpt_path.endswith("step=1.ckpt")
    run = lightning.Trainer._fit_impl
    with mock.patch.object(lightning.Trainer, "_fit_impl", lambda *args: run(*args)):
        assert fit("internals", Module(), {}, max_steps=3).global_step == 3
        with pytest.raises(mt.errors.NotInThisVersion, match="resume=True .*last_checkpoint"):
            fit("internals", Module(), RESUME, max_steps=4)


def named_checkpoint():
    first = last_checkpoint(fit("named", Module(), RESUME, max_steps=1))
    fit("named", Module(), RESUME, max_steps=2)
    before = contents("named")
    trainer = fit("named", Module(0.2), RESUME, ckpt_path=first, max_steps=2)
    assert trainer.ckpt_path == first and set(before.values()) < set(contents("named").values())
    trainer.ckpt_path = first
    trainer.fit(Module(), DataLoader(DATA, 2))
    assert trainer.ckpt_path == first


def fit_last(name, module, saver, method=TOP_K, **options):
    if saver is not None:
        options |= {"callbacks": [ModelCheckpoint(**saver)], "enable_checkpointing": True}
    return fit(name, module, method, ckpt_path="last", **options)


def last():
    fixed = {"save_last": True, "dirpath": out / "elsewhere"}
    check_stops(lambda module: fit_last("last fixed", module, fixed))
    check_stops(lambda module: fit_last("last link", module, {"save_last": "link"}))
    check_stops(lambda module: fit_last("last versions", module, {}, logger=True))
    check_stops(lambda module: fit_last("last no saver", module, None))
    fit_last("last fixed", Module(signal_at=2 * STEPS * ACCUMULATE), fixed, max_epochs=3)
    fit_last("last fixed", Module(), fixed, method=None, max_epochs=3)  # plain Lightning continues
    assert not fit_last("last fixed", Module(), fixed, max_epochs=3).lightning_module.seen


def last_in_shared_root():
    def by_dirpath(fold, module):
        return fit_last("shared", module, {"save_last": True, "dirpath": out / f"fold {fold}"})

    def by_version(fold, module):
        return fit_last("shared", module, {"save_last": True}, logger=CSVLogger(out, version=fold))

    for _ in range(2):  # a sweep that was never stopped
        assert fit_last("sweep", Module(), {}, logger=True, max_steps=1).ckpt_path is None
    for start in by_dirpath, by_version:
        stopped = last_checkpoint(start(0, Module(signal_at=0)))
        with quiet():
            assert start(1, Module()).ckpt_path is None
        assert start(0, Module()).ckpt_path == stopped


def unreadable():
    class Holder(Module):
        def __init__(self, value):
            super().__init__()
            self.save_hyperparameters("value")

    def reports(name, value, **options):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            fit(name, Holder(value), RESUME | DILOCO, callbacks=[SaveAt(1)], max_steps=2, **options)
        return [str(x.message) for x in caught if "weights_only=False" in str(x.message)]

    assert not reports("plain value", "data")
    assert not reports("trusted", torch.nn.Tanh(), weights_only=False)
    assert not reports("path", Path("data"))
    module = reports("module", torch.nn.Tanh())
    assert len(module) == (RANK == 0)
    if RANK == 0:
        assert re.match("the next start .*unused.ckpt.*Tanh", module[0])
    with pytest.raises(pickle.UnpicklingError):
        reports("module", torch.nn.Tanh(), weights_only=None)
    reports("module", torch.nn.Tanh(), weights_only=False)
    for allowed in [], [type(Path())]:
        with torch.serialization.safe_globals(allowed):
            reports("path", Path("data"))
            assert (type(Path()) in torch.serialization.get_safe_globals()) == bool(allowed)


def rate_finder():
    def start(name, module):
        module.lr, finder = 0.5, LearningRateFinder(1e-3, num_training_steps=14)
        return fit(name, module, RESUME, callbacks=[finder], max_epochs=5)

    whole = start("finder whole", Module())
    assert whole.optimizers[0].param_groups[0]["lr"] != 0.5
    assert start("finder", Module(signal_at=4 * STEPS * ACCUMULATE)).code is not None
    assert_close(start("finder", Module()).lightning_module, whole.lightning_module)
    tuner, module = Tuner(fit("tuner", Module(), RESUME, max_steps=1)), Module()
    tuner.lr_find(module, DataLoader(DATA, 2), num_training=2, update_attr=False)
    assert torch.equal(flat(module), flat(network())), "a Tuner must not resume"

    class Tuned(Module):
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), self.lr)

    def search(trainer):
        Tuner(trainer).lr_find(module, DataLoader(DATA, 2), num_training=2, update_attr=False)

    for steps, found in (1, 0.1), (2, 0.2):  # as a search on shuffled data may
        module = Tuned()
        module.lr = found
        with no_warning():
            fit("tuned", module, RESUME, max_steps=steps, prepare=search)


def same_samples():
    """The same processes read the same samples as with DDPStrategy."""

    def reads(method, workers):
        loader = DataLoader(generated.LoggedReads(DATA), 2, shuffle=True, num_workers=workers)
        fit(f"reads {method} {workers}", Module(), method, loader)
        return loader.dataset.reads()

    for workers in (0, 2):
        assert reads({}, workers) == reads(None, workers) != {}


def whole_epochs():
    """Schedules continue from a save after a batch, a validation or an epoch."""

    def run(name, when, path=None):
        saver = ModelCheckpoint(out / backend / name, "{step:03d}", save_top_k=-1, **when)
        hooks = [GradientAccumulationScheduler({0: 4, 1: 2}), saver]
        options = {"callbacks": hooks, "enable_checkpointing": True, "accumulate_grad_batches": 1}
        options.update(max_epochs=3, limit_train_batches=4, enable_progress_bar=True)
        return fit(name, Monitored(), DILOCO, None, True, path, **options)

    intervals = [{"every_n_train_steps": 1}, {"save_on_train_epoch_end": False}, {}]
    for index, when in enumerate(intervals):
        whole = run(f"whole {index}", when)
        for path in sorted((out / backend / f"whole {index}").glob("step=00[123].ckpt")):
            resumed = run(f"whole {index} {path.stem}", when, path)
            assert resumed.lr_scheduler_configs[0].scheduler.last_epoch == 3, path
            assert torch.equal(flat(resumed.model), flat(whole.model)), path


def partial_epochs():
    """What a resume cannot make up is logged, and hooks do not run without their outputs."""

    class Collecting(Module):
        def on_train_epoch_start(self):
            self.trainer.accumulate_grad_batches = 4

        def on_train_batch_start(self, *_):
            self.log("mean", 1.0, on_epoch=True)

        def on_train_epoch_end(self):
            assert self.seen

    for at, hook, metric in [(1, "start", "value of 'mean' lacks"), (STEPS // 2, "end", "")]:
        whole = fit(hook, Collecting(), {}, callbacks=[SaveAt(at)])
        with logged() as texts:
            resumed = fit(hook, Collecting(), {}, ckpt_path=out / backend / hook / "unused.ckpt")
        assert RANK or re.search(f"{metric}.*Collecting.on_train_epoch_{hook} is not", str(texts))
        assert torch.equal(flat(resumed.model), flat(whole.model))


def unusual_positions():
    """A save within the last batch repeats it, and an epoch that a hook has ended stays ended."""

    class Saving(Module):
        def on_train_batch_start(self, batch, index):
            if self.global_step == 2:
                self.trainer.save_checkpoint(out / backend / "within.ckpt")

    class Ending(Module):
        def on_train_batch_start(self, batch, index):
            return -1 if index == 2 else None

    options = {"accumulate_grad_batches": 1, "limit_train_batches": 3}
    whole = fit("within", Saving(), {}, **options).model
    resumed = fit("within", Module(), {}, ckpt_path=out / backend / "within.ckpt", **options).model
    assert resumed.seen == whole.seen[2:]
    fit("ending", Ending(), {}, max_epochs=1)
    assert [epoch for epoch, _ in fit("ending", Ending(), {}).model.seen] == [1, 1]


def stateful_loader():
    stop_and_resume("stateful", TOP_K, lambda: StatefulDataLoader(DATA, 2), STEPS * ACCUMULATE)


def combined_loaders():
    class Joined(Module):
        def training_step(self, batch, index):
            return super().training_step(torch.cat([x for x in batch if x is not None]), index)

    for mode in ("max_size", "max_size_cycle"):

        def loader(mode=mode):
            return CombinedLoader([DataLoader(DATA[: 6 * SIZE], 2), DataLoader(DATA, 2)], mode)

        stop_and_resume(mode, {}, loader, 2, kind=Joined)


class UndeclaredAverage(lightning.Callback):
    def on_train_batch_end(self, trainer, module, *_):
        weight = module.net[0].weight.detach()
        self.average = getattr(self, "average", weight).lerp(weight, 0.1)

    def on_train_end(self, trainer, module):
        module.net[0].weight.data.copy_(self.average)


def derived_weights():
    """Averages end equal, come back in a further start, and do not feed a longer run."""

    def run(name, hook, **options):
        module = fit(name, Module(), DILOCO, callbacks=[hook], **options).model
        assert_replicas_equal(module)
        return flat(module)

    run("own average", UndeclaredAverage())
    first, again = (run("swa", StochasticWeightAveraging(0.1, 1)) for _ in range(2))
    assert torch.equal(first, again)
    run("longer", EMAWeightAveraging(decay=0.5), max_steps=STEPS - 2)
    longer = run("longer", EMAWeightAveraging(decay=0.5))
    hooks = [EMAWeightAveraging(decay=0.5), SaveAt(STEPS - 2)]
    assert torch.equal(longer, flat(fit("long", Module(), DILOCO, callbacks=hooks).model))


def replaced_optimizer():
    class Replacing(Module):
        def on_train_epoch_end(self):
            self.trainer.strategy.setup_optimizers(self.trainer)

    with pytest.raises(mt.errors.UsageError, match="optimizer was replaced"):
        fit("replaced", Replacing(), DILOCO)
    assert_replicas_equal(fit("replaced int8", Replacing(), {"compressor": "int8"}).model)

    class WithoutOptimizer(Module):
        def configure_optimizers(self):
            return None

    fit("no optimizer", WithoutOptimizer(), {})


def devices():
    assert_close(fit("devices", Module(), DILOCO, devices="auto").model, diloco_reference())
    tasks = {"SLURM_NTASKS": "6", "SLURM_NTASKS_PER_NODE": "3", "SLURM_NODEID": "0"}
    tasks.update(SLURM_PROCID=str(RANK), SLURM_LOCALID=str(RANK))
    identity = launch.Identity(RANK, 6, RANK, 3, "srun")
    with (
        mock.patch.dict(os.environ, tasks),
        mock.patch.object(launch, "identity", lambda: identity),
    ):
        strategy = MPITrainStrategy(cluster_environment=SLURMEnvironment())
        trainer = lightning.Trainer(accelerator="cpu", strategy=strategy, logger=False)
    assert (trainer.num_nodes, trainer.num_devices) == (2, 3)


def released():
    """Release 897b5fa saved this file on two ranks, in the run that `whole` repeats."""
    path = Path(__file__).parents[2] / "pure" / "released" / "lightning-897b5fa.ckpt"
    whole = fit("released whole", Module(0.2), DILOCO, callbacks=[SaveAt(3)])
    assert_close(fit("released", Module(0.2), DILOCO, ckpt_path=path).model, whole.model)


def released_names():
    """A strategy that 0.3.0, 0.4.0 or 0.5.0 has pickled after a `fit` names these."""
    names = {
        "lightning": "_BeforeCallbacks _AfterCallbacks",
        "lightning.strategy": "_BeforeCallbacks _AfterCallbacks",
        "lightning.loading": "launch",
        "lightning.position": "LoopPosition _LoopStage",
        "checkpoint.experiment": "Experiment Policy Refused.IF_NAMED Refused.IN_SWEEP "
        "OnResume.OVERRIDDEN",
    }
    for module, words in names.items():
        for name in words.split():
            pkgutil.resolve_name(f"mpitrain.{module}:{name}")


def released_record():
    """Release f4c27bb saved this file on two ranks, after one epoch."""
    path = Path(__file__).parents[2] / "pure" / "released" / "lightning-f4c27bb.ckpt"
    (wider := Module(0.2)).hparams.width = 2
    with warns("module.hparams.width was 1 and is 2. That run"):
        assert not fit("record", wider, DILOCO, ckpt_path=path, max_epochs=1).model.seen
    with pytest.raises(mt.errors.Mismatch, match="synchronizer was.*dataset 0 was 48 and is 24"):
        fit("record", Module(0.2), {}, DataLoader(DATA[:24], 2), ckpt_path=path, max_epochs=1)
    whole = fit("record whole", Module(0.2), DILOCO, callbacks=[SaveAt(STEPS)])
    assert_close(fit("record", Module(0.2), DILOCO, ckpt_path=path).model, whole.model)


def released_method():
    """Release 654d7924 saved this file on two ranks with `SaveAt(3)`, and resumed from it."""
    folder = Path(__file__).parents[2] / "pure" / "released" / "lightning-654d7924"
    path = out / backend / "654d7924" / "step=3.ckpt"
    if RANK == 0:
        shutil.copytree(folder, path.parent)
    mt.init().barrier()
    method = DILOCO | {"compressor": "int4", "experiment": "a"}
    with pytest.raises(mt.errors.Mismatch, match="experiment"):
        fit("654d7924", Scheduled(0.2), method | {"experiment": "b"}, ckpt_path=path)
    model = fit("654d7924", Scheduled(0.2), method, ckpt_path=path).model
    torch.testing.assert_close(flat(model), torch.from_numpy(numpy.load(folder / "final.npy")))


def released_diverged():
    """Release 654d7924 saved it on two ranks, with NaN from step 3 on, and with keys in clear."""
    released = Path(__file__).parents[2] / "pure" / "released" / "lightning-diverged-654d7924"

    class Slower(Module):
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)

    fit("group", Module(), {}, max_steps=0)  # `contents` needs the process group
    for name, method, path in ("old", RESUME, None), ("old last", {"resume": False}, "last"):
        if RANK == 0:
            shutil.copytree(released, out / backend / name)
        before, module = contents(name), Slower()
        module.hparams.update(key="made-up-key-two", users={"made_up_key_two": 1})
        with logged() as texts:
            trainer = fit(name, module, method, ckpt_path=path, max_steps=4, **saving())
        assert trainer.ckpt_path.endswith("step=2.ckpt") and flat(module).isfinite().all()
        assert trainer.optimizers[0].param_groups[0]["lr"] == 0.1
        assert RANK or ("key has changed" in str(texts) and not re.search("made.up", str(texts)))
        assert set(before.values()) < set(contents(name).values())
    if RANK == 0:
        root = str(shutil.copytree(released, out / backend / "old back"))
        assert "moved checkpoints/last.ckpt" in roll_back(root, 2)


def stop_for_other_ranks():
    trainer = fit("ranks", Module(signal_at=0), DILOCO)
    torch.save(trainer.lightning_module.seen, out / f"seen.{RANK}")


def resume_on_other_ranks():
    """It has the outer momentum, and trains on exactly the rest of the epoch."""
    before = [batch for path in out.glob("seen.*") for batch in torch.load(path)]
    path = next((out / backend / "ranks").glob("stopped*"))
    saved = torch.load(path)["mpitrain"]["method"]["kept"]["outer momentum"]

    class Check(lightning.Callback):
        def on_train_start(self, trainer, _):
            loaded = trainer.strategy.method.state_dict()["kept"]["outer momentum"]
            tensors = [name for name in saved if torch.is_tensor(saved[name])]
            assert tensors and all(torch.equal(loaded[name], saved[name]) for name in tensors)

    after = fit("ranks", Module(), DILOCO, callbacks=[Check()]).lightning_module.seen
    first_epoch = [sample for epoch, batch in before + after if epoch == 0 for sample in batch]
    assert before and sorted(first_epoch) == list(range(48))


def seeds_of_test_workers():
    class Tested(Module):
        def test_step(self, batch):
            self.seen.append(batch)

    def draw(kind, batch):
        if kind is MPITrainStrategy:
            signal.raise_signal(signal.SIGTERM)  # in the worker
        return random.random()

    def draws(kind):
        module, options = Tested(), {"logger": False, "enable_progress_bar": False}
        lightning.seed_everything(0, workers=True)
        loader = DataLoader(DATA, 4, num_workers=1, collate_fn=partial(draw, kind))
        strategy = kind(process_group_backend=backend)
        trainer = lightning.Trainer(accelerator="cpu", devices=SIZE, strategy=strategy, **options)
        trainer.test(module, loader)
        return module.seen

    with mock.patch.dict(os.environ):
        assert draws(MPITrainStrategy) == draws(DDPStrategy) != []


def wrappers_and_export():
    """The second start compiles a layer. Both have a scripted one, if torch can script."""
    script = getattr(torch.jit, "script", lambda layer: layer)  # torch 2.16 cannot

    def module(wrap=lambda layer: layer):
        module = Module()
        module.net[0], module.net[1] = wrap(module.net[0]), script(module.net[1])
        return module

    fit("wrappers", module(), DILOCO, max_epochs=1)
    trainer = fit("wrappers", module(partial(torch.compile, backend="eager")), DILOCO)
    plain = fit("no wrappers", Module(), DILOCO, callbacks=[SaveAt(STEPS)]).lightning_module
    assert_close(trainer.lightning_module, plain)
    assert b"mpitrain" not in pickle.dumps(plain)


def pytorch_lightning_package():
    """Run cases of this file with the imports of the other package."""
    pattern = r"(?m)^(from mpitrain\.|from )lightning(\.pytorch)?"
    source = re.sub(pattern, r"\1pytorch_lightning", Path(__file__).read_text())
    source = source.replace("\nimport lightning", "\nimport pytorch_lightning as lightning")
    other = {"__name__": "other", "out": out / "other", "backend": backend}
    exec(source, other)
    for name in "resume", "finished":
        other[name]()
    with pytest.raises(ValueError, match="import it from mpitrain.pytorch_lightning"):
        other["lightning"].Trainer(strategy=MPITrainStrategy())


def generated_programs():
    if not dist.is_initialized():  # no earlier case has run
        dist.init_process_group("mpitrain")
    assert not generated.run(out / "generated", ["loop", "ddp", "lightning"], range(2))


if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[2] / "support"))
    import listing

    mt.allow("finished_run")  # this process stands for many starts
    out, results = Path(sys.argv[1]), {}
    os.environ.pop("MPITRAIN_RUN_DIR", None)  # or the first stop would apply to all later runs
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.simplefilter("ignore")
    with listing.one_lister():
        for backend, words in groupby(sys.argv[2:], lambda word: word.split(":")[0]):
            for word in words:
                globals()[word.split(":")[1]]()
                assert dist.get_backend() == backend
                print(f"passed: {word}", flush=True)
            dist.barrier()
            dist.destroy_process_group()
