"""Worth: whether a compressor pays between these ranks, measured once while they train.

A compressor sends fewer bytes and computes more. On a slow network that pays; within a node, where
a gradient is copied faster than it is encoded, it does not. So after some steps the same message is
sent both ways, as buckets travel, and who pays for nothing is told.

With compressor="auto" whole steps are tried, for what backward hides costs nothing: some turns of
them with and some without, once buckets have been found.
"""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable
from statistics import median
from typing import Any

import torch

from mpitrain.gradients.bucket_assignment import prices

AFTER = 8  # steps, when the buckets have been planned
NBYTES = 1 << 20  # of the message
SETTLED = 80  # steps, after which no layout of buckets is tried any more
TURN = 4  # steps with or without; the first is not timed
TURNS = 12
GAIN = 1.03  # times as fast steps must be, for less is chance


class Worth:
    """Compares dense(part) -> Work with coded(part) -> Work, on `device`.

    agree(tensor): the largest of all ranks, in place. name: of the compressor, for people.
    """

    def __init__(
        self,
        dense: Callable[[Any], Any],
        coded: Callable[[Any], Any],
        agree: Callable[[torch.Tensor], None],
        device: torch.device,
        name: str,
    ) -> None:
        self.gain = 0.0  # how many times sooner a message is there coded than dense; 0: not known
        self._ways = dense, coded
        self._agree = agree
        self._device = device
        self._name = name
        self._steps = 0

    def step(self, tells: bool) -> None:
        """A step has ended. tells: whether this rank warns. Collective."""
        self._steps += 1
        if self._steps != AFTER:
            return
        dense, coded = (
            prices.measured(start, self._agree, NBYTES, (NBYTES,), device=self._device)(NBYTES)
            for start in self._ways
        )
        self.gain = dense / coded
        if self.gain < 1 and tells:
            warnings.warn(
                f"compressor={self._name} does not pay here: gradients take "
                f"{1 / self.gain:.1f} times as long as without it, for between these "
                "ranks they are copied faster than they are encoded; leave it out",
                stacklevel=4,
            )


class Tried:
    """Calls use(whether), turn by turn, and in the end with what has made steps shorter.

    agree(tensor): the largest of all ranks, in place.
    """

    gain = 0.0  # of a message: not known

    def __init__(self, use: Callable[[bool], None], agree: Callable[[torch.Tensor], None]) -> None:
        self._use, self._agree = use, agree
        self._steps = -SETTLED
        self._then = 0.0
        self._taken = torch.zeros(2, TURNS // 2, dtype=torch.float64, device="cpu")

    def step(self, tells: bool) -> None:
        """A step has ended. Collective."""
        self._steps += 1
        if not 0 <= self._steps <= TURN * TURNS:
            return
        now = time.perf_counter()
        turn, place = divmod(self._steps - 1, TURN)
        if turn >= 0 and place > 0:
            self._taken[turn % 2, turn // 2] += now - self._then
        self._then = now
        if self._steps % TURN == 0:
            self._use(self._steps // TURN % 2 == 1)
        if self._steps == TURN * TURNS:
            self._agree(self._taken.view(-1))
            plain, packed = (median(row) for row in self._taken.tolist())
            self._use(plain > GAIN * packed)
