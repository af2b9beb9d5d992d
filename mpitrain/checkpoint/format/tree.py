"""Nested Python values as JSON plus tensors: what `layout` calls documents. Not pickle, ever.

A *tree* is what state_dict() methods return and people put in `extra`: dicts, lists, tuples,
numbers, text, bytes, None, tensors, arrays, and what `classes` describes. Anything else is refused
when it is saved, with its place in the tree.
"""

import base64
import math
from collections import Counter, OrderedDict
from enum import Enum
from functools import partial

import numpy
import torch

from mpitrain.checkpoint.contents import callables, dtensors
from mpitrain.checkpoint.format import classes, wrappers
from mpitrain.checkpoint.format.dtypes import DTYPES
from mpitrain.checkpoint.format.layout import quoted
from mpitrain.errors import Damaged, UsageError
from mpitrain.utils.pieces import TensorPiece
from mpitrain.utils.subclasses import is_opaque, is_quantized, plain_values, values_of
from mpitrain.utils.torch_compat import module_metadata
from mpitrain.utils.user_code import warn

PLAIN = {float, bytes, list, tuple, dict, Counter, torch.dtype}
SCALARS = {numpy.dtype(code).type: f"${code}"
           for code in ("b1", "i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "f2", "f4", "f8")}


class Tensors(dict):
    """The tensors and arrays of a tree by path; one that is met twice keeps its first path."""

    def __init__(self):
        self.paths = {}

    def add(self, tensor, path):
        """Return the path under which `tensor` is held."""
        same = _identity(tensor)
        if same in self.paths:
            return self.paths[same]
        while path in self:  # the keys 1 and "1" of one dict
            path += "%"
        self[path] = tensor
        if same is not None:
            self.paths[same] = path
        return path


def encode(value, path, tensors):
    """Return `value` as JSON can hold it, its tensors put into `tensors` under `path`."""
    if value is None or type(value) in (bool, int, str):
        return value
    if type(value) in SCALARS:
        return {SCALARS[type(value)]: encode(value.item(), path, tensors)}
    if type(value) not in PLAIN:
        return _encode_object(value, path, tensors)
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else {"$float": repr(float(value))}
    if isinstance(value, bytes):
        return {"$bytes": base64.b64encode(value).decode("ascii")}
    if isinstance(value, torch.dtype):
        return {"$dtype": str(value).removeprefix("torch.")}
    if isinstance(value, (list, tuple)):
        items = _encode_items(value, path, tensors)
        return {"$tuple": items} if isinstance(value, tuple) else items
    return _encode_dict(value, path, tensors)


def _encode_items(items, path, tensors):
    if items and type(items[0]) in SCALARS and len(set(map(type, items))) == 1:
        return {SCALARS[type(items[0])]: encode(numpy.array(items).tolist(), path, tensors)}
    return [encode(item, f"{path}/{k}", tensors) for k, item in enumerate(items)]


def _encode_wrapper(value, path, tensors):
    facts, inner, context = wrappers.describe(value)
    document = encode(facts, path, tensors)
    document["inner"] = {name: encode(x, f"{path}/{quoted(name)}", tensors)
                         for name, x in inner.items()}
    try:
        document["context"] = encode(context, f"{path}/%context", tensors)
    except UsageError:  # a load takes it from the program's tensor, which a new optimizer lacks
        if path.startswith("/optimizer/"):
            raise
    if path.startswith("/optimizer/") and not classes.can_find(type(value)):
        raise UsageError(f"{path}: a load cannot restore the class {type(value).__qualname__}: "
                         "define it at the top level of a module")
    return {wrappers.TAG: document}


def _encode_object(value, path, tensors):
    value = values_of(value)
    if is_quantized(value):
        return _encode_wrapper(value, path, tensors)
    if is_opaque(value):
        value = plain_values(value).cpu()
    if type(value) is torch.nn.Parameter and not path.startswith(("/model/", "/optimizer/")):
        return {"$parameter": [tensors.add(value, path), value.requires_grad]}
    if isinstance(value, (torch.Tensor, TensorPiece)):
        return {"$tensor": tensors.add(value, path)}
    if isinstance(value, numpy.ndarray) and not (
            type(value) is not numpy.ndarray and numpy.ma.is_masked(value)):
        return {"$array": tensors.add(value, path)}
    if type(value) is OrderedDict and module_metadata(value):  # a module's state dict
        value = callables.without_callables(value)
    described = classes.describe(value)
    if described is None:
        raise UsageError(f"{path} is a {type(value).__name__}, which a checkpoint cannot hold: "
                         "give numbers, text, tensors, arrays, and dicts or lists of them")
    if not classes.can_find(type(value)):
        text = (f"a load cannot restore the class {type(value).__qualname__}: define it at the top "
                "level of a module, under its own name and without __del__")
        if isinstance(value, Enum) and value != value.value:
            raise UsageError(f"{path}: {text}")
        warn(text, stacklevel=2)
    plain = encode(described.pop("value"), path, tensors)
    try:
        return {"$typed": {**encode(described, f"{path}/%class", tensors), "value": plain}}
    except (UsageError, RecursionError):  # not refused: the program may need only the items
        warn(f"{path} is a {type(value).__name__} with attributes that a checkpoint "
             "cannot hold, so it will load without its class", stacklevel=2)
        return plain


def decode(value, tensor_at):
    """Return the tree that `encode` was given; tensor_at(path) returns a tensor of its own."""
    if isinstance(value, list):
        return [decode(item, tensor_at) for item in value]
    if not isinstance(value, dict):
        return value
    tag = next(iter(value), "")
    if len(value) != 1 or not tag.startswith("$"):
        return {key: decode(item, tensor_at) for key, item in value.items()}
    if tag not in _DECODERS:
        raise Damaged(f"the document holds the unknown tag {tag!r}")
    return _DECODERS[tag](value[tag], tensor_at)


def _encode_dict(value, path, tensors):
    items = [(key, encode(item, f"{path}/{quoted(key)}", tensors)) for key, item in value.items()]
    plain = all(type(key) is str for key in value)
    if isinstance(value, Counter):
        return {"$counter": [[_encode_key(key, path), item] for key, item in items]}
    if plain and not (len(value) == 1 and next(iter(value)).startswith("$")):
        return dict(items)
    return {"$dict": [[_encode_key(key, path), item] for key, item in items]}


def _encode_key(key, path):
    if key is None or isinstance(key, (int, float, str, tuple, Enum, numpy.generic)):
        return encode(key, path, Tensors())
    raise UsageError(f"{path} has the key {key!r}, a {type(key).__name__}; a checkpoint holds keys "
                     "that are text or numbers")


def _pairs(pairs, tensor_at):
    return [(decode(key, tensor_at), decode(item, tensor_at)) for key, item in pairs]


def _decode_dtype(name, _):
    if name not in DTYPES and name != "complex32":
        raise Damaged(f"the document names the unknown dtype {name!r}")
    return getattr(torch, name)


def _decode_scalars(kind, value, tensor_at):
    value = decode(value, tensor_at)
    return list(map(kind, value)) if isinstance(value, list) else kind(value)


_DECODERS = {
    **{tag: partial(_decode_scalars, kind) for kind, tag in SCALARS.items()},
    "$tensor": lambda path, tensor_at: tensor_at(path),
    "$array": lambda path, tensor_at: _array(tensor_at(path)),
    "$tuple": lambda items, tensor_at: tuple(decode(items, tensor_at)),
    "$dict": lambda pairs, tensor_at: dict(_pairs(pairs, tensor_at)),
    "$counter": lambda pairs, tensor_at: Counter(dict(_pairs(pairs, tensor_at))),
    "$bytes": lambda text, _: base64.b64decode(text, validate=True),
    "$float": lambda text, _: float(text),
    "$dtype": _decode_dtype,
    "$parameter": lambda pair, tensor_at: torch.nn.Parameter(tensor_at(pair[0]), pair[1]),
    wrappers.TAG: lambda described, tensor_at: wrappers.rebuild(decode(described, tensor_at)),
    "$typed": lambda described, tensor_at: classes.rebuild(decode(described, tensor_at)),
}


def _array(tensor):
    return tensor if tensor.is_meta else tensor.numpy()


def _identity(tensor):
    """Return what two names of one tensor have in common, None where nothing can be shared."""
    if dtensors.is_dtensor(tensor):
        return dtensors.identity(tensor)
    if not isinstance(tensor, torch.Tensor) or tensor.layout != torch.strided \
            or tensor.numel() == 0:
        return None
    return tensor.data_ptr(), tensor.device, tensor.dtype, tensor.shape, tensor.stride()
