"""Gossip: each rank averages its model with a few peers, without a global all-reduce."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import Any, ClassVar

from mpitrain.compressors import list_compressors
from mpitrain.compressors.protocol import traits_of
from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks
from mpitrain.synchronizers.decentralized import matcha, topology
from mpitrain.synchronizers.decentralized.gossip_mixing import GossipMixing, relative_error
from mpitrain.synchronizers.local_steps.local_base import LocalRounds
from mpitrain.synchronizers.protocol import CompressorOption
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools

GRAPHS = (*topology.TABLE, "matcha")


@dataclass(frozen=True)
class Gossip:
    """Average parameters with a few peers through point-to-point messages.

    The replicas differ, by `traffic.drift`, until `synchronize()` takes their mean. Memory: three
    times the parameters, and with a compressor two more copies per peer. Sources: Lian et al.,
    D-PSGD (NeurIPS 2017) and AD-PSGD (ICML 2018); Assran et al., Stochastic gradient push (ICML
    2019); for compression, Koloskova et al., CHOCO-SGD (ICML 2019); Wang et al., MATCHA (2019).

    All ranks still wait for each other every 16 exchanges, to check for stop requests. If the
    number of ranks is a power of two, the default graph reaches the exact average after
    log2(ranks) exchanges. `Gossip("ring").gap(16)` tells how fast another graph mixes on 16 ranks.

    Args:
        graph: "one_peer" is one peer per exchange, at the distances 1, 2, 4, ... in turn;
            "exponential" is all of those at once; "ring" and "grid" are the neighbours; "pairs" is
            a random peer; "matcha" is "grid" with a `budget`, by default 0.5. A list of (sender,
            receiver) may have one-way links (push-sum).
        every: Steps between two exchanges.
        overlap: Keep training while messages are in flight (D-PSGD). False waits, for less drift.
        consensus: With a compressor, the step size towards the peers. The default is 1, or 0.04 for
            very lossy compressors.
        waits: False keeps training when a peer is late, and mixes later (AD-PSGD). All ranks then
            wait for each other every 64 steps, and `join` is not supported.
        seed: Seeds "pairs" and MATCHA.
        start: Initial steps that average gradients.
        budget: Turns on MATCHA: the links of `graph` become two-way and are divided into matchings,
            of which an exchange uses this fraction, on average. Those that matter most for
            connectivity are drawn most often; above 256 ranks, all equally often.

    Raises:
        UsageError: If an option is invalid.

    Example:
        `mt.DistributedOptimizer(optimizer, model, synchronizer=mt.Gossip("ring"))`
    """

    graph: str | Sequence[tuple[int, int]] = "one_peer"
    every: int = 1
    overlap: bool = True
    consensus: float | None = None
    waits: bool = True
    seed: int = 0
    start: int = 0
    budget: float | None = None
    state_kinds: ClassVar[tuple[str, ...]] = ()
    waits_for_all_ranks: ClassVar[bool] = False

    @property
    def same_order(self) -> bool:
        return self.waits

    def __post_init__(self) -> None:
        checks.steps(self, every=1, start=0)
        if self.consensus is not None:
            checks.in_range(self, consensus=(0.0001, 1.0001))
        if not (self.waits or self.overlap):
            advice = "overlap=False waits for each message; leave out one of them"
            raise checks.option_error(self, "waits", advice)
        if isinstance(self.graph, str) and self.graph == "matcha":  # it may be a numpy array
            object.__setattr__(self, "graph", "grid")
            object.__setattr__(self, "budget", 0.5 if self.budget is None else self.budget)
        if self.budget is not None:
            self._check_budget()
        if isinstance(self.graph, str):
            check_choice("graph", self.graph, GRAPHS)
            return
        try:
            links = [(int(a), int(b)) for a, b in self.graph]
        except TypeError, ValueError:
            advice = f"give one of {', '.join(topology.TABLE)}, or a list of (sender, receiver)"
            raise checks.option_error(self, "graph", advice) from None
        if len(set(links)) < len(links) or any(a == b or min(a, b) < 0 for a, b in links):
            advice = "each link must be unique and join two different ranks, numbered from 0"
            raise checks.option_error(self, "graph", advice)
        object.__setattr__(self, "graph", tuple(links))

    def _check_budget(self) -> None:
        if type(self.budget) not in (int, float) or not 0 < (self.budget or 0) <= 1:
            raise checks.option_error(self, "budget", "give a fraction above 0 and at most 1")
        if isinstance(self.graph, str) and self.graph in ("one_peer", "pairs"):
            advice = "MATCHA needs a fixed graph; give 'ring', 'grid', 'exponential' or a list"
            raise checks.option_error(self, "graph", advice)

    def _schedule(self, size: int) -> matcha.Schedule:
        assert self.budget is not None
        base = replace(self, budget=None).edges(size, 0)
        return matcha.make_schedule(tuple(base), size, self.budget, self.seed)

    def edges(self, size: int, turn: int) -> list[topology.Edge]:
        """Return the edges of exchange number `turn` between `size` ranks."""
        if self.budget:
            return self._schedule(size).edges(turn)
        if isinstance(self.graph, str):
            return topology.TABLE[self.graph](size, turn, self.seed)
        return topology.from_links(self.graph)

    def links(self, size: int, rank: int) -> Callable[[int], list[topology.Link]]:
        """Return a function that gives the messages of `rank` in an exchange, by its number."""
        if self.budget:
            return partial(self._schedule(size).links, rank)
        if not (period := self.period(size)):
            return lambda turn: topology.pair_links(size, turn, self.seed, rank)
        links = [topology.links_of(self.edges(size, turn), size, rank) for turn in range(period)]
        return lambda turn: links[turn % period]

    def period(self, size: int) -> int:
        """Return the number of exchanges after which the edges repeat, or 0 if they never do."""
        if self.graph == "one_peer":
            return max(1, (size - 1).bit_length())
        return 0 if self.graph == "pairs" or self.budget else 1

    def gap(self, size: int) -> float:
        """Return the spectral gap: the fraction by which an exchange shrinks the drift."""
        return 1 - topology.mixing_rate(partial(self.edges, size), size, self.period(size))

    def check(self, size: int, compressor: CompressorOption) -> None:
        if not isinstance(self.graph, str) and size > 1:
            if max(map(max, self.graph), default=inf) >= size:
                raise checks.option_error(self, "graph", f"of {size} ranks the last is {size - 1}")
            links, back = list(self.graph), [(b, a) for a, b in self.graph]
            directions = [links + back] if self.budget else [links, back]
            if any(len(topology.reachable(direction)) < size for direction in directions):
                advice = f"add links until there is a path from each of the {size} ranks to each"
                raise checks.option_error(self, "graph", advice)
        prefix = f"Gossip(graph={self.graph!r}) with compressor="
        codec: Any
        for codec in list_compressors(compressor):
            if not traits_of(codec).is_codec:
                raise UsageError(
                    f"{prefix}{codec!r}: it needs all ranks at once; choose 'int8' or 'top_k'"
                )
            if relative_error(codec) >= 1:
                raise UsageError(
                    f"{prefix}{codec!r}: its error is larger than its input, so the replicas would "
                    "not converge; choose compressor='int8' or 'ef_sign'"
                )
        if compressor is None or self.budget:
            return
        if self.graph == "pairs" or any(topology.imbalances(self.edges(size, 0), size)):
            raise UsageError(
                f"{prefix}{compressor!r}: compressed messages are differences to the previous "
                "message, which needs recurring peers and two-way links; choose graph='one_peer'"
            )

    def rounds(self, tools: Tools) -> Rounds:
        rank, size = tools.comm.rank, tools.comm.size
        if size == 1:
            return EveryStep()
        options = self.every, self.overlap, self.consensus, self.waits
        if self.budget:  # one rank solves, because the result may differ between CPU types
            solved: Any = self._schedule(size) if rank == 0 else None
            schedule = tools.comm.broadcast_object(solved)
            links = partial(schedule.links, rank)
            method = GossipMixing(tools, [], links, 0, *options, schedule.links(rank))
        else:
            edges = self.edges(size, 0)
            period = self.period(size)
            method = GossipMixing(tools, edges, self.links(size, rank), period, *options)
        return LocalRounds(tools, method, self.start)
