"""Describes a quantized tensor as plain data, and restores it.

A model is loaded into its own inner tensors. A new optimizer has none, so its state is rebuilt: the
name in the file selects a tensor subclass in an imported module, as in `classes`, whose
`__tensor_unflatten__` gets the saved tensors and plain values.
"""

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from mpitrain.checkpoint.format import classes
from mpitrain.errors import Mismatch
from mpitrain.utils import subclasses

TAG = "$wrapper"


@dataclass(frozen=True)
class Unbuilt:
    """A saved tensor whose class or context must come from a tensor of the program."""

    name: str
    inner: dict[str, Any]

    def like(self, current: Any, place: str) -> Tensor:
        """Return it with the class and context of `current`."""
        if classes.name_of(type(current)) != self.name:
            raise Mismatch(
                f"{place} is a {self.name}, which a load cannot create: import its module, and "
                "create the tensor before the load"
            )
        own, context = subclasses.flatten(current)
        if own.keys() != self.inner.keys():
            raise Mismatch(f"{place} had the inner tensors {[*self.inner]} and has {[*own]}")
        inner = {
            key: x.like(own[key], place) if isinstance(x, Unbuilt) else x.to(own[key].device)
            for key, x in self.inner.items()
        }
        return subclasses.unflatten(type(current), inner, context, current)


def describe(wrapper: Tensor) -> tuple[dict[str, Any], dict[str, Tensor], Any]:
    """Return the plain facts, the inner tensors and the context of a quantized tensor."""
    inner, context = subclasses.flatten(wrapper)
    facts = {
        "class": classes.name_of(type(wrapper)),
        "dtype": wrapper.dtype,
        "shape": list(wrapper.shape),
        "stride": list(wrapper.stride()),
    }
    return facts, inner, context


def rebuild(saved: dict[str, Any]) -> Tensor | Unbuilt:
    """Return the tensor, or a plain meta tensor of its shape if the inner ones have no data."""
    inner = saved["inner"]
    like = torch.empty_strided(saved["shape"], saved["stride"], dtype=saved["dtype"], device="meta")
    if any(isinstance(x, Tensor) and x.is_meta for x in inner.values()):
        return like
    cls = classes.look_up(saved["class"])
    is_known = isinstance(cls, type) and issubclass(cls, Tensor)
    is_complete = "context" in saved and all(isinstance(x, Tensor) for x in inner.values())
    if is_known and is_complete and hasattr(cls, "__tensor_unflatten__"):
        return subclasses.unflatten(cls, inner, saved["context"], like)
    return Unbuilt(saved["class"], inner)


def is_saved(document: Any) -> bool:
    """Return whether an encoded value is a quantized tensor."""
    return isinstance(document, dict) and document.keys() == {TAG}


def paths_of(document: Any, name: str) -> dict[str, str]:
    """Return the datasets of an encoded tensor by name. Inner tensors are called "name.inner"."""
    if not is_saved(document):
        return {name: document["$tensor"]}
    parts = (paths_of(x, f"{name}.{key}") for key, x in document[TAG]["inner"].items())
    return {key: path for part in parts for key, path in part.items()}


def match(document: Any, tensor: Tensor, name: str) -> list[tuple[Tensor, str]]:
    """Return each plain tensor in `tensor` with its dataset. Raises Mismatch for another class."""
    tensor = subclasses.values_of(tensor)
    old = document[TAG]["class"] if is_saved(document) else "plain tensor"
    new = classes.name_of(type(tensor)) if subclasses.is_quantized(tensor) else "plain tensor"
    if old.rpartition(".")[2] != new.rpartition(".")[2]:  # libraries move their classes
        raise Mismatch(f"{name!r} is a {old} in the checkpoint and a {new} in the model")
    if not is_saved(document):
        return [(tensor, document["$tensor"])]
    saved, own = document[TAG]["inner"], subclasses.flatten(tensor)[0]
    if saved.keys() != own.keys():
        raise Mismatch(f"{name!r} holds {[*saved]} in the checkpoint and {[*own]} in the model")
    return [pair for key in own for pair in match(saved[key], own[key], f"{name}.{key}")]
