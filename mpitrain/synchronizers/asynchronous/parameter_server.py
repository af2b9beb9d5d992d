"""An all-reduce in which only some ranks reduce, each its shard of the model."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from functools import cache, partial

from mpitrain.gradients.arena import Part
from mpitrain.synchronizers.rounds import Tools


def choose_servers(nodes: Sequence[int], count: int) -> list[int]:
    """Return `count` ranks, spread over the nodes and their links. `nodes` has each rank's node.

    >>> choose_servers((0, 0, 1, 1), 2), choose_servers((0, 0, 1, 1), 3)
    ([0, 2], [0, 1, 2])
    """
    seen: Counter[int] = Counter()
    local_ranks = []
    for node in nodes:
        local_ranks.append(seen[node])
        seen[node] += 1
    return sorted(sorted(range(len(nodes)), key=local_ranks.__getitem__)[:count])


def shard_bounds(count: int, size: int, servers: Sequence[int]) -> tuple[int, ...]:
    """Return the bounds that divide `count` elements among the sorted `servers` of `size` ranks.

    >>> shard_bounds(10, 4, [0, 2])
    (0, 5, 5, 10, 10)
    """
    return tuple(count * bisect_left(servers, rank) // len(servers) for rank in range(size + 1))


class ParameterServers:
    def __init__(self, tools: Tools, count: int) -> None:
        self._meter, self._channel = tools.meter, tools.open_channel("servers")
        servers = choose_servers(tools.comm.nodes, count)
        self._bounds = cache(partial(shard_bounds, size=tools.comm.size, servers=servers))

    def all_reduce(self, part: Part) -> None:
        """Average `part.span`. Collective and blocking."""
        span = part.span
        what = part.what
        bounds = self._bounds(part.span.numel())
        self._channel.reduce_scatter(span, op="mean", what=what, bounds=bounds).wait()
        self._channel.all_gather(span, what=what, bounds=bounds).wait()
        self._meter.send(span.nbytes, 2)
