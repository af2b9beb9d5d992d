"""Exchange: what compressed gradients cost on the way. The bytes are those of `compressors.talks`.

    two_step    all to all, then the means to all            casts, integers, signs
    gathered    every rank's message to all                  top_k, dgc
    merged      log2 p messages to one rank each             gtop_k
    summed      an all-reduce of fewer numbers               random_k, scale_com, power_sgd

Small tensors are counted as compressed, though they travel as they are. A profile does not tell the
shape of a matrix: each is taken to be four times as long as wide.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import ceil
from typing import Any, NamedTuple

import torch

from mpitrain.cli.perfmodel.event_clock import Message
from mpitrain.cli.perfmodel.network import Ranks
from mpitrain.compressors import DGC, GTopK, PowerSGD, RandomK, ScaleCom, Segment, TopK
from mpitrain.compressors.exchange import break_even_bytes, gathered, mean_compressor

SIDES = 2.5  # both sides of such a matrix together, in units of the root of its area


class Exchange(NamedTuple):
    """length(count) -> bytes of the message for so many float32 values. phases: what travels one
    after the other, as a Message for so many bytes; sent: what a rank sends in all.
    """

    length: Callable[[int], float]
    phases: tuple[Callable[[float], Message], ...]
    sent: Callable[[float], float]

    def all(self, nbytes: float) -> Message:
        """Return all phases of a message of so many bytes as one."""
        found = [phase(nbytes) for phase in self.phases]
        return Message(sum(one.seconds for one in found), sum(one.work for one in found))


def exchange(code: Any, count: int, ranks: Ranks) -> Exchange | None:
    """Return how a compressor sends a model of `count` numbers; None: as they are, being shorter.

    Not for `Threshold`, whose bytes depend on the gradients.
    """
    if not count:
        return None
    if isinstance(code, DGC):
        code = TopK(code.share)
    if isinstance(code, GTopK):
        return _merged(code, count, ranks)
    if not hasattr(code, "length"):
        return _summed(code, ranks)
    if code.talk is not gathered:
        return _two_step(code, count, ranks)
    if code.length(count) >= break_even_bytes(torch.empty(0), [Segment(0, count)], ranks.size):
        return None
    return Exchange(
        code.length,
        (lambda nbytes: ranks.message("all_gather", ranks.size * nbytes),),
        lambda nbytes: (ranks.size - 1) * nbytes,
    )


def _two_step(code: Any, count: int, ranks: Ranks) -> Exchange:
    back = mean_compressor(code).length(count) / code.length(count)
    return Exchange(
        code.length,
        (ranks.exchanged, lambda nbytes: ranks.message("all_gather", back * nbytes)),
        lambda nbytes: (1 + back) * ranks.share * nbytes,
    )


def _merged(code: GTopK, count: int, ranks: Ranks) -> Exchange | None:
    phases = code.phases(ranks.size)
    if 4 * ceil(code.share * count) * phases >= 4 * count:
        return None
    return Exchange(
        lambda numbers: 8 * ceil(code.share * numbers),
        (ranks.one,) * phases,
        lambda nbytes: phases * nbytes,
    )


def _summed(code: Any, ranks: Ranks) -> Exchange:
    def low_rank(numbers: int) -> float:
        factors = code.rank * SIDES * numbers**0.5
        return 4 * (factors if 2 * factors <= numbers else numbers)

    if isinstance(code, PowerSGD):  # both factors, one after the other
        return Exchange(
            low_rank,
            (lambda nbytes: ranks.message("all_reduce", nbytes / 2),) * 2,
            lambda nbytes: 2 * ranks.share * nbytes,
        )
    assert isinstance(code, (RandomK, ScaleCom)), code
    places = isinstance(code, ScaleCom)  # which one rank tells the others
    return Exchange(
        lambda numbers: 4 * ceil(code.share * numbers),
        (partial(ranks.message, "broadcast"),) * places + (partial(ranks.message, "all_reduce"),),
        lambda nbytes: (2 + places) * ranks.share * nbytes,
    )
