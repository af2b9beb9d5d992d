"""Reads one entry of a `torch.distributed.checkpoint` (DCP) by the keys that the file has.

`dcp.load` goes by the keys that the program has, which depend on its method and on our release.
"""

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed.checkpoint as dcp

from mpitrain.errors import UsageError
from mpitrain.utils.dtensors import empty_like

Path = Sequence[str | int]


def read_entry(directory: Any, key: str, shards: dict[Path, torch.Tensor]) -> dict[str, Any]:
    """Return what was saved under `key`, or {}. Local.

    `shards` are DTensors to read into, by their paths within the entry.
    """
    try:
        metadata = dcp.FileSystemReader(directory).read_metadata()
    except (FileNotFoundError, NotADirectoryError) as error:
        raise UsageError(
            f"{str(directory)!r} has no .metadata: give the checkpoint_id of a complete dcp.save"
        ) from error
    paths, values = {}, {}
    for name, stored in metadata.state_dict_metadata.items():
        if path := _within(metadata.planner_data[name], key):
            paths[name], values[name] = path, _empty(stored, shards.get(path))
    planner = dcp.DefaultLoadPlanner()
    planner.set_up_planner(values, metadata)
    reader = dcp.FileSystemReader(directory)
    reader.set_up_storage_reader(metadata, is_coordinator=True)
    reader.read_data(planner.create_local_plan(), planner).wait()
    tree: dict[Any, Any] = {}
    for name, (*parents, last) in paths.items():
        node = tree
        for parent in parents:
            node = node.setdefault(parent, {})
        node[last] = values[name]
    return dict(_restore_containers(tree))


def _within(path: Path, key: str) -> Path:
    """Return the rest of `path` after the dotted `key`, or () if it begins otherwise."""
    return next((path[n:] for n in range(len(path)) if ".".join(map(str, path[:n])) == key), ())


def _empty(stored: Any, shard: torch.Tensor | None) -> torch.Tensor | None:
    if not isinstance(stored, dcp.TensorStorageMetadata):
        return None
    if shard is not None and shard.shape == stored.size:
        return empty_like(shard, stored.properties.dtype)
    return torch.empty(stored.size, dtype=stored.properties.dtype, device="cpu")


def _restore_containers(node: Any, name: Any = None) -> Any:
    """DCP's paths have numbers for lists, and text for all keys. It omits empty dicts."""
    if not isinstance(node, dict):
        return node
    items = {key: _restore_containers(value, key) for key, value in node.items()}
    if 0 in items:
        return [items[index] for index in sorted(items)]
    if name in ("state", "anchors"):  # by parameter index, unless get_state_dict has named them
        return {int(key) if key.isdecimal() else key: value for key, value in items.items()}
    if "param_groups" in items:
        return {"state": {}, **items}
    return {"kept": {}, "rounds": {}, **items} if {"names", "owner"} <= items.keys() else items
