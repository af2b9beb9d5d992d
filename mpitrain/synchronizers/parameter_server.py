"""An all-reduce in which only some ranks reduce, each its shard of the model."""

from collections.abc import Sequence

from mpitrain.synchronizers.delayed_reduce import ReduceBuffer
from mpitrain.synchronizers.rounds import Tools


def choose_servers(nodes: Sequence[int], count: int) -> list[int]:
    """Return `count` ranks, spread over the nodes and their links. `nodes` has each rank's node.

    >>> choose_servers((0, 0, 1, 1), 2), choose_servers((0, 0, 1, 1), 3)
    ([0, 2], [0, 1, 2])
    """
    by_local_rank = sorted(range(len(nodes)), key=lambda rank: nodes[:rank].count(nodes[rank]))
    return sorted(by_local_rank[:count])


def shard_bounds(count: int, size: int, servers: Sequence[int]) -> tuple[int, ...]:
    """Return the bounds that divide `count` elements equally among `servers`, of `size` ranks.

    >>> shard_bounds(10, 4, [0, 2])
    (0, 5, 5, 10, 10)
    """
    servers_before = (sum(server < rank for server in servers) for rank in range(size + 1))
    return tuple(count * n // len(servers) for n in servers_before)


class ParameterServers:
    def __init__(self, tools: Tools, count: int) -> None:
        self._size, self._meter = tools.comm.size, tools.meter
        self._ranks, self._channel = choose_servers(tools.comm.nodes, count), tools.lane("servers")

    def all_reduce(self, buffer: ReduceBuffer) -> None:
        """Average `buffer.flats` and sum `buffer.counts`. Collective and blocking."""
        for part in buffer.parts:
            bounds = shard_bounds(part.span.numel(), self._size, self._ranks)
            self._channel.reduce_scatter(part.span, op="mean", what=part.what, bounds=bounds).wait()
            self._channel.all_gather(part.span, what=part.what, bounds=bounds).wait()
            self._meter.send(part.span.nbytes, 2)
        self._channel.all_reduce(buffer.counts, op="sum", what="who has trained").wait()
