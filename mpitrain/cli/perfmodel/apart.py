"""Apart: steps of ranks that train by themselves and meet now and then, on the clock of `cores`.

    every=4, fragments=2, delay=1        steps   1   2   3   4   5
                                         sends       a       b
                                         uses            a       b

Between two meetings nothing travels but what was sent in the last one.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import Any, NamedTuple

from mpitrain.cli.perfmodel.event_clock import Clock, Message
from mpitrain.cli.perfmodel.network import Ranks
from mpitrain.synchronizers.replica import PART_BYTES

ROUNDS = 4  # after which one takes as long as the next


class Round(NamedTuple):
    """How ranks meet: `parts` of a model take turns within `every` steps, and are used `delay`
    steps after they were sent.
    """

    every: int
    delay: int = 0
    parts: int = 1


def averaged(near: float, turns: Round, message: Message, work: float, ranks: Ranks) -> float:
    """Return the seconds of a step, with its share of a meeting.

    near: of a step in which nothing travels. message, work: the whole model's, and seconds of a
    core in which a rank computes for a meeting, half before it sends, half afterwards.
    """
    clock = Clock(ranks.cores)
    message = Message(message.seconds / turns.parts, message.work / turns.parts)
    half, begun = work / turns.parts / 2, 0.0
    sent: dict[int, Any] = {}  # by the step after which it is used

    def use(number: int) -> None:
        if number in sent:
            sent.pop(number).wait(None, True)
            clock.compute(half)

    for number in range(1, ROUNDS * turns.every + 1):
        _train(clock, near, ranks.host.busy)
        use(number)
        if number % (turns.every // turns.parts) == 0:
            clock.compute(half)
            sent[number + turns.delay] = clock.all_reduce(message, "mean", "")
            use(number)
        if number == (ROUNDS - 1) * turns.every:
            begun = clock.now
    return (clock.now - begun) / turns.every


def mixed(
    near: float,
    every: int,
    overlap: bool,
    exchanges: Sequence[Sequence[Message]],
    nbytes: int,
    work: float,
    ranks: Ranks,
) -> float:
    """Return the seconds of a step of gossip, which sends and mixes a model part by part.

    exchanges: the messages of each. work: seconds of a core where it is one: a quarter to read the
    model, one to copy it part by part, one to add up what arrives, and one to write the model.
    """
    clock, begun, parts = Clock(ranks.cores), 0.0, ceil(nbytes / PART_BYTES)
    sent: list[Any] = []

    def use() -> None:
        if sent:
            for each in sent:
                each.wait(None, True)
                clock.compute(work / parts / 4)
            clock.compute(work / 4)
            sent.clear()

    for _ in range(ROUNDS):
        begun = clock.now
        for messages in exchanges:
            for _ in range(every):
                _train(clock, near, ranks.host.busy)
            use()
            clock.compute(work / 4)
            for message in messages:
                for _ in range(parts):
                    clock.compute(work / parts / 4)
                    sent.append(
                        clock.all_reduce(
                            Message(message.seconds / parts, message.work / parts), "mean", ""
                        )
                    )
            if not overlap:
                use()
    return (clock.now - begun) / every / len(exchanges)


def _train(clock: Clock, seconds: float, busy: float) -> None:
    """Let a step pass in which nothing is sent."""
    end = clock.now + seconds
    clock.compute(busy * seconds)
    clock.wait_until(end)
