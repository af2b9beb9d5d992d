"""Overlap: a step whose gradients travel compressed, on a clock that `talking.Talks` moves.

    layers      3333 2222 1111
    processor       3    2    1 3 2 1 ..    encodes, sums and decodes when it comes by
    link             333 222 333 1111 ..    one message at a time

So a message that has arrived waits until another bucket is full, or backward has ended, as it does
in training. Buckets are cut as `trials` cuts them. For plain gradients see `describe.clock`.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Any

from mpitrain.cli.perfmodel.event_clock import Clock
from mpitrain.cli.perfmodel.message_cost import Exchange
from mpitrain.cli.perfmodel.network import ENOUGH, Host
from mpitrain.compressors import ExchangeSteps, Request
from mpitrain.compressors.pipeline import Pipeline
from mpitrain.compressors.stats import Meter
from mpitrain.gradients import arena
from mpitrain.gradients.bucket_assignment import prices, trials


class Processor:
    """What packs gradients: `speed` bytes a second, as much before as after each message."""

    def __init__(self, made: Exchange, speed: float, cores: float = inf) -> None:
        self.clock = Clock(cores)
        self._made, self._speed = made, speed
        self._talks = Pipeline([self.clock] * len(made.phases), Meter(1))

    def begin(self, nbytes: int) -> None:
        """Send a bucket."""
        self._talks.begin(self._talk(nbytes), "")

    def end(self) -> float:
        """Return when all is done."""
        self._talks.wait_all()
        return self.clock.now

    def _talk(self, nbytes: int) -> ExchangeSteps:
        phases = self._made.phases
        work = nbytes / self._speed / (len(phases) + 1)
        self.clock.compute(work)
        for phase in phases:
            message: Any = phase(self._made.length(nbytes // 4))
            yield Request("all_reduce", message)
            self.clock.compute(work)


def step(
    profile: Any,
    made: Exchange,
    speed: float,
    ahead: float = 0.0,
    cores: float = inf,
    host: Host = ENOUGH,
    ends: Sequence[int] | None = None,
) -> float:
    """Return the seconds of a step with the best of the cuts that training tries.

    speed: bytes a second for whose mean a rank can compute. ahead: seconds of it that do not delay
    the next layer: none where the processor that packs is the one that computes. cores: of a rank.
    ends: where buckets end instead, as numbers of gradients in the order in which they come.
    """
    return min(
        _step(profile, one, made, speed, ahead, cores, host)
        for one in ([ends] if ends else _cuts(profile, made, speed))
    )


def _step(
    profile: Any,
    ends: Sequence[int],
    made: Exchange,
    speed: float,
    ahead: float,
    cores: float = inf,
    host: Host = ENOUGH,
) -> float:
    """Return the seconds of a step whose buckets end where `ends` say."""
    processor, computed, nbytes, count = Processor(made, speed, cores), 0.0, 0, 0
    clock = processor.clock
    for layer in reversed(profile.layers):
        computed = max(computed, clock.now - ahead) + layer.backward
        clock.compute(host.busy * layer.backward)
        clock.wait_until(computed)
        if layer.nbytes:
            clock.compute(layer.nbytes / host.copy)  # into its bucket
            nbytes, count = nbytes + layer.nbytes, count + 1
            if count in ends:
                processor.begin(nbytes)
                nbytes = 0
    seconds: float = profile.forward + processor.end()
    return seconds


def _cuts(profile: Any, made: Exchange, speed: float) -> set[tuple[int, ...]]:
    """Return where buckets may end, as numbers of gradients in the order in which they come."""
    ready, nbytes, _ = profile.gradients()
    price = prices.Curve(
        prices.rising(
            {
                size: _price(size, made, speed)
                for size in prices.SIZES
                if size <= max(prices.SIZES[0], prices.longest(profile.nbytes, inf))
            }
        )
    )
    usual = arena.cut([""] * len(nbytes), nbytes, arena.BUCKET_BYTES, arena.EDGE_BYTES)
    return {
        tuple(members[-1] + 1 for members in usual),
        *(
            trials.planned("wait_free", ready, nbytes, [price], extra)
            for extra in (0, trials.EXTRA)
        ),
    }


def _price(nbytes: int, made: Exchange, speed: float) -> float:
    """Return what a bucket costs where as many are under way as `gradients.prices` measures."""
    count = prices.WINDOW if nbytes <= prices.SHORT else 1
    processor = Processor(made, speed)
    for _ in range(count):
        processor.begin(nbytes)
    return processor.end() / count
