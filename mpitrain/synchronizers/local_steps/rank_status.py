"""The status that ranks exchange before they synchronize after local steps.

All ranks get the same summary, so they make the same decisions. Its size does not depend on their
number. Within `join` the exchange precedes every event, so that a rank without batches learns which
event to take part in.
"""

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

import torch

from mpitrain.errors import UsageError
from mpitrain.utils.protocols import Channel

IDLE, FINISH, END_ROUND, EXCHANGE = range(4)  # events; each method numbers its own from EXCHANGE


class RankStatus(NamedTuple):
    event: float = IDLE  # the rank's next event; IDLE if it is out of batches
    training: float = 0.0  # whether it still has batches
    updated: float = 0.0  # whether it has trained since the last synchronization
    steps: float = 0.0
    loss: float = 0.0  # the latest, if the program supplies it
    step_seconds: float = 0.0  # mean of its local steps in this round
    exchange_seconds: float = 0.0  # of the last exchange
    scale: float = 0.0  # the GradScaler's; 0 without a scaler
    growth_tracker: float = 0.0  # the scaler's steps without an overflow
    overflow: float = 0.0  # whether the last step overflowed
    checksum: float = 0.0  # of weights that should be equal
    used: float = 0.0  # see `StateCoverage.checksums`
    with_state: float = 0.0
    terms: Sequence[float] = ()  # see `LocalMethod.status_terms`


class Summary(NamedTuple):
    """The `RankStatus` of all ranks, reduced. Only `own` differs between ranks."""

    own: RankStatus = RankStatus()
    events: tuple[int, int] = (IDLE, IDLE)  # the lowest and highest of the ranks with batches
    updated: int = 0  # the number of such ranks
    loss: float = 0.0  # the mean
    min_steps: int = 0
    max_steps: int = 0
    leader: int = 0  # the first rank with `max_steps`
    step_seconds: float = 0.0  # the longest
    exchange_seconds: float = 0.0  # the shortest, which includes no waiting
    scale: float = 0.0  # the smallest; 0 if no rank has a scaler
    growth_tracker: int = 0  # the smallest
    overflow: bool = False  # on any rank
    checksums_differ: bool = False
    divided_optimizer: bool = False
    sums: Sequence[float] = ()  # of the ranks' `terms`


class StatusExchange:
    """Reduces a few numbers over all ranks, on a channel that has no other use."""

    def __init__(self, channel: Channel, rank: int, size: int) -> None:
        self._channel, self._rank, self._size = channel, rank, size

    def summarize(self, own: RankStatus, asynchronous: bool = False) -> Summary:
        """Collective. `asynchronous`: some ranks may end their loop while others still train."""
        sums = torch.tensor([own.updated, own.loss, *own.terms], dtype=torch.float64, device="cpu")
        work = self._channel.all_reduce(sums, op="sum", what="rank status")
        event, size = self.tagged(own.event), self._size
        checksums = own.checksum, own.used, own.with_state
        highest = event, self.tagged(own.steps), own.step_seconds, own.overflow, *checksums
        lowest = [inf if own.event == IDLE else event, own.steps, own.exchange_seconds]
        lowest += [own.scale, own.growth_tracker] if own.scale else [inf, inf]
        lowest += checksums
        maxima = self.all_reduce([*highest, *(-value for value in lowest)], "max", "rank status")
        work.wait()
        last, steps, step_seconds, overflow, *high = maxima[:7]
        first, min_steps, exchange_seconds, scale, tracker, *low = (-x for x in maxima[7:])
        events, ranks = zip(self.untagged(min(first, last)), self.untagged(last), strict=True)
        scaler = (scale, int(tracker)) if scale < inf else (0.0, 0)
        progress = events, int(sums[0]), float(sums[1]) / size, int(min_steps)
        timing = step_seconds, exchange_seconds
        weights, used, with_state = (a != b for a, b in zip(high, low, strict=True))
        flags = bool(overflow), weights, with_state and not used
        summary = Summary(own, *progress, *self.untagged(steps), *timing, *scaler, *flags)
        summary = summary._replace(sums=tuple(sums[2:].tolist()))
        if events[0] != events[1] and not (asynchronous and partly_finished(summary)):
            raise UsageError(
                f"ranks {sorted(ranks)} are at different points of a round: all ranks must call "
                "step(), synchronize() and each save, such as Accelerate's save_state(), in the "
                "same order; if their numbers of batches differ, train within optimizer.join()"
            )
        return summary

    def all_reduce(self, values: Sequence[float], op: str, label: str) -> list[float]:
        """Collective and blocking."""
        flat = torch.tensor(values, dtype=torch.float64, device="cpu")
        self._channel.all_reduce(flat, op=op, what=label).wait()
        return flat.tolist()

    def tagged(self, count: float) -> float:
        """Combine a whole number with this rank, so that a maximum also tells its first rank."""
        return count * self._size + self._size - 1 - self._rank

    def untagged(self, value: float) -> tuple[int, int]:
        """Return the number and the rank in a result of `tagged`."""
        count, rest = divmod(int(value), self._size)
        return count, self._size - 1 - rest


def next_event(summary: Summary) -> int:
    return summary.events[1]


def partly_finished(summary: Summary) -> bool:
    """Return whether some ranks wait in `finish` while others continue to train."""
    return summary.events == (FINISH, END_ROUND)
