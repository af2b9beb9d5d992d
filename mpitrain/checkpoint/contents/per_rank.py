"""Saves and loads the state that may differ between ranks: `data` and the objects in `state`.

Rank 0's state is always in the documents. If another rank's differs, /per_rank has one row per
rank, in the format that `layout` describes.
"""

import json
import math
from collections import deque
from collections.abc import Collection, Iterable
from typing import Any

import torch

from mpitrain.checkpoint.contents.names import loads_as_module
from mpitrain.checkpoint.contents.optimizers import whole_state_dict
from mpitrain.checkpoint.format import bulk, classes, divergence
from mpitrain.checkpoint.format.dtypes import DTYPES, dtype_name
from mpitrain.checkpoint.format.layout import PER_RANK_TENSORS, quoted
from mpitrain.checkpoint.format.rawbytes import bytes_of, check_plain, empty, fill
from mpitrain.checkpoint.format.tree import Tensors, decode, encode
from mpitrain.checkpoint.reading.opening import Index
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.errors import Mismatch
from mpitrain.utils.checkpointable import checkpointable, has_full_state, is_stateful, local_state
from mpitrain.utils.digests import exact_digest
from mpitrain.utils.optimizer_list import is_zero
from mpitrain.utils.protocols import Group
from mpitrain.utils.subclasses import is_quantized

FOLDER = "/per_rank/"
DATA = FOLDER + "data"
TENSORS = PER_RANK_TENSORS
BUFFERS = FOLDER + "buffers"
# BatchNorm's buffers differ between the ranks of any DDP program.
STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
ROUNDING = 1e-5  # relative to the norm of the parameters that differ
LENGTH_BYTES = 8


def path_of(name: str) -> str:
    return f"{FOLDER}state/{quoted(name)}"


def get_state(item: Any) -> Any:
    """Return an object's state or a dict's copy. It is a collective for a DistributedOptimizer."""
    if has_full_state(item):
        checkpointable(item).finish_updates()
        return item.full_state_dict()
    if is_zero(item):
        return whole_state_dict(item)
    return item.state_dict() if is_stateful(item) else dict(item)


def set_state(item: Any, state: Any) -> None:
    """Load what `get_state` returned, in place."""
    if classes.lacks_factory(state):
        classes.adopt_factories(state, local_state(item))
    if loads_as_module(item):  # a child may add a dict of options that its parent refuses
        missing, unexpected = item.load_state_dict(state, strict=False)
        if wrong := missing + [key for key in unexpected if not isinstance(state.get(key), dict)]:
            raise Mismatch(f"{wrong[0]!r} is in only one of the checkpoint and the module")
    elif is_stateful(item):
        item.load_state_dict(state)
    else:
        _assign(item, state if type(state) is type(item) else dict(state), set())


def _assign(old: Any, new: Any, seen: set[int]) -> Any:
    """Copy `new` into `old` where possible, so that aliases see it. Return the one to keep.

    Dicts, lists, deques and tensors can be overwritten. `seen` has the ids of the old objects that
    were visited: one that the program holds in two places takes only the first saved value.
    """
    if id(old) in seen or old is new:
        return new
    seen.add(id(old))
    # Older files have only these three types, which therefore also load into their subclasses.
    if type(new) not in (dict, list, torch.Tensor):
        if type(old) is not type(new):
            return new
        if _is_container_with_attributes(new):
            vars(old).update(vars(new))

    if isinstance(old, dict) and isinstance(new, dict):
        items = {key: _assign(old.get(key), value, seen) for key, value in new.items()}
        old.clear()
        for key, value in items.items():  # update() of a Counter would add
            old[key] = value
        return old
    if isinstance(old, list) and isinstance(new, list):
        common = [_assign(a, b, seen) for a, b in zip(old, new, strict=False)]
        old[:] = common + new[len(old) :]
        return old
    if isinstance(old, deque) and isinstance(new, deque):
        deque.__init__(old, new, new.maxlen)
        return old
    if _can_overwrite_tensor(old, new):
        old.detach().copy_(new.detach())
        return old
    return new


def _is_container_with_attributes(value: Any) -> bool:
    """Return whether `value` is a dict or a list with a `__dict__` other than itself."""
    return isinstance(value, (dict, list)) and getattr(value, "__dict__", value) is not value


def _can_overwrite_tensor(old: Any, new: Any) -> bool:
    if is_quantized(old) or is_quantized(new):  # a copy might round
        return False
    if not (torch.is_tensor(old) and torch.is_tensor(new)):
        return False
    if old.requires_grad != new.requires_grad:
        return False
    return old.is_contiguous() and old.shape == new.shape and old.dtype == new.dtype


