"""What a training run is made of, as datasets to be: the only file that knows the parts."""

import contextlib
import json
import platform
import re
import socket
import time
from typing import NamedTuple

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
from mpitrain.checkpoint.format.dtypes import dtype_name
from mpitrain.checkpoint.format.layout import LARGEST_TEXT, MARKERS, Entry, quoted
from mpitrain.checkpoint.format.rawbytes import check_plain
from mpitrain.checkpoint.format.tree import Tensors, encode
from mpitrain.errors import UsageError
from mpitrain.utils import torch_compat
from mpitrain.utils.checkpointable import checkpointable, is_collective, traits_of
from mpitrain.utils.pieces import TensorPiece
from mpitrain.utils.subclasses import is_wrapper

STATEFUL = ("scheduler", "scaler", "data")  # the parts with state_dict and load_state_dict


class State(NamedTuple):
    """Everything of one save: first what every rank holds, then what is taken from rank 0."""

    entries: list     # of layout.Entry
    sources: list     # the tensor, array or bytes of each; of an entry in rows, this rank's row
    shared: int       # how many of them are not rank 0's alone
    position: object  # of the state of `data`, what must be the same on every rank
    rows: dict        # path -> per_rank.Row, of what may differ between ranks
    buffers: dict     # name -> value, of the model's state that is no parameter or DTensor
    trained: list     # the paths below which NaN means divergence
    nan: list         # the paths of such tensors that hold NaN in some rank's Row

    def add_rows(self, path, row, lengths):
        """Save a per_rank.Row of each rank, before the entries that only rank 0 knows."""
        shape = len(lengths), max(lengths)
        self.entries.insert(self.shared, Entry(path, "uint8", shape, 1, "rows"))
        self.sources.insert(self.shared, row.padded(shape[1]))


def collect(rank, size, parts):
    """Return the State of this rank. parts: name -> object or None.

    Collective where the optimizer's state is sharded, otherwise local. Raises UsageError for what
    a checkpoint cannot hold.
    """
    shared, own, documents = Tensors(), Tensors(), {}
    model, optimizer = parts["model"], parts["optimizer"]
    objects, collective = parts["state"], Tensors()
    # First what communicates: nothing has gone wrong here yet. It may average model and optimizer.
    once = {name: _full_state(objects[name], size) for name in sorted(objects)
            if is_collective(objects[name])}
    if optimizer is not None:
        state = _optimizer_state(optimizer, model, size)
    named = {name: per_rank.get_state(item) for name, item in objects.items() if name not in once}
    stored_once = _encode_states(once, collective)
    weights, buffers = None, {}
    if model is not None:
        weights = names.model_state(model)
        documents["model"], buffers = _encode_model(model, weights, shared, own)
    if optimizer is not None:
        documents["optimizer"] = encode_optimizer(state, shared)
    entries = [_shared_entry(path, tensor) for path, tensor in shared.items()]
    entries += [_shared_entry(path, collective[path]) for path in sorted(collective)]
    sources = [*shared.values(), *map(collective.get, sorted(collective))]
    own_streams = {name: one.capture() for name, one in parts.get("streams", {}).items()}
    for name, row in {**rng.capture(), **own_streams}.items():
        entries.append(Entry(rng.path_of(name), "uint8", (size, len(row)), 1, "rows"))
        sources.append(row)
    with divided.keeping_pieces(optimizer, size):
        kept = communication.state_of(optimizer)
    if kept is not None:
        documents["communication"], of_all = _encode_communication(kept, size, own)
        entries += of_all
        sources += of_all.values()
    count = len(entries)
    stateful = {name: state_of(name, parts[name]) for name in STATEFUL if parts[name] is not None}
    settings = Hyperparameters(parts["optimizer"], [parts["scheduler"]], parts["state"])
    documents["settings"] = encode(settings.record(), "/settings", own)
    prefixes = trained.find_prefixes(parts, weights)
    if rank == 0:
        for name, state in stateful.items():
            documents[name] = {"class": type(parts[name]).__name__,
                               "state": encode(state, f"/{name}", own)}
        if objects:
            documents["state"] = stored_once | _encode_states(named, own)
        if parts["extra"] is not None:
            documents["extra"] = encode(_checked_extra(parts["extra"]), "/extra", own)
        documents["owners"] = _encode_owners(parts, weights, own) | {"trained": prefixes}
        documents["provenance"] = provenance(size)
        entries += [entry_of(path, tensor)._replace(held="root") for path, tensor in own.items()]
        sources += own.values()
        for name, text in _texts(documents).items():
            entries.append(Entry(f"/documents/{name}", "text", (), len(text), "root"))
            sources.append(text)
    position, rows = _by_rank(parts, stateful.get("data"), named)
    return State(entries, sources, count, position, rows, buffers, prefixes, [])


def _full_state(item, size):
    with divided.keeping_pieces(item, size):
        return item.full_state_dict()


def _optimizer_state(optimizer, model, size):
    with divided.keeping_pieces(optimizer, size):
        checkpointable(optimizer).finish_updates()
        checkpointable(optimizer).pin_buckets()
        return names.optimizer_state(optimizer, model)


