"""Gossip: each rank mixes its model with those of a few others, and nobody waits for all."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, ClassVar

from mpitrain.compressors import list_compressors
from mpitrain.config import check_choice
from mpitrain.errors import UsageError
from mpitrain.synchronizers import checks, topology
from mpitrain.synchronizers.gossip_mixing import Mixing, lost
from mpitrain.synchronizers.local_base import LocalRounds
from mpitrain.synchronizers.rounds import EveryStep, Rounds, Tools


@dataclass(frozen=True)
class Gossip:
    """Average parameters with few other ranks, by messages from one to one.

    graph: with whom. "one_peer": with one rank in each exchange, at distances 1, 2, 4, ... in turn;
    "exponential": with all of these at once; "ring", "grid": with the neighbours; "pairs": with one
    that `seed` draws; or a list of (sender, receiver), in which links may go one way (push-sum).
    every: steps between two exchanges. overlap: messages travel during the next steps, and what a
    rank does meanwhile is added (D-PSGD); False: wait for them, which parts the models less.
    consensus: with a compressor, how much of the way to the others is made; by default all, and
    0.04 with those that lose much.
    waits: False: a rank whose peer is late goes on training, and mixes once it has come (AD-PSGD).
    All ranks then meet every 64 steps. Not within `join`.
    start: so many first steps average gradients.

    The ranks' models stay apart; `traffic.drift` tells how far. Where one is asked for, it is their
    mean. Memory: the parameters three times, and two more for each peer with a compressor.

    Source: Lian et al., D-PSGD (NeurIPS 2017) and AD-PSGD (ICML 2018); Assran et al., Stochastic
    gradient push (ICML 2019); Koloskova et al., CHOCO-SGD (ICML 2019), for compressors.
    """

    graph: str | Sequence[tuple[int, int]] = "one_peer"
    every: int = 1
    overlap: bool = True
    consensus: float | None = None
    waits: bool = True
    seed: int = 0
    start: int = 0
    keeps: ClassVar[tuple[str, ...]] = ()

    def __post_init__(self) -> None:
        checks.steps(self, every=1, start=0)
        if self.consensus is not None:
            checks.between(self, consensus=(0.0001, 1.0001))
        if not (self.waits or self.overlap):
            raise UsageError(
                "Gossip(waits=False, overlap=False): without overlap it waits for "
                "each message; leave out one of them"
            )
        if isinstance(self.graph, str):
            check_choice("graph", self.graph, topology.TABLE)
            return
        try:
            links = [(int(a), int(b)) for a, b in self.graph]
        except (TypeError, ValueError):
            raise UsageError(
                f"Gossip(graph={self.graph!r}): give one of "
                f"{', '.join(topology.TABLE)},"
                " or a list of (sender, receiver)"
            ) from None
        if len(set(links)) < len(links) or any(a == b or min(a, b) < 0 for a, b in links):
            raise UsageError(
                f"Gossip(graph={self.graph!r}): a link is there once, and goes from a "
                "rank to another, from 0 on"
            )
        object.__setattr__(self, "graph", tuple(links))

    def edges(self, size: int, turn: int) -> list[topology.Edge]:
        """Return the edges of exchange number `turn` between `size` ranks."""
        if isinstance(self.graph, str):
            return topology.TABLE[self.graph](size, turn, self.seed)
        return topology.given(self.graph)

    def period(self, size: int) -> int:
        """Return after how many exchanges the edges repeat; 0: never."""
        if self.graph == "one_peer":
            return max(1, (size - 1).bit_length())
        return 0 if self.graph == "pairs" else 1

    def gap(self, size: int) -> float:
        """Return the spectral gap: the share of their distance that ranks lose in an exchange."""
        return 1 - topology.shrinking(partial(self.edges, size), size, self.period(size))

    def check(self, size: int, compressor: Any) -> None:
        """Raise UsageError if it cannot work between `size` ranks, or with the compressor."""
        if not isinstance(self.graph, str) and size > 1:
            if max(map(max, self.graph), default=inf) >= size:
                raise UsageError(
                    f"Gossip(graph={self.graph!r}): of {size} ranks the last is {size - 1}"
                )
            if self.gap(size) < 1e-9:
                raise UsageError(
                    f"Gossip(graph={self.graph!r}): not all of {size} ranks hear of "
                    "each other; add links until there is a way from each to each"
                )
        codes: list[Any] = list(list_compressors(compressor))
        for code in codes:
            if not all(hasattr(code, name) for name in ("length", "encode", "sum")):
                raise UsageError(
                    f"Gossip(graph={self.graph!r}) with compressor={code!r}: it takes "
                    "all ranks at once, and here a few talk; choose 'int8' or 'top_k'"
                )
            if lost(code) >= 1:
                raise UsageError(
                    f"Gossip(graph={self.graph!r}) with compressor={code!r}: its "
                    "messages have more noise than news, which would never settle; "
                    "choose compressor='int8' or 'ef_sign'"
                )
        if compressor is None:
            return
        if self.graph == "pairs" or any(topology.balances(self.edges(size, 0), size)):
            raise UsageError(
                f"Gossip(graph={self.graph!r}) with compressor={compressor!r}: what "
                "travels are changes since the last message to the same rank, which "
                "needs the same peers again and links in both directions; choose "
                "graph='one_peer'"
            )

    def rounds(self, tools: Tools) -> Rounds:
        """Return what the optimizer asks from step to step."""
        size = tools.comm.size
        if size == 1:
            return EveryStep()
        return LocalRounds(
            tools,
            Mixing(
                tools,
                partial(self.edges, size),
                self.period(size),
                self.every,
                self.overlap,
                self.consensus,
                self.waits,
            ),
            self.start,
        )
