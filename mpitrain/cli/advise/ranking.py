"""Choice: the rows of all methods for one number of ranks, and the one to take."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from math import inf
from typing import Any, NamedTuple

from mpitrain import compressors, synchronizers
from mpitrain.cli.advise.speeds import Speeds
from mpitrain.cli.bench.models import AHEAD
from mpitrain.cli.perfmodel import constants, step_model, unequal
from mpitrain.cli.perfmodel.network import Ranks
from mpitrain.errors import UsageError

PLAIN = 'schedule="wait_free"'
USUAL = Speeds()


class Row(NamedTuple):
    """One method on so many ranks."""

    arguments: str  # for mt.DistributedOptimizer
    seconds: float  # of a step
    waiting: float  # share of it in which the model does not compute
    sent: float  # bytes of one rank in a step
    least: float  # see `known`
    training: str


def rows(
    profile: Any,
    methods: Mapping[str, dict[str, Any]],
    ranks: Ranks,
    speeds: Speeds = USUAL,
    slow: float = 1.0,
) -> list[Row]:
    """Return a Row for each schedule, wait-free first, and for each of the methods.

    methods: {as people type it: its options}, see `compare.names`. speeds: of a core. slow: how
    many times as long one of the ranks computes.
    """
    computing = profile.forward + profile.backward
    ahead = AHEAD if ranks.cores < inf else 0.0  # GPUs go on while a processor packs
    found = []

    def add(arguments: str, step: step_model.Step, what: constants.Known) -> None:
        found.append(
            Row(
                arguments,
                step.seconds,
                max(0.0, 1 - computing / step.seconds),
                step.sent,
                what.least,
                what.training,
            )
        )

    for name, what in constants.SCHEDULES.items():
        add(
            f'schedule="{name}"',
            unequal.step(
                partial(step_model.plain, schedule=name, ranks=ranks, ahead=ahead),
                profile,
                None,
                ranks.size,
                slow,
            ),
            what,
        )
    for method, options in methods.items():
        what = constants.of(method)
        add(
            arguments(method),
            unequal.step(
                partial(
                    step_model.step,
                    options=options,
                    ranks=ranks,
                    speed=speeds.rate(method, ranks.size),
                    ahead=ahead,
                ),
                profile,
                options.get("synchronizer"),
                ranks.size,
                slow,
            ),
            what,
        )
    return found


def best(found: Sequence[Row]) -> Row:
    """Return the row to take: the fastest, each slowed down by what it must at least save."""
    return min(found, key=lambda row: row.seconds * row.least * (1 + 1e-9 * (row != found[0])))


def arguments(method: str) -> str:
    """Return what stands for a method in a call of DistributedOptimizer.

    >>> arguments("local_sgd(every=16)+int8")
    'synchronizer=mt.LocalSGD(every=16), compressor="int8"'
    """
    found = []
    for part in method.split("+"):
        word, bracket, given = part.strip().partition("(")
        option = "compressor" if word in compressors.TABLE else "synchronizer"
        kind: Any = {**synchronizers.TABLE, **compressors.TABLE}[word]
        value = f"mt.{kind.__name__}({given}" if bracket else f'"{word}"'
        found.append(f"{option}={value}")
    return ", ".join(found)


def check(method: str, options: Mapping[str, Any]) -> None:
    """Raise UsageError for what no clock tells, or what DistributedOptimizer refuses."""
    code = options.get("compressor")
    if isinstance(code, compressors.TABLE["threshold"]):
        raise UsageError(
            f"method {method!r}: how many gradients are above a size only training "
            "tells; take top_k with their share, such as 'top_k(share=0.01)'"
        )
    synchronizer = options.get("synchronizer")
    if (
        synchronizer is not None
        and not getattr(synchronizer, "sends_gradients", False)
        and not getattr(code, "moves", True)
    ):
        raise UsageError(
            f"method {method!r}: this compressor is for gradients, and parameters "
            "travel; choose ef_sign or top_k"
        )
