"""Models the messages with which each compressor averages gradients.

Small tensors count as compressed, although training sends them uncompressed. A profile has no
shapes, so every matrix is assumed to be four times as long as wide.
"""

from collections.abc import Callable
from functools import partial
from math import ceil, log2
from typing import Any, NamedTuple

import torch

from mpitrain import synchronizers
from mpitrain.cli.common.method_spec import Options
from mpitrain.cli.perfmodel.clock import MessageCost
from mpitrain.cli.perfmodel.network import Cluster
from mpitrain.compressors import DGC, GTopK, PowerSGD, RandomK, ScaleCom, Segment, TopK
from mpitrain.compressors.exchange import break_even_bytes, gathered, mean_compressor
from mpitrain.compressors.hierarchical import node_split
from mpitrain.compressors.protocol import traits_of
from mpitrain.optim.method.codecs import compressor_of

SIDES = 2.5  # (rows + columns) / sqrt(rows * columns) of such a matrix


class Exchange(NamedTuple):
    """The collectives that average one compressed message."""

    length: Callable[[int], float]  # float32 count -> bytes of the message
    phases: tuple[Callable[[float], MessageCost], ...]  # bytes of the message -> cost, in order
    volume: float  # bytes that a rank sends per byte of the message
    node_seconds: float = 0.0  # of one core within the node, per byte of the dense values
    node_volume: float = 0.0  # bytes that a rank sends there, likewise
    senders: float = 1.0  # how many times `volume` leaves a node: once for a ring


def dense_exchange(cluster: Cluster) -> Exchange:
    all_reduce = partial(cluster.collective, "all_reduce")
    return Exchange(lambda count: 4 * count, (all_reduce,), 2 * cluster.remote_share)


def is_hierarchical(options: Options, cluster: Cluster) -> bool:
    """Say whether this method compresses between the nodes only."""
    compressor = compressor_of(options)
    return (
        1 < cluster.per_node < cluster.size
        and bool(compressor and node_split(compressor))
        and synchronizers.traits_of(options.get("synchronizer")).supports_hierarchy
    )


def encoders(options: Options, cluster: Cluster) -> tuple[int, int]:
    """Return how many compressed messages are averaged, and how many ranks share each one's work.

    A bucket has few large tensors, so a division by tensors is assumed to save no time.
    """
    if not is_hierarchical(options, cluster):
        return cluster.size, 1
    by_elements = node_split(compressor_of(options)) == "elements"
    return cluster.between_nodes().size, cluster.shards if by_elements else 1


def method_exchange(options: Options, count: int, cluster: Cluster) -> Exchange | None:
    """Return the flat or hierarchical exchange of `count` values, or None if they go dense."""
    compressor, shards = compressor_of(options), cluster.shards
    if not is_hierarchical(options, cluster):
        return exchange_for(compressor, count, cluster)
    between = exchange_for(compressor, count, cluster.between_nodes())
    if between is None:
        return None
    machine, others = cluster.machine, (cluster.per_node - 1) / cluster.per_node
    # The machine's costs include the wait for a core, which the simulated clock adds itself.
    seconds = others * (2 * machine.intra.beta + machine.gamma) * min(1.0, cluster.cores)
    return between._replace(
        length=lambda n: between.length(n) / shards,
        node_seconds=seconds,
        node_volume=2 * others,
        senders=shards,
    )


def exchange_for(compressor: Any, count: int, cluster: Cluster) -> Exchange | None:
    """Return the flat exchange of `count` values, or None if dense is shorter.

    `Threshold` is not supported: its message size depends on the gradients.
    """
    if not count or compressor is None:
        return None
    size, per_node = cluster.size, cluster.per_node
    all_gather = partial(cluster.collective, "all_gather")
    if isinstance(compressor, DGC):
        compressor = TopK(compressor.share)
    if isinstance(compressor, GTopK):  # log2 p messages, each to one rank
        rounds, share = compressor.phases(size), compressor.share
        if ceil(share * count) * rounds >= count:
            return None
        pairs = Exchange(lambda n: 8 * ceil(share * n), (cluster.sendrecv,) * rounds, rounds)
        return pairs._replace(senders=per_node * (1 - log2(per_node) / max(1, rounds)))
    if not traits_of(compressor).is_codec:
        return _all_reduce_exchange(compressor, cluster)
    length = compressor.length
    if compressor.talk is not gathered:  # all-to-all, then an all-gather of the means
        ratio = mean_compressor(compressor).length(count) / length(count)
        phases = cluster.all_to_all, lambda nbytes: all_gather(ratio * nbytes)
        senders = (per_node * (size - per_node) / max(1, size - 1) + ratio) / (1 + ratio)
        return Exchange(length, phases, (1 + ratio) * cluster.remote_share, senders=senders)
    if length(count) >= break_even_bytes(torch.empty(0), [Segment(0, count)], size):
        return None
    return Exchange(length, (lambda nbytes: all_gather(size * nbytes),), size - 1)


def _all_reduce_exchange(compressor: PowerSGD | RandomK | ScaleCom, cluster: Cluster) -> Exchange:
    dense = dense_exchange(cluster)
    (all_reduce,), volume = dense.phases, dense.volume
    if isinstance(compressor, PowerSGD):  # one all-reduce for each factor

        def length(count: int) -> float:
            factors = compressor.rank * SIDES * count**0.5
            return 4 * (factors if 2 * factors <= count else count)

        return Exchange(length, (lambda nbytes: all_reduce(nbytes / 2),) * 2, volume)
    # With ScaleCom, one rank first broadcasts the indices.
    first = [partial(cluster.collective, "broadcast")] if isinstance(compressor, ScaleCom) else []
    volume += len(first) * cluster.remote_share
    return Exchange(lambda count: 4 * ceil(compressor.share * count), (*first, all_reduce), volume)
