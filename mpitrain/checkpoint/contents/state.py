"""Reads the state of the `Parts` on one rank, and lays it out as the datasets of a checkpoint."""

import contextlib
import json
import platform
import re
import socket
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy
import torch

from mpitrain.checkpoint.contents import (
    communication,
    divided,
    dtensors,
    names,
    per_rank,
    rng,
    trained,
)
from mpitrain.checkpoint.contents.hyperparameters import Hyperparameters
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.format.dtypes import dtype_name
from mpitrain.checkpoint.format.layout import LARGEST_TEXT, MARKERS, Entry, quoted
from mpitrain.checkpoint.format.rawbytes import check_plain
from mpitrain.checkpoint.format.tree import Tensors, encode
from mpitrain.errors import UsageError
from mpitrain.utils import torch_compat
from mpitrain.utils.checkpointable import (
    CommunicationState,
    StateDict,
    checkpointable,
    is_collective,
    is_stateful,
    traits_of,
)
from mpitrain.utils.pieces import TensorPiece
from mpitrain.utils.subclasses import is_wrapper


@dataclass
class RankState:
    """One rank's view of a checkpoint. `save.agree_on_state` adds what differs between ranks.

    The first `shared` entries are those of all ranks. Rank 0 then has those that it writes alone.
    """

    entries: list[Entry] = field(default_factory=list)
    sources: list[Any] = field(default_factory=list)  # of each: a tensor, array or this rank's row
    shared: int = 0
    position: StateDict | None = None  # of `data`, the part that must be equal on all ranks
    rows: dict[str, per_rank.Row] = field(default_factory=dict)  # saved if the ranks differ in them
    buffers: StateDict = field(default_factory=dict)  # the model's, other than DTensors
    trained: list[str] = field(default_factory=list)  # the paths below which NaN means divergence
    nan: list[str] = field(default_factory=list)  # such paths with NaN in some rank's row
    differing: list[str] = field(default_factory=list)  # parameters and moments saved per rank

    def add(self, entry: Entry, source: Any) -> None:
        self.entries.append(entry)
        self.sources.append(source)

    def add_rows(self, path: str, row: per_rank.Row, lengths: list[int]) -> None:
        """Save the `row` of each rank, before the entries that only rank 0 knows."""
        width = max(lengths)
        self.entries.insert(self.shared, Entry(path, "uint8", (len(lengths), width), 1, "rows"))
        self.sources.insert(self.shared, row.padded(width))


class _Values(NamedTuple):
    """What the objects have returned. Their tensors are references, not copies."""

    collective: dict[str, Any]  # by key, the items of `state` that are stored once
    optimizer: StateDict | None
    per_rank: dict[str, Any]  # by key, the other items of `state`
    model: StateDict | None
    generators: dict[str, bytes]
    communication: CommunicationState | None
    stateful: dict[str, Any]  # of scheduler, scaler and data
    settings: StateDict


def collect(rank: int, size: int, parts: Parts) -> RankState:
    """Return this rank's RankState. Collective for a method, and for an optimizer that is sharded.

    Raises UsageError for what a checkpoint cannot hold.
    """
    values = _read(parts, size)
    layout = _Layout(parts, values, size)
    layout.add_state_of_all_ranks()
    if rank == 0:
        layout.add_state_of_rank_0()
    layout.note_per_rank_state()
    return layout.state


def _read(parts: Parts, size: int) -> _Values:
    """Call the objects, in the order written here.

    Those that communicate come first, before an error could stop one rank alone. A method is the
    very first, because it may average the model and the optimizer's state.
    """
    collective = [key for key in sorted(parts.state) if is_collective(parts.state[key])]
    others = [key for key in parts.state if key not in collective]
    return _Values(
        collective={key: _read_collective(parts.state[key], size) for key in collective},
        optimizer=None if parts.optimizer is None else _read_optimizer(parts, size),
        per_rank={key: per_rank.get_state(parts.state[key]) for key in others},
        model=None if parts.model is None else names.model_state(parts.model),
        generators=rng.capture() | {name: x.capture() for name, x in parts.streams.items()},
        communication=_read_communication(parts.optimizer, size),
        stateful={name: state_of(name, item) for name, item in parts.stateful.items()},
        settings=Hyperparameters(parts.optimizer, [parts.scheduler], parts.state).record(),
    )


def _read_collective(item: Any, size: int) -> Any:
    with divided.keeping_pieces([item], size):
        return item.full_state_dict()