class Row:
    """One rank's `state` as bytes. Errors refer to it as `place`."""

    def __init__(self, state: Any, place: str) -> None:
        self.tensors = tensors = Tensors()
        header = {"tree": encode(state, place, tensors), "tensors": []}
        self._buffers = []
        for path, tensor in sorted(tensors.items()):
            check_plain(tensor, path)
            header["tensors"].append([path, dtype_name(tensor, path)[0], list(tensor.shape)])
            self._buffers.append(bytes_of(tensor, 0, tensor.nbytes) if tensor.nbytes else b"")
        self.digest = exact_digest(json.dumps(header, sort_keys=True), *self._buffers)
        text = json.dumps(header).encode()
        self._buffers.insert(0, len(text).to_bytes(LENGTH_BYTES, "little") + text)
        self.nbytes = sum(map(len, self._buffers))

    def find_nan(self, trained: Collection[str]) -> list[str]:
        """Return the paths of the trained tensors with NaN. In a file, a row is only bytes."""
        found = []
        for (path, tensor), buffer in zip(
            sorted(self.tensors.items()), self._buffers[1:], strict=True
        ):
            if divergence.is_trained(path, trained):
                probe = bulk.NanProbe(dtype_name(tensor, path)[0])
                probe.scan(buffer)
                found += [path] * probe.found
        return found

    def padded(self, nbytes: int) -> bytes:
        return b"".join(self._buffers).ljust(nbytes, b"\0")


def gather_nan(comm: Any, rows: Iterable[Row], state: Any) -> None:
    """Add what is trained and holds NaN in any rank's `rows` to `state.nan`. Collective."""
    trained = set(state.trained)
    own = [path for row in rows for path in row.find_nan(trained)]
    state.nan.extend(sorted({path for some in comm.all_gather_object(own) for path in some}))


def has_own_row(comm: Group, reader: Reader, path: str) -> bool:
    """Return whether `path` was saved per rank, by as many ranks as there are now."""
    return path in reader.index.datasets and comm.size == reader.index.world_size


def own_buffers(comm: Group, reader: Reader, is_resume: bool) -> dict[str, Any]:
    """Return this rank's buffers where they differ. Replicas are evaluated with one BatchNorm."""
    buffers = read(reader, BUFFERS, comm.rank) if has_own_row(comm, reader, BUFFERS) else {}
    if is_resume or differing_tensors(reader.index):
        return buffers
    return {name: x for name, x in buffers.items() if not name.endswith(STATISTICS)}


def read(reader: Reader, path: str, rank: int) -> Any:
    """Return the state in one row. Raises ValueError or LookupError if it is malformed."""
    document, tensors = parse_row(memoryview(reader.row(path, rank)), f"row {rank} of {path}")
    return decode(document, tensors.__getitem__)


def parse_row(row: memoryview, place: str) -> tuple[Any, dict[str, torch.Tensor]]:
    """Return the document in the bytes of a `Row`, and its tensors by path."""
    start = LENGTH_BYTES + int.from_bytes(row[:LENGTH_BYTES], "little")
    header, tensors = json.loads(bytes(row[LENGTH_BYTES:start])), {}
    for name, dtype, shape in header["tensors"]:
        nbytes = DTYPES[dtype][0] * math.prod(shape)
        if min(shape, default=0) < 0 or start + nbytes > len(row):
            raise ValueError(f"{name} does not fit into {place}")
        tensors[name] = empty(dtype, shape)
        fill(tensors[name], lambda buffer, data=row[start : start + nbytes]: _copy(buffer, data))
        start += nbytes
    return header["tree"], tensors


def differing_tensors(index: Index) -> list[str]:
    """Return the paths of the parameters and optimizer state that are saved per rank."""
    return [path for path in index.datasets if TENSORS + path in index.datasets]


def differ_by_rounding(reader: Reader, part: str = "model") -> bool:
    """Return whether every rank's tensors of `part` are within ROUNDING of rank 0's."""
    paths = [path for path in differing_tensors(reader.index) if path.startswith(f"/{part}/")]
    rows = [reader.stored(TENSORS + path) for path in paths]
    if any(sum(hi - lo for lo, hi, *_ in one.pieces) < one.nbytes for one in rows):
        return False  # a snapshot, with some ranks' values on other nodes
    limit = ROUNDING * math.hypot(*(reader.tensor(path).abs().double().norm() for path in paths))
    for rank in range(1, reader.index.world_size):
        with Reader(own_view(reader.index, rank)) as other:
            gaps = (other.tensor(path) - reader.tensor(path) for path in paths)
            if not math.hypot(*(gap.abs().double().norm() for gap in gaps)) <= limit:
                return False
    return True


def own_view(index: Index, rank: int) -> Index:
    """Return an Index in which the paths of `differing_tensors` lead to this rank's rows."""
    datasets = dict(index.datasets)
    for path in differing_tensors(index):
        start, rows = rank * datasets[path].nbytes, datasets[TENSORS + path]
        pieces = tuple((lo - start, hi - start, *place) for lo, hi, *place in rows.pieces)
        datasets[path] = datasets[path]._replace(pieces=pieces)
    return index._replace(datasets=datasets)


def _copy(buffer: memoryview, data: memoryview) -> None:
    buffer[:] = data
