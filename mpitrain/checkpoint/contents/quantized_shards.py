"""Saves and loads DTensors whose shards are quantized.

Nothing says how the codes and scales of shards join to those of the whole tensor, and torchao
quantizes only the shards of suitable size. So each shard is stored as it is, in one row of bytes.
It loads on any number of replicas, but only into the same shard.
"""

import json
import math
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from mpitrain.checkpoint.agree import on_all_with_local
from mpitrain.checkpoint.contents import dtensors, names, per_rank
from mpitrain.checkpoint.format import wrappers
from mpitrain.checkpoint.format.layout import QUANTIZED, Entry
from mpitrain.checkpoint.format.tree import decode
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.errors import Mismatch, SaveFailed
from mpitrain.utils.dtensors import shard_of, shard_position, sharded_like
from mpitrain.utils.subclasses import is_dtensor, is_quantized


def find(state: Any) -> list[str]:
    """Return the paths of the DTensors in a `RankState` of which this rank's shard is quantized."""
    pairs = zip(state.entries, state.sources, strict=True)
    return [each.path for each, x in pairs if each.held == "shards" and is_quantized(shard_of(x))]


def replace(comm: Any, state: Any, paths: Collection[str]) -> None:
    """Make `state` save the DTensors at `paths` as rows. Collective."""
    entries = {k: entry for k, entry in enumerate(state.entries) if entry.path in paths}

    def encode() -> tuple[dict[str, int], dict[str, per_rank.Row]]:
        rows = {}
        for number, entry in entries.items():
            tensor = state.sources[number]
            box = dtensors.shard_box(tensor, entry.path)
            shard = {"box": list(map(list, box)), "shard": shard_of(tensor)}
            rows[entry.path] = per_rank.Row(shard, entry.path)
        return {path: row.nbytes for path, row in rows.items()}, rows

    lengths, rows = on_all_with_local(comm, encode, SaveFailed)
    per_rank.gather_nan(comm, rows.values(), state)
    for number, entry in entries.items():
        row = rows.pop(entry.path).padded(max(each.get(entry.path, 0) for each in lengths))
        state.sources[number] = table = _as_dtensor(row, state.sources[number])
        state.entries[number] = Entry(QUANTIZED + entry.path, "uint8", (*table.shape,), 1, "shards")
    if comm.rank == 0:
        text = json.dumps({x.path: [x.dtype, x.shape] for x in entries.values()}).encode()
        state.entries.append(Entry("/documents" + QUANTIZED, "text", (), len(text), "root"))
        state.sources.append(text)


def _as_dtensor(row: bytes, tensor: Any) -> Tensor:
    """Return a DTensor with a row for each shard of `tensor`, in host memory."""
    from torch.distributed.tensor import DTensor, Shard

    local = torch.frombuffer(bytearray(row), dtype=torch.uint8)[None]
    placements = [x if x.is_replicate() else Shard(0) for x in tensor.placements]
    layout: Any = {"shape": torch.Size([_position(tensor)[1], len(row)]), "stride": (len(row), 1)}
    outline = DTensor.from_local(local.to("meta"), tensor.device_mesh, placements, **layout)
    return sharded_like(outline, local)


def _position(tensor: Any) -> tuple[int, int]:
    """Return the row of this rank's shard, and the number of rows."""
    indices, counts = shard_position(tensor)
    row = sum(index * math.prod(counts[axis + 1 :]) for axis, index in enumerate(indices))
    return row, math.prod(counts)


def path_of(reader: Reader, document: Any) -> str | None:
    """Return the path of an encoded value if it is a tensor that was saved as rows."""
    path = document.get("$tensor") if isinstance(document, dict) else None
    return path if path and QUANTIZED + path in reader.index.datasets else None


def check(reader: Reader, document: Any, param: Any) -> None:
    """Raise Mismatch if an encoded value is quantized, and was not sharded as `param` is."""
    path = path_of(reader, document)
    if path is None and not wrappers.is_saved(document):
        return
    saved = f"in {reader.stored(QUANTIZED + path).shape[0]} shards" if path else "whole"
    current = f"in {_position(param)[1]} shards" if is_dtensor(param) else "whole"
    if saved != current:
        name = path or min(wrappers.paths_of(document, "").values()).rpartition("/")[0]
        raise Mismatch(
            f"{name} is quantized, and cannot be divided anew: it was saved {saved} and would be "
            f"loaded {current}"
        )


def check_optimizer(reader: Reader, document: Any, optimizer: Any, model: Any) -> None:
    for name, param in _named(optimizer, model).items():
        for value in document["state"].get(name, {}).values():
            check(reader, value, param)


def read_optimizer(reader: Reader, document: Any, optimizer: Any, model: Any) -> dict[str, Tensor]:
    """Return the optimizer's DTensors that were saved as rows, by path."""
    tensors = {}
    for name, param in _named(optimizer, model).items():
        for value in document["state"].get(name, {}).values():
            if path := path_of(reader, value):
                shard, inner = _read(reader, path, param)
                shard = decode(shard, inner.__getitem__)
                if isinstance(shard, wrappers.Unbuilt):
                    shard = shard.like(None, path)
                tensors[path] = sharded_like(param, shard.to(param.device))
    return tensors


def fill(reader: Reader, path: str, tensor: Tensor) -> None:
    """Overwrite this rank's shard of a model's DTensor."""
    shard, inner = _read(reader, path, tensor)
    for target, key in wrappers.match(shard, shard_of(tensor), path):
        if (target.shape, target.dtype) != (inner[key].shape, inner[key].dtype):
            raise Mismatch(f"{path} is quantized in another way in the checkpoint")
        target.detach().copy_(inner[key])


def _named(optimizer: Any, model: Any) -> dict[str, Tensor]:
    groups = zip(names.group_names(optimizer, model), optimizer.param_groups, strict=True)
    return {k: x for called, group in groups for k, x in zip(called, group["params"], strict=True)}


def _read(reader: Reader, path: str, like: Any) -> tuple[Any, Mapping[str, Tensor]]:
    """Return the encoded shard that has the place of this rank's in `like`, and its tensors."""
    stored, number = reader.stored(QUANTIZED + path), _position(like)[0]
    row = memoryview(bytearray(stored.shape[1]))
    reader.read(stored, row, number * len(row))
    document, tensors = per_rank.parse_row(row, f"row {number} of {stored.path}")
    if document["box"] != list(map(list, dtensors.shard_box(like, path))):
        raise Mismatch(f"{path} is quantized, and was saved with other placements")
    return document["shard"], tensors