def _read_optimizer(parts: Parts, size: int) -> StateDict:
    with divided.keeping_pieces([parts.optimizer], size):
        checkpointable(parts.optimizer).finish_updates()
        checkpointable(parts.optimizer).pin_buckets()
        return names.optimizer_state(parts.optimizer, parts.model)


def _read_communication(optimizer: Any, size: int) -> CommunicationState | None:
    if not traits_of(optimizer).communicates:
        return None
    with divided.keeping_pieces([optimizer], size):
        return checkpointable(optimizer).communication_state()


def state_of(name: str, item: Any) -> Any:
    """Return the state of a scheduler, a scaler or `data`. Raises UsageError if it has none."""
    if not is_stateful(item):
        raise UsageError(
            f"{name}={type(item).__name__}: it has no state_dict and load_state_dict; "
            "put plain values into extra, and several schedulers into a list"
        )
    return item.state_dict()


class _Layout:
    """Splits the values into JSON documents and tensors, and gives each a dataset of `state`."""

    def __init__(self, parts: Parts, values: _Values, size: int) -> None:
        self.state = RankState(trained=trained.find_prefixes(parts, values.model))
        self._parts = parts
        self._values = values
        self._size = size
        self._documents: dict[str, Any] = {}
        self._collective_documents: dict[str, Any] = {}  # by key in `state`
        self._root_tensors = Tensors()  # those that rank 0 writes alone

    def add_state_of_all_ranks(self) -> None:
        """Add the datasets of which each rank writes a share, or its own row."""
        values = self._values
        collective, trained_tensors = Tensors(), Tensors()
        self._collective_documents = _encode_items(values.collective, collective)
        if values.model is not None:
            self._documents["model"] = self._encode_model(values.model, trained_tensors)
        if values.optimizer is not None:
            self._documents["optimizer"] = _encode_optimizer(values.optimizer, trained_tensors)

        for path, tensor in trained_tensors.items():
            self.state.add(_shared_entry(path, tensor), tensor)
        for path in sorted(collective):
            self.state.add(_shared_entry(path, collective[path]), collective[path])
        for name, row in values.generators.items():
            entry = Entry(rng.path_of(name), "uint8", (self._size, len(row)), 1, "rows")
            self.state.add(entry, row)
        if values.communication is not None:
            self._add_communication(values.communication)
        self.state.shared = len(self.state.entries)

    def add_state_of_rank_0(self) -> None:
        """Add the remaining tensors, and then all documents."""
        parts, values = self._parts, self._values
        documents, tensors = self._documents, self._root_tensors
        documents["settings"] = encode(values.settings, "/settings", tensors)
        for name, item in parts.stateful.items():
            state = encode(values.stateful[name], f"/{name}", tensors)
            documents[name] = {"class": type(item).__name__, "state": state}
        if parts.state:
            per_rank_documents = _encode_items(values.per_rank, tensors)
            documents["state"] = self._collective_documents | per_rank_documents
        if parts.extra is not None:
            documents["extra"] = _encode_extra(parts.extra, tensors)
        documents["owners"] = self._encode_owners()
        documents["provenance"] = provenance(self._size)

        for path, tensor in tensors.items():
            self.state.add(_entry(path, tensor)._replace(held="root"), tensor)
        for name, text in _as_texts(documents).items():
            self.state.add(Entry(f"/documents/{name}", "text", (), len(text), "root"), text)

    def note_per_rank_state(self) -> None:
        """Prepare the comparison of the items of `state`, and of `data`, between the ranks."""
        for key, value in self._values.per_rank.items():
            self.state.rows[per_rank.path_of(key)] = per_rank.Row(value, f"/state/{quoted(key)}")
        data = self._parts.data
        if data is None:
            return
        position = self._values.stateful["data"]
        asynchronous = traits_of(self._parts.optimizer).asynchronous
        if asynchronous or not traits_of(data).replicated:
            self.state.rows[per_rank.DATA] = per_rank.Row(position, "/data")
        self.state.position = checkpointable(data).common_position(position, asynchronous)

    def _encode_model(self, weights: StateDict, trained_tensors: Tensors) -> StateDict:
        parameters = names.parameter_names(self._parts.model)
        document = {}
        for name, value in weights.items():
            is_buffer = name not in parameters and not dtensors.is_dtensor(value)
            if is_buffer:
                self.state.buffers[name] = value
            tensors = self._root_tensors if is_buffer else trained_tensors
            document[name] = encode(value, f"/model/{quoted(name)}", tensors)
        return document

    def _add_communication(self, saved: CommunicationState) -> None:
        """Add its rows and pieces. The plan's whole tensors are left to rank 0."""
        tensors = self._root_tensors
        paths = {name: communication.path_of(name) for name in saved["rows"]}
        plan = encode(saved["plan"], "/communication", tensors)
        self._documents["communication"] = {"plan": plan, "rows": paths}
        for name, row in saved["rows"].items():
            entry = _entry(paths[name], row)
            self.state.add(entry._replace(shape=(self._size, row.numel()), held="rows"), row)
        for path in sorted(path for path in tensors if isinstance(tensors[path], TensorPiece)):
            piece = tensors.pop(path)
            self.state.add(_shared_entry(path, piece), piece)

    def _encode_owners(self) -> StateDict:
        parts, tensors = self._parts, self._root_tensors
        document: StateDict = {
            "classes": names.owner_classes(parts.scheduler, parts.state),
            "layouts": names.owner_classes(parts.scheduler, parts.state, by_layout=True),
        }
        if (global_batch := traits_of(parts.data).global_batch) is not None:
            document["global_batch"] = global_batch
        if parts.model is not None:
            document["wrapper"] = encode(names.wrapper_buffers(parts.model), "/owners", tensors)
        if metadata := torch_compat.module_metadata(self._values.model):
            with contextlib.suppress(UsageError):  # a load then passes the modules' own metadata
                document["modules"] = encode(dict(metadata), "/owners/%", tensors)
        return document | {"trained": self.state.trained}


