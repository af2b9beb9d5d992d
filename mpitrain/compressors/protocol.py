"""What a Compressor is: a code for a run of numbers, and the talk that makes means of its messages.

A compressor is a value without state: frozen, so that equal ones share buckets, and safe to use for
any tensor. What a method keeps of each parameter (a residual) is kept for it, see `kept`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, MutableMapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import torch

_WORD = 0xFFFFFFFF


class RankContext(NamedTuple):
    """One rank's place among those that talk, and which talk it is: the rest is equal on all."""

    rank: int
    size: int
    turn: int = 0  # steps so far
    place: int = 0  # of the values among all of their kind
    scale: float = 1.0  # by which the program has multiplied its losses

    def seed(self, number: int = 0) -> int:
        """Return a seed of 32 bits that no other talk has, the same on all ranks."""
        seed = 0
        for part in (self.turn, self.place, number):
            seed = (seed ^ part) * 0x9E3779B1 & _WORD
            seed ^= seed >> 15
        return seed


@dataclass(frozen=True)
class Segment:
    """One tensor among the values: those from `begin` to `end`, as they lie in memory."""

    begin: int
    end: int
    rows: int = 1  # that it has as a matrix: 1 if it is none
    notes: MutableMapping[str, torch.Tensor] = field(default_factory=dict, compare=False)
    # what a talk remembers of it from step to step
    used: bool = field(default=True, compare=False)  # whether this rank has a gradient for it


class Request(NamedTuple):
    """The collective that a talk wants next; it is sent the answer, as long and flat.

    message: of the same length on all ranks: for all_to_all and all_gather in rows, one for each
    rank; for all_reduce numbers, whose mean it is to become; for swap two halves, the first for
    `peer`, whose own is the answer. peer: for broadcast the rank whose message it is.
    """

    collective: str
    message: torch.Tensor
    peer: int = 0


ExchangeSteps = Generator[Request, torch.Tensor, None]


class Compressor(Protocol):
    """What travels instead of the values, and what is left behind.

    It may have more:

    answer              the compressor of means, where that is another one
    drawn(seed)         return it with a random stream of its own
    prepare(values, runs, seat)     change gradients before what is owed is added
    small               what small tensors travel with, if not dense
    phases(size)        how many messages of a talk follow each other, if more than 2
    absolute = True     it must know the scale of the losses, though it keeps nothing
    moves = False       it is for gradients, not for how far parameters have moved
    once = True         it takes all gradients of a step at once, for none add to what it returns
    notes               names of what its talk remembers of a parameter, for checkpoints

    One whose talk is its own needs neither length, encode nor sum; gossip then refuses it.
    """

    unit: int  # a run of numbers is cut between ranks at multiples of so many
    feedback: bool  # whether what is left behind is added to the next values
    # talk(code, values, left, runs, seat): a generator at whose end `values` is the mean; `left`
    # (as long, or None) is what this rank has not sent; runs: the tensors in `values`
    talk: Callable[
        [Any, torch.Tensor, torch.Tensor | None, Sequence[Segment], RankContext], ExchangeSteps
    ]

    def length(self, count: int) -> int:
        """Return the bytes of the message for `count` values: a multiple of 8."""

    def encode(
        self, values: torch.Tensor, message: torch.Tensor, left: torch.Tensor | None
    ) -> None:
        """Write what stands for `values` into `message`; into `left`, if given, what does not."""

    def sum(self, messages: torch.Tensor, total: torch.Tensor) -> None:
        """Let `total` be the sum of what the rows of `messages` stand for, added in their order."""
