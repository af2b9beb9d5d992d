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
from mpitrain.synchronizers.local_steps.events import END_ROUND, FINISH, IDLE, Event
from mpitrain.utils.protocols import Channel

Numbers = dict[str, float]


class RankStatus(NamedTuple):
    event: Event = IDLE  # the rank's next event
    updated: bool = False  # whether it has trained since the last synchronization
    steps: int = 0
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

    @property
    def training(self) -> bool:
        """Whether the rank still has batches."""
        return self.event != IDLE


class Summary(NamedTuple):
    """The `RankStatus` of all ranks, reduced. Only `own` differs between ranks."""

    own: RankStatus = RankStatus()
    event: Event = IDLE  # of the ranks that have batches
    partly_finished: bool = False  # some ranks wait at FINISH, while others end a round and go on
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
        self._channel = channel
        self._rank = rank
        self._size = size

    def summarize(self, own: RankStatus, asynchronous: bool = False) -> Summary:
        """Collective. `asynchronous`: some ranks may end their loop while others still train."""
        sums = torch.tensor([own.updated, own.loss, *own.terms], dtype=torch.float64, device="cpu")
        summing = self._channel.all_reduce(sums, op="sum", what="rank status")
        highest, lowest = self._find_extremes(own)
        summing.wait()

        updated, loss, *terms = sums.tolist()
        event, partly_finished = self._agree_on_event(highest, lowest, asynchronous)
        max_steps, leader = self.untagged(highest["steps"])
        has_scaler = lowest["scale"] < inf
        states_differ = highest["with_state"] != lowest["with_state"]
        return Summary(
            own=own,
            event=event,
            partly_finished=partly_finished,
            updated=int(updated),
            loss=loss / self._size,
            min_steps=int(lowest["steps"]),
            max_steps=max_steps,
            leader=leader,
            step_seconds=highest["step_seconds"],
            exchange_seconds=lowest["exchange_seconds"],
            scale=lowest["scale"] if has_scaler else 0.0,
            growth_tracker=int(lowest["growth_tracker"]) if has_scaler else 0,
            overflow=bool(highest["overflow"]),
            checksums_differ=highest["checksum"] != lowest["checksum"],
            divided_optimizer=states_differ and highest["used"] == lowest["used"],
            sums=tuple(terms),
        )

    def _find_extremes(self, own: RankStatus) -> tuple[Numbers, Numbers]:
        """Return maxima and minima over the ranks, from one all-reduce. Collective."""
        event = self.tagged(own.event.encode())
        checksums = {"checksum": own.checksum, "used": own.used, "with_state": own.with_state}
        for_maxima = {
            "event": event,
            "steps": self.tagged(own.steps),
            "step_seconds": own.step_seconds,
            "overflow": own.overflow,
            **checksums,
        }
        for_minima = {
            "event": event if own.training else inf,
            "steps": own.steps,
            "exchange_seconds": own.exchange_seconds,
            "scale": own.scale or inf,
            "growth_tracker": own.growth_tracker if own.scale else inf,
            **checksums,
        }
        negated = [-value for value in for_minima.values()]
        reduced = iter(self.all_reduce([*for_maxima.values(), *negated], "max", "rank status"))
        highest = {key: next(reduced) for key in for_maxima}
        lowest = {key: -next(reduced) for key in for_minima}
        return highest, lowest

    def _agree_on_event(
        self, highest: Numbers, lowest: Numbers, asynchronous: bool
    ) -> tuple[Event, bool]:
        """Return `event` and `partly_finished` of `Summary`; raise if the ranks' events differ."""
        last, last_rank = self.untagged(highest["event"])
        first, first_rank = self.untagged(min(lowest["event"], highest["event"]))  # inf: all idle
        event = Event.decode(last)
        partly_finished = event == END_ROUND and Event.decode(first) == FINISH
        if first != last and not (asynchronous and partly_finished):
            raise UsageError(
                f"ranks {sorted([first_rank, last_rank])} are at different points of a round: all "
                "ranks must call step(), synchronize() and each save, such as Accelerate's "
                "save_state(), in the same order; if their numbers of batches differ, train within "
                "optimizer.join()"
            )
        return event, partly_finished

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
