"""Models the messages with which each compressor averages gradients.

Small tensors count as compressed, although training sends them uncompressed. A profile has no
shapes, so every matrix is assumed to be four times as long as wide.
"""

from collections.abc import Callable
from functools import partial
from math import ceil
from typing import Any, NamedTuple

import torch

from mpitrain.cli.perfmodel.event_clock import Message
from mpitrain.cli.perfmodel.network import Cluster
from mpitrain.compressors import DGC, GTopK, PowerSGD, RandomK, ScaleCom, Segment, TopK
from mpitrain.compressors.exchange import break_even_bytes, gathered, mean_compressor

SIDES = 2.5  # (rows + columns) / sqrt(rows * columns) of such a matrix


class Exchange(NamedTuple):
    """The collectives that average one compressed message."""

    length: Callable[[int], float]  # float32 count -> bytes of the message
    phases: tuple[Callable[[float], Message], ...]  # bytes of the message -> cost, in order
    volume: float  # bytes that a rank sends per byte of the message


def dense_exchange(cluster: Cluster) -> Exchange:
    all_reduce = partial(cluster.collective, "all_reduce")
    return Exchange(lambda count: 4 * count, (all_reduce,), 2 * cluster.remote_share)


def exchange_for(compressor: Any, count: int, cluster: Cluster) -> Exchange | None:
    """Return how `compressor` sends `count` values, or None if dense is shorter.

    `Threshold` is not supported: its message size depends on the gradients.
    """
    if not count or compressor is None:
        return None
    size, all_gather = cluster.size, partial(cluster.collective, "all_gather")
    if isinstance(compressor, DGC):
        compressor = TopK(compressor.share)
    if isinstance(compressor, GTopK):  # log2 p messages, each to one rank
        rounds, share = compressor.phases(size), compressor.share
        if ceil(share * count) * rounds >= count:
            return None
        return Exchange(lambda n: 8 * ceil(share * n), (cluster.sendrecv,) * rounds, rounds)
    if not hasattr(compressor, "length"):
        return _all_reduce_exchange(compressor, cluster)
    length = compressor.length
    if compressor.talk is not gathered:  # all-to-all, then an all-gather of the means
        ratio = mean_compressor(compressor).length(count) / length(count)
        phases = cluster.all_to_all, lambda nbytes: all_gather(ratio * nbytes)
        return Exchange(length, phases, (1 + ratio) * cluster.remote_share)
    if length(count) >= break_even_bytes(torch.empty(0), [Segment(0, count)], size):
        return None
    return Exchange(length, (lambda nbytes: all_gather(size * nbytes),), size - 1)


def _all_reduce_exchange(compressor: PowerSGD | RandomK | ScaleCom, cluster: Cluster) -> Exchange:
    _, (all_reduce,), volume = dense_exchange(cluster)
    if isinstance(compressor, PowerSGD):  # one all-reduce for each factor

        def length(count: int) -> float:
            factors = compressor.rank * SIDES * count**0.5
            return 4 * (factors if 2 * factors <= count else count)

        return Exchange(length, (lambda nbytes: all_reduce(nbytes / 2),) * 2, volume)
    # With ScaleCom, one rank first broadcasts the indices.
    first = [partial(cluster.collective, "broadcast")] if isinstance(compressor, ScaleCom) else []
    volume += len(first) * cluster.remote_share
    return Exchange(lambda count: 4 * ceil(compressor.share * count), (*first, all_reduce), volume)
