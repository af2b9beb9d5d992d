"""The status that ranks exchange before they synchronize after local steps.

All ranks read the same table, so they make the same decisions. Within `join` the exchange precedes
every event, so that a rank without batches learns which event to take part in.
"""

from collections.abc import Sequence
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


class StatusExchange:
    """Gathers the status of all ranks on a channel that has no other use."""

    def __init__(self, channel: Channel, rank: int, size: int) -> None:
        self._channel, self._rank, self._size = channel, rank, size

    def gather(self, own: RankStatus, asynchronous: bool = False) -> list[RankStatus]:
        """Collective. `asynchronous`: some ranks may end their loop while others still train."""
        statuses = [RankStatus(*row) for row in self.gather_rows(own, "rank status")]
        events = {row.event: rank for rank, row in enumerate(statuses) if row.event != IDLE}
        if len(events) > 1 and not (asynchronous and partly_finished(statuses)):
            raise UsageError(
                f"ranks {sorted(events.values())} are at different points of a round: all ranks "
                "must call step(), synchronize() and save in the same order; if their numbers of "
                "batches differ, train within opt.join()"
            )
        return statuses

    def gather_rows(self, row: Sequence[float], label: str) -> list[list[float]]:
        table = torch.zeros(self._size, len(row), dtype=torch.float64, device="cpu")
        table[self._rank] = torch.tensor(row, dtype=torch.float64)
        self._channel.all_reduce(table.view(-1), op="sum", what=label).wait()
        return table.tolist()


def next_event(statuses: list[RankStatus]) -> int:
    return int(max(status.event for status in statuses))


def partly_finished(statuses: list[RankStatus]) -> bool:
    """Return whether some ranks wait in `finish` while others continue to train."""
    return {status.event for status in statuses} - {IDLE} == {FINISH, END_ROUND}