def _encode_communication(kept, size, own):
    """Return the document, and the source of each Entry that is not left to rank 0 in `own`."""
    rows = {name: communication.path_of(name) for name in kept["rows"]}
    document = {"plan": encode(kept["plan"], "/communication", own), "rows": rows}
    of_all = {entry_of(rows[name], row)._replace(shape=(size, row.numel()), held="rows"): row
              for name, row in kept["rows"].items()}
    for path in sorted(path for path in own if isinstance(own[path], TensorPiece)):
        piece = own.pop(path)
        of_all[_shared_entry(path, piece)] = piece
    return document, of_all


def _encode_model(model, weights, shared, own):
    """Return the model's document, and its buffers by name."""
    parameters = names.parameter_names(model)
    buffers = {name: value for name, value in weights.items()
               if name not in parameters and not dtensors.is_dtensor(value)}
    return {name: encode(value, f"/model/{quoted(name)}", own if name in buffers else shared)
            for name, value in weights.items()}, buffers


def _encode_owners(parts, weights, tensors):
    document = {"classes": names.owner_classes(parts),
                "layouts": names.owner_classes(parts, by_layout=True)}
    if type(batch := traits_of(parts["data"]).global_batch) is int:
        document["global_batch"] = batch
    if weights is not None:
        document["wrapper"] = encode(names.wrapper_buffers(parts["model"]), "/owners", tensors)
    if metadata := torch_compat.module_metadata(weights):
        with contextlib.suppress(UsageError):  # the load then passes the modules' current metadata
            document["modules"] = encode(dict(metadata), "/owners/%", tensors)
    return document


def _texts(documents):
    texts = {name: _text_of(name, document) for name, document in documents.items()}
    for marker, (_, tags) in MARKERS.items():
        if tags and any(re.search(tags, text) for text in texts.values()):
            texts[marker] = b"true"
    return texts


def _encode_states(states, tensors):
    return {name: encode(state, f"/state/{quoted(name)}", tensors)
            for name, state in states.items()}


def _text_of(name, document):
    text = json.dumps(document, separators=(",", ":"), allow_nan=False).encode("ascii")
    if len(text) > LARGEST_TEXT:
        raise UsageError(f"{name} takes {len(text)} bytes as text, more than {LARGEST_TEXT}; hold "
                         "long lists as arrays or tensors")
    return text


def _by_rank(parts, data, named):
    """Return what of the state of `data` must agree between ranks, and the Rows of what may not."""
    rows = {per_rank.path_of(name): per_rank.Row(state, f"/state/{quoted(name)}")
            for name, state in named.items()}
    replicated = traits_of(parts["data"]).replicated
    asynchronous = traits_of(parts["optimizer"]).asynchronous
    if parts["data"] is not None and (asynchronous or not replicated):
        rows[per_rank.DATA] = per_rank.Row(data, "/data")
    return checkpointable(parts["data"]).common_position(data, asynchronous), rows


def encode_optimizer(state, tensors):
    """Return the optimizer's document; slots go to /optimizer/<name>/<slot>."""
    rest = {key: value for key, value in state.items() if key != "state"}
    return {**encode(rest, "/optimizer/%", tensors),
            "state": encode(state["state"], "/optimizer", tensors)}


def entry_of(path, tensor):
    """Return the Entry of a tensor or array that every rank holds."""
    check_plain(tensor, path)
    dtype, itemsize = dtype_name(tensor, path)
    return Entry(path, dtype, tuple(tensor.shape), itemsize)


def _shared_entry(path, tensor):
    """Return the Entry of a tensor that the ranks write together: replicated, or in parts."""
    if isinstance(tensor, TensorPiece):
        return entry_of(path, tensor.values)._replace(shape=tuple(tensor.shape), held="pieces")
    if not dtensors.is_dtensor(tensor):
        return entry_of(path, tensor)
    local = dtensors.local_tensor(tensor)
    if is_wrapper(local):  # if it is quantized, `quantized_shards` replaces this entry
        dtype, itemsize = dtype_name(tensor, path)
        return Entry(path, dtype, tuple(tensor.shape), itemsize, "shards")
    entry = entry_of(path, local)
    return entry._replace(shape=tuple(tensor.shape), held="shards")


def state_of(name, part):
    """Return part.state_dict(), or a UsageError that says what was expected."""
    if not (hasattr(part, "state_dict") and hasattr(part, "load_state_dict")):
        raise UsageError(f"{name}={type(part).__name__}: it has no state_dict and load_state_dict; "
                         "put plain values into extra, and several schedulers into a list")
    return part.state_dict()


def provenance(size):
    """Return what made this checkpoint, where and when."""
    from mpitrain import __version__

    return {"created": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
            "host": socket.gethostname(), "world_size": size, "mpitrain": __version__,
            "python": platform.python_version(), "torch": torch.__version__,
            "numpy": numpy.__version__}


def _checked_extra(extra):
    if not isinstance(extra, dict):
        raise UsageError(f"extra={type(extra).__name__}: give a dict")
    return dict(extra)
