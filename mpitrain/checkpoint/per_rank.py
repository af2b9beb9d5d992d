"""State that may differ between ranks: `data` and the objects in `state`.

Rank 0's state is always in the documents. Where another rank's differs, /per_rank has a row for
each rank; `layout` describes it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any

import torch

from mpitrain.checkpoint.dtypes import DTYPES, dtype_name
from mpitrain.checkpoint.layout import quoted
from mpitrain.checkpoint.names import settle
from mpitrain.checkpoint.rawbytes import bytes_of, check_plain, empty, fill
from mpitrain.checkpoint.reader import Reader
from mpitrain.checkpoint.tree import Tensors, decode, encode
from mpitrain.errors import UsageError

FOLDER = "/per_rank/"
DATA = FOLDER + "data"
LENGTH_BYTES = 8


def path_of(name: str) -> str:
    """Return the path of the rows of `state[name]`."""
    return f"{FOLDER}state/{quoted(name)}"


def check_objects(objects: Any) -> None:
    """Raise UsageError unless `objects` can be the argument `state`."""
    if objects is None:
        return
    if not isinstance(objects, Mapping) or not all(isinstance(name, str) for name in objects):
        raise UsageError(
            f"state={objects!r:.60}: give a dict of objects by name, such as {{'meter': meter}}"
        )
    for name, item in objects.items():
        if not isinstance(item, dict) and not (
            hasattr(item, "state_dict") and hasattr(item, "load_state_dict")
        ):
            raise UsageError(
                f"state[{name!r}] is a {type(item).__name__}, which cannot be loaded "
                "in place: put it into a dict, or give it state_dict() and "
                "load_state_dict()"
            )


def get_state(item: Any) -> Any:
    """Return the state of an object, or a copy of a dict. Collective for an optimizer of ours."""
    if hasattr(item, "full_state_dict"):
        settle(item)
        return item.full_state_dict()
    return item.state_dict() if hasattr(item, "state_dict") else dict(item)


def set_state(item: Any, state: Any) -> None:
    """Load what `get_state` returned, in place."""
    if hasattr(item, "load_state_dict"):
        item.load_state_dict(state)
    else:
        _assign(item, state, set())


def _assign(old: Any, new: Any, seen: set[int]) -> Any:
    """Return `old` with the contents of `new` where it can hold them, so that aliases follow."""
    if id(old) in seen or old is new:
        return new
    seen.add(id(old))
    if isinstance(old, dict) and isinstance(new, dict):
        items = {key: _assign(old.get(key), value, seen) for key, value in new.items()}
        old.clear()
        for key, value in items.items():  # update() of a Counter would add
            old[key] = value
    elif isinstance(old, list) and isinstance(new, list):
        old[:] = [
            _assign(old[i], value, seen) if i < len(old) else value for i, value in enumerate(new)
        ]
    elif (
        torch.is_tensor(old)
        and torch.is_tensor(new)
        and not old.requires_grad
        and old.is_contiguous()
        and (old.shape, old.dtype) == (new.shape, new.dtype)
    ):
        old.copy_(new)
    else:
        return new
    return old


class Row:
    """One rank's `state` as bytes. place: names it in errors."""

    def __init__(self, state: Any, place: str) -> None:
        tensors = Tensors()
        header = {"tree": encode(state, place, tensors), "tensors": []}
        self._buffers = []
        for path, tensor in sorted(tensors.items()):
            check_plain(tensor, path)
            header["tensors"].append([path, dtype_name(tensor, path)[0], list(tensor.shape)])
            self._buffers.append(bytes_of(tensor, 0, tensor.nbytes) if tensor.nbytes else b"")
        digest = hashlib.sha256(json.dumps(header, sort_keys=True).encode())
        for buffer in self._buffers:
            digest.update(buffer)
        text = json.dumps(header).encode()
        self._buffers.insert(0, len(text).to_bytes(LENGTH_BYTES, "little") + text)
        self.digest, self.nbytes = digest.digest(), sum(map(len, self._buffers))

    def padded(self, nbytes: int) -> bytes:
        """Return it, filled up with zeros to `nbytes`."""
        return b"".join(self._buffers).ljust(nbytes, b"\0")


def read(reader: Reader, path: str, rank: int) -> Any:
    """Return the state in one row. Raises ValueError or LookupError if it is malformed."""
    row = memoryview(reader.row(path, rank))
    start = LENGTH_BYTES + int.from_bytes(row[:LENGTH_BYTES], "little")
    header, tensors = json.loads(bytes(row[LENGTH_BYTES:start])), {}
    for name, dtype, shape in header["tensors"]:
        nbytes = DTYPES[dtype][0]
        for extent in shape:
            nbytes *= extent
        if min(shape, default=0) < 0 or start + nbytes > len(row):
            raise ValueError(f"{name} does not fit into row {rank} of {path}")
        tensors[name] = empty(dtype, shape)
        fill(tensors[name], lambda buffer, data=row[start : start + nbytes]: _copy(buffer, data))
        start += nbytes
    return decode(header["tree"], tensors.__getitem__)


def _copy(buffer: memoryview, data: memoryview) -> None:
    buffer[:] = data
