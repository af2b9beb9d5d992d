"""Writes the table of combinations.md from the methods' traits: python docs/combinations.py."""

import re
from pathlib import Path
from typing import Any

import torch

from mpitrain import Lion, compressors, synchronizers
from mpitrain.compressors.hierarchical import node_split
from mpitrain.errors import UsageError
from mpitrain.optim.options import DEFERRED, check_combination, resolve_method

PAGE = Path(__file__).with_suffix(".md")
COMPRESSORS = [*compressors.TABLE, "auto"]
SYNCHRONIZERS = {name: cls() for name, cls in synchronizers.TABLE.items() if cls} | {
    "LocalSGD(waiting=0.1)": synchronizers.LocalSGD(waiting=0.1),
    "LocalSGD(loss=f)": synchronizers.LocalSGD(loss=float),
    'between="nodes"': synchronizers.LocalSGD(between="nodes"),
    "Gossip(waits=False)": synchronizers.Gossip(waits=False),
    'Gossip("pairs")': synchronizers.Gossip("pairs"),
    "Stale(steps=2)": synchronizers.Stale(steps=2),
    "ASP(servers=2)": synchronizers.ASP(servers=2),
}
HEADER = ["Method", "DDP", "FSDP2", "`priority`", "`dear`", "Hierarchical", "Takes the compressors"]


def is_accepted(compressor: Any, synchronizer: Any = "bsp", schedule: str = "wait_free") -> bool:
    """Return whether the checks of DistributedOptimizer pass, with Adam or with Lion."""
    options = {**resolve_method(compressor, synchronizer), "schedule": schedule}
    for optimizer in torch.optim.Adam, Lion:
        try:
            check_combination(options, optimizer([torch.zeros(1)]))
            synchronizers.traits_of(options["synchronizer"]).check(4, options["compressor"])
        except UsageError:
            continue
        return True
    return False


def compressor_cells(name: str) -> list[Any]:
    codec = compressors.make_compressor(name)
    by_element = node_split(codec) == "elements"
    sharded = compressors.traits_of(codec).supports_shards and (by_element or "per shard")
    schedules = [is_accepted(name, schedule=schedule) for schedule in DEFERRED]
    return [True, sharded, *schedules, bool(node_split(codec)), ""]


def synchronizer_cells(method: Any) -> list[Any]:
    traits = synchronizers.traits_of(method)
    ddp = not traits.replaces_step and (traits.same_order or "our backend")
    sharded = not traits.replaces_step and traits.supports_shards
    schedules = [is_accepted(None, method, schedule) for schedule in DEFERRED]
    taken = [name for name in COMPRESSORS if is_accepted(name, method)]
    refused = [name for name in COMPRESSORS if name not in taken]
    listed = "all but " + quote(refused) if len(refused) < len(taken) else quote(taken) or "none"
    hierarchical = traits.supports_hierarchy and bool(taken)
    return [ddp, sharded, *schedules, hierarchical, listed if refused else "all"]


def quote(names: list[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def render() -> str:
    """Return the page with an up-to-date table. Methods with equal cells share a row."""
    cells = {name: compressor_cells(name) for name in COMPRESSORS}
    cells |= {name: synchronizer_cells(method) for name, method in SYNCHRONIZERS.items()}
    groups: dict[tuple[str, ...], list[str]] = {}
    for name, row in cells.items():
        words = tuple({True: "yes", False: "no"}.get(cell, cell) for cell in row)
        groups.setdefault(words, []).append(name)
    rows = [HEADER, ["---"] * len(HEADER), *([quote(names), *row] for row, names in groups.items())]
    table = "".join(f"| {' | '.join(row)} |\n" for row in rows)
    return re.sub(r"(?m)(^\|.*\n)+", table, PAGE.read_text(), count=1)


if __name__ == "__main__":
    PAGE.write_text(render())
