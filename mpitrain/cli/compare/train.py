"""One method, trained: all ranks as threads of this process, each with a model of its own."""

from __future__ import annotations

import copy
import itertools
import time
from collections.abc import Iterable
from typing import Any, NamedTuple, Protocol

import torch

from mpitrain.cli.compare.shared_update import Alike, Common
from mpitrain.comm import threaded
from mpitrain.optim.optimizer import DistributedOptimizer
from mpitrain.synchronizers.ssp import SSP

PATIENCE = 3600  # seconds: many ranks share the processor, and one that fails is noticed at once


class Run(NamedTuple):
    """What came of one training run; losses are in the unit of its task."""

    losses: list[float]  # by step, the mean of the ranks
    sent: list[float]  # bytes that a rank had sent by then
    quality: float  # loss on held-out samples, of the model that all have in the end
    dense: float  # bytes that it would have sent without a method
    accuracy: float | None = None  # share of held-out samples told right; older files lack it


class Task(Protocol):
    """What is learnt: `text_task` and `digits_task` are such."""

    unit: str  # of losses
    about: str  # the model, and its data
    scale: float  # of a loss as `loss` returns it, to have it in that unit

    def model(self, seed: int) -> torch.nn.Module:
        """Return a new model."""

    def loss(self, model: Any, seed: int, step: int, rank: int) -> torch.Tensor:
        """Return the loss of a rank's batch: the same samples for every method."""

    def quality(self, model: Any) -> tuple[float, float]:
        """Return the loss on held-out samples, and the share of them that is told right."""


def trained(
    task: Task,
    options: dict[str, Any],
    ranks: int,
    steps: int,
    seed: int,
    rate: float,
    slow: float = 1.0,
) -> Run:
    """Train with a method; `options` are those of the DistributedOptimizer.

    slow: how many times as long as the others the last rank takes for a step.
    """
    first = task.model(seed)
    models = [copy.deepcopy(first) for _ in range(ranks)]  # the threads share one generator
    synchronizer = options.get("synchronizer", "bsp")
    common = Common(first, adamw) if synchronizer == "bsp" else None
    timely = isinstance(synchronizer, SSP) or getattr(synchronizer, "own_pace", False)
    found = threaded.run(
        ranks,
        lambda comm: lesson(
            comm,
            models[comm.rank],
            task,
            options,
            steps,
            seed,
            rate,
            slow if timely else 1.0,
            common,
        ),
        seconds=PATIENCE,
        turns=not timely,
    )
    losses = [
        sum(step) / ranks * task.scale for step in zip(*(each[0] for each in found), strict=True)
    ]
    quality, accuracy = task.quality(models[0])
    return Run(losses, found[0][1], quality, found[0][2], accuracy)


def adamw(params: Iterable[torch.Tensor]) -> torch.optim.Optimizer:
    """Return the optimizer of a model; its learning rate is set in each step."""
    return torch.optim.AdamW(params, betas=(0.9, 0.95), weight_decay=0.1)


def lesson(
    comm: Any,
    model: torch.nn.Module,
    task: Task,
    options: dict[str, Any],
    steps: int,
    seed: int,
    rate: float,
    slow: float = 1.0,
    common: Common | None = None,
) -> tuple[list[float], list[float], float]:
    """Train a rank's model; return its losses, the bytes sent by then, and those of no method.

    Both by steps of the common model, for ranks that go at their own pace make others.
    """
    inner = Alike(model, common) if common else adamw(model.parameters())
    opt = DistributedOptimizer(
        inner, model, comm, bucket_bytes=1 << 20, schedule="at_end", **options
    )
    losses: list[float] = []
    sent: list[float] = []
    for own in itertools.count():
        done = opt.steps
        if done >= steps:
            break
        begun = time.perf_counter()
        for group in opt.param_groups:  # up for a tenth, then down to a tenth
            group["lr"] = rate * min((done + 1) / (steps / 10), 1.05 - done / steps)
        opt.zero_grad()
        loss = task.loss(model, seed, own, comm.rank)
        loss.backward()
        if slow > 1 and comm.rank == comm.size - 1:
            time.sleep((slow - 1) * (time.perf_counter() - begun))
        opt.step()
        new = min(steps, opt.steps) - len(losses)
        losses += [loss.item()] * new
        sent += [opt.traffic.sent] * new
    opt.synchronize()
    return losses, sent, opt.traffic.dense
