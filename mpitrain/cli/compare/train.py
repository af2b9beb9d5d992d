"""Trains with one method. Each rank is a thread of this process, with its own model."""

import copy
import itertools
import threading
import time
from collections.abc import Sequence
from statistics import mean
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from mpitrain.cli.common import optimizers
from mpitrain.cli.common.method_spec import Options
from mpitrain.cli.common.optimizers import MakeOptimizer
from mpitrain.cli.compare.tasks import Task
from mpitrain.comm import threaded
from mpitrain.optim.optimizer import DistributedOptimizer
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.synchronizers.ssp import SSP
from mpitrain.utils.refusals import allow

TIMEOUT = 3600  # seconds: many ranks share the CPU, and a failed rank is noticed at once anyway
adamw = optimizers.TABLE["adamw"].make
History = tuple[list[float], list[float], float]  # a rank's `losses`, `sent` and `dense`


class TrainingResult(NamedTuple):
    """The result of one training run. Losses are in the unit of the task."""

    losses: list[float]  # by step, averaged over the ranks
    sent: list[float]  # cumulative bytes by step, averaged over the ranks
    final_loss: float  # on held-out samples
    dense: float  # bytes that dense training would have sent
    accuracy: float | None = None  # on held-out samples; missing in older --runs files


class SharedUpdate:
    """Computes each update once for all ranks with equal gradients, saving a third of a step."""

    def __init__(self, model: nn.Module, make_optimizer: MakeOptimizer) -> None:
        self.params = list(copy.deepcopy(model).parameters())
        self._optimizer = make_optimizer(self.params)
        self._lock = threading.Lock()
        self._steps = 0

    def step(self, number: int, params: Sequence[Tensor], rate: float) -> None:
        """Take step `number` with the gradients of `params`, unless another rank already has."""
        with self._lock:
            if number == self._steps:
                return
            for shared, param in zip(self.params, params, strict=True):
                shared.grad = param.grad
            for group in self._optimizer.param_groups:
                group["lr"] = rate
            self._optimizer.step()
            self._steps = number


class SharedOptimizer(Optimizer):
    """Copies a SharedUpdate. No rank can be a step ahead, since it needs everyone's gradients."""

    def __init__(self, model: nn.Module, shared: SharedUpdate) -> None:
        super().__init__(model.parameters(), {"lr": 0.0})
        self._shared, self._steps = shared, 0

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        (group,) = self.param_groups
        self._steps += 1
        self._shared.step(self._steps, group["params"], group["lr"])
        for param, shared in zip(group["params"], self._shared.params, strict=True):
            param.copy_(shared)


def train_ranks(
    task: Task,
    options: Options,
    ranks: int,
    steps: int,
    seed: int,
    rate: float,
    slow: float = 1.0,
    make_optimizer: MakeOptimizer = adamw,
) -> TrainingResult:
    """Train on `ranks` threads. The last rank takes `slow` times as long for a step."""
    initial = task.model(seed)
    models = [copy.deepcopy(initial) for _ in range(ranks)]  # the threads share one generator
    synchronizer = options.get("synchronizer", "bsp")
    shared = SharedUpdate(initial, make_optimizer) if synchronizer == "bsp" else None
    timing_matters = isinstance(synchronizer, SSP) or traits_of(synchronizer).own_pace
    slow = slow if timing_matters else 1.0

    def program(comm: threaded.Comm) -> History:
        settings = steps, seed, rate, slow, shared, make_optimizer
        return train_rank(comm, models[comm.rank], task, options, *settings)

    results = threaded.run(ranks, program, seconds=TIMEOUT, turns=not timing_matters)
    losses, sent, dense = zip(*results, strict=True)
    means = [sum(step) / ranks * task.scale for step in zip(*losses, strict=True)]
    final_loss, accuracy = task.evaluate(models[0])
    mean_sent = [mean(step) for step in zip(*sent, strict=True)]
    return TrainingResult(means, mean_sent, final_loss, dense[0], accuracy)


def train_rank(
    comm: threaded.Comm,
    model: nn.Module,
    task: Task,
    options: Options,
    steps: int,
    seed: int,
    rate: float,
    slow: float = 1.0,
    shared: SharedUpdate | None = None,
    make_optimizer: MakeOptimizer = adamw,
) -> History:
    """Train one rank. The history is by global step: asynchronous ranks take more or fewer."""
    inner = SharedOptimizer(model, shared) if shared else make_optimizer(model.parameters())
    options = {"bucket_bytes": 1 << 20, "schedule": "at_end", **options}
    allow("double_momentum")  # the table remarks on it
    optimizer = DistributedOptimizer(inner, model, comm, **options)
    losses: list[float] = []
    sent: list[float] = []
    for local_step in itertools.count():
        if (done := optimizer.steps) >= steps:
            break
        start = time.perf_counter()
        for group in optimizer.param_groups:  # warm up for a tenth of the steps, then decay
            group["lr"] = rate * min((done + 1) / (steps / 10), 1.05 - done / steps)
        optimizer.zero_grad()
        loss = task.loss(model, seed, local_step, comm.rank)
        loss.backward()
        if slow > 1 and comm.rank == comm.size - 1:
            time.sleep((slow - 1) * (time.perf_counter() - start))
        optimizer.step()
        new = min(steps, optimizer.steps) - len(losses)
        losses += [loss.item()] * new
        sent += [optimizer.traffic.sent] * new
    optimizer.synchronize()
    return losses, sent, optimizer.traffic.dense
