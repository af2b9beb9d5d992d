"""Turns the arguments of `save`, `snapshot` and `load` into `parts`, a dict of them by name."""

from collections.abc import Mapping
from typing import Any

from mpitrain.checkpoint.contents import names, per_rank
from mpitrain.checkpoint.format.layout import ARGUMENTS, part_labels
from mpitrain.utils.checkpointable import is_collective

DROPPABLE = ("scheduler", "scaler")  # False says that the program does without the saved one


def to_parts(*values: Any) -> tuple[dict[str, Any], set[str]]:
    """Return the parts, and the names of those that were False and are None now.

    values: Of ARGUMENTS, and then of `state`.
    """
    parts = dict(zip((*ARGUMENTS, "state"), values, strict=True))
    dropped = {name for name in DROPPABLE if parts[name] is False}
    parts |= dict.fromkeys(dropped)
    parts["optimizer"] = names.as_one_optimizer(parts["optimizer"])
    parts["scheduler"], parts["state"] = per_rank.with_schedulers(
        parts["scheduler"], parts["state"]
    )
    return parts, dropped


def labels_of(parts: Mapping[str, Any]) -> list[str]:
    """Return what `Reader.parts` will say of their checkpoint."""
    keys = [key for key, item in parts["state"].items() if not is_collective(item)]
    return part_labels([name for name in ARGUMENTS if parts[name] is not None], keys)


def find_lost(saved: list[str], labels: list[str], dropped: set[str]) -> list[str]:
    """Return the `saved` labels that are neither among `labels`, nor of a dropped part."""
    lost = [label for label in saved if label not in (*labels, *dropped)]
    if "scheduler" in dropped:  # see `with_schedulers`
        return [label for label in lost if not label.startswith("state['scheduler[")]
    return lost