def provenance(size: int) -> StateDict:
    """Return what made this checkpoint, where and when."""
    from mpitrain import __version__

    return {
        "created": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "host": socket.gethostname(),
        "world_size": size,
        "mpitrain": __version__,
        "python": platform.python_version(),
        "torch": torch.__version__,
        "numpy": numpy.__version__,
    }


def _encode_items(states: Mapping[str, Any], tensors: Tensors) -> StateDict:
    return {key: encode(state, f"/state/{quoted(key)}", tensors) for key, state in states.items()}


def _encode_optimizer(state: StateDict, tensors: Tensors) -> StateDict:
    """Return the optimizer's document. Its tensors go to /optimizer/<parameter>/<slot>."""
    options = {key: value for key, value in state.items() if key != "state"}
    document = encode(options, "/optimizer/%", tensors)
    return {**document, "state": encode(state["state"], "/optimizer", tensors)}


def _encode_extra(extra: object, tensors: Tensors) -> Any:
    if not isinstance(extra, dict):
        raise UsageError(f"extra={type(extra).__name__}: give a dict")
    return encode(dict(extra), "/extra", tensors)


def _as_texts(documents: Mapping[str, Any]) -> dict[str, bytes]:
    """Return the documents as JSON, with a marker for each newer feature of the format in them."""
    texts = {}
    for name, document in documents.items():
        text = json.dumps(document, separators=(",", ":"), allow_nan=False).encode("ascii")
        if len(text) > LARGEST_TEXT:
            raise UsageError(
                f"{name} takes {len(text)} bytes as text, more than {LARGEST_TEXT}; hold "
                "long lists as arrays or tensors"
            )
        texts[name] = text
    for marker, (_, tags) in MARKERS.items():
        if tags and any(re.search(tags, text) for text in texts.values()):
            texts[marker] = b"true"
    return texts


def _entry(path: str, tensor: Any) -> Entry:
    """Return the Entry of a tensor or array that every rank holds."""
    check_plain(tensor, path)
    dtype, itemsize = dtype_name(tensor, path)
    return Entry(path, dtype, tuple(tensor.shape), itemsize)


def _shared_entry(path: str, tensor: Any) -> Entry:
    """Return the Entry of a tensor that the ranks write together: replicated, or in parts."""
    if isinstance(tensor, TensorPiece):
        return _entry(path, tensor.values)._replace(shape=tuple(tensor.shape), held="pieces")
    if not dtensors.is_dtensor(tensor):
        return _entry(path, tensor)
    local = dtensors.local_tensor(tensor)
    if is_wrapper(local):  # if it is quantized, `quantized_shards` replaces this entry
        dtype, itemsize = dtype_name(tensor, path)
        return Entry(path, dtype, tuple(tensor.shape), itemsize, "shards")
    return _entry(path, local)._replace(shape=tuple(tensor.shape), held="shards")
