"""Rehearsal: what a rank computes for a method, timed in steps of the optimizer itself.

One rank trains a model whose layers take no time, among others that only echo it. So all is counted
that a compressor timed by itself leaves out: hooks, residuals, memory that no cache holds any more.
What messages cost is not: see `network`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from statistics import median
from typing import Any

import torch

from mpitrain.cli.bench import models
from mpitrain.comm import threaded
from mpitrain.comm.threaded import Collective, Rendezvous, Work
from mpitrain.optim.optimizer import DistributedOptimizer
from mpitrain.runtime.exit_hooks import thread_as_rank

BUCKET = 8 << 20  # bytes
MOST = 100 << 20  # bytes of a long model that stand for all
EVERY = 2  # steps between meetings: with one, local SGD sends gradients
FIRST = 2  # rounds, in which memory is laid out
ROUNDS = 5


class Echo(Rendezvous):
    """Where rank 0 meets others that have brought what it has."""

    _spent = 0.0

    def clock(self) -> float:
        """Return this thread's CPU time, without that for the answers of the others."""
        return time.thread_time() - self._spent

    def submit(
        self, key: Any, rank: int, call: Any, value: Any, combine: Callable[[Sequence[Any]], None]
    ) -> Work:
        """Return a Work that has ended."""
        begun = time.thread_time()
        verb = call if call == "object" else call[0].split()[0]
        if verb == "object":
            value[1].extend([value[0]] * self.size)
        elif verb == "all_to_all":
            value[1].copy_(value[0])
        elif verb in ("all_gather", "swap"):
            rows = value[0].view(2, -1) if verb == "swap" else value.view(self.size, -1)
            rows[1:] = rows[0]
        elif verb == "broadcast" and call[0] != f"broadcast from {rank}":
            value.zero_()  # places that another rank has chosen
        entry = Collective(call, combine, None)
        entry.values, entry.done = dict.fromkeys(range(self.size)), True
        entry.complete.set()
        self._spent += time.thread_time() - begun
        return Work(self, entry, key)


class Rehearsal:
    """Steps of one of `size` ranks, with tensors as long as the last ones of `profile`."""

    def __init__(self, profile: Any, size: int) -> None:
        layers: list[Any] = []
        self.nbytes = 0
        for layer in reversed(profile.stretched(0, 0).layers):
            if self.nbytes < MOST and layer.nbytes >= 4:
                layers.append(layer._replace(nbytes=min(layer.nbytes, MOST)))
                self.nbytes += layers[-1].nbytes
        self._profile = profile._replace(layers=tuple(reversed(layers)))
        self._size = size
        draw = torch.Generator().manual_seed(0)
        self._gradients = [
            torch.randn(models.shape(layer.nbytes // 4), generator=draw)
            for layer in self._profile.layers
        ]

    def backward(self, code: Any = None) -> float:
        """Return the CPU time of a backward whose gradients are packed by `code`, or not at all."""
        if hasattr(code, "warmup"):
            code = replace(code, warmup=0)
        return self._timed(1, compressor=code)[0]

    def meeting(self, synchronizer: Any) -> float:
        """Return the CPU time in which a rank meets others."""
        return self._timed(EVERY, synchronizer=replace(synchronizer, every=EVERY))[1]

    def _timed(self, steps: int, **options: Any) -> list[float]:
        """Return the seconds of a backward, and of `steps` steps after it that update nothing."""
        model, loss = models.replay(self._profile, 0)
        for layer, gradient in zip(model, self._gradients, strict=True):
            layer.number = gradient
        echo = Echo(self._size, False, 1)
        moments = []
        with thread_as_rank():
            optimizer = DistributedOptimizer(
                Still(model.parameters(), {}),
                model,
                threaded.Comm(echo, 0),
                schedule="wait_free",
                bucket_bytes=BUCKET,
                **options,
            )
            for _ in range(FIRST + ROUNDS):
                optimizer.zero_grad()
                begun = echo.clock()
                loss(model).backward()
                between = echo.clock()
                for _ in range(steps):
                    optimizer.step()
                moments.append((between - begun, echo.clock() - between))
        return [median(taken) for taken in zip(*moments[FIRST:], strict=True)]


class Still(torch.optim.Optimizer):
    """An optimizer that takes no time: that of the program is in its profile."""

    def step(self, closure: Any = None) -> Any:
        """Leave the parameters as they are."""
