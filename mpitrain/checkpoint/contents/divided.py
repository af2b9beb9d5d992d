"""Saves and loads the state that a node's ranks divide; see `utils.pieces`.

`writing.gather` joins the pieces. An optimizer in `state` is saved for each rank, so it gives whole
tensors.
"""

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from mpitrain.checkpoint.format.tree import decode
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.utils.checkpointable import Checkpointable, checkpointable, traits_of
from mpitrain.utils.optimizer_list import OptimizerList, members_of

Place = Sequence[str]  # the keys that lead to a value in a state dict


@contextlib.contextmanager
def keeping_pieces(objects: Iterable[object], size: int) -> Iterator[None]:
    """Let the objects, or the members of an `OptimizerList`, keep their pieces. Local.

    size: The number of ranks that save. An object that spans more ranks gives whole tensors.
    """
    with contextlib.ExitStack() as stack:
        for member in _members_with_pieces(objects, size):
            stack.enter_context(member.keeping_pieces())
        yield


def restore_pieces(objects: Iterable[object], size: int) -> None:
    """Make the state whole after a save or a load, for a later `state_dict()`. Collective."""
    for member in _members_with_pieces(objects, size):
        member.restore_pieces()


def _members_with_pieces(objects: Iterable[object], size: int) -> Iterator[Checkpointable]:
    for item in objects:
        for member in item.members if isinstance(item, OptimizerList) else [item]:
            traits = traits_of(member)
            if traits.has_pieces and traits.ranks <= size:
                yield checkpointable(member)


def read_plan(reader: Reader, optimizer: Any, document: Any) -> Any:
    """Return the saved plan of an optimizer, or the plans of an `OptimizerList` by position."""
    members = members_of(optimizer)
    if len(members) == 1:
        places = [("method", "kept")] if traits_of(optimizer).has_pieces else []
        return _read(reader, document, places)
    numbers = [number for number, member in enumerate(members) if traits_of(member).has_pieces]
    return _read(reader, document, [(str(number), "method", "kept") for number in numbers])


def read_state(reader: Reader, document: Any) -> Any:
    """Return the saved state of an object in `state` that has pieces."""
    return _read(reader, document, [("kept",), ("mpitrain", "method", "kept")])


def _read(reader: Reader, document: Any, places: Sequence[Place]) -> Any:
    """Decode `document`, but leave the tensors of {kind: {name: tensor}} at `places` unread."""
    if not isinstance(document, dict) or not any(place[0] in document for place in places):
        return decode(document, reader.tensor)
    state = {}
    for key, value in document.items():
        inner = [place[1:] for place in places if place[0] == key]
        state[key] = _read_kept(reader, value) if () in inner else _read(reader, value, inner)
    return state


def _read_kept(reader: Reader, document: Any, depth: int = 2) -> Any:
    if not isinstance(document, dict):
        return decode(document, reader.tensor)
    if document.keys() == {"$tensor"} and reader.stored(document["$tensor"]).shape:
        return reader.unread(document["$tensor"])
    is_tagged = len(document) == 1 and next(iter(document)).startswith("$")
    if is_tagged or not depth:
        return decode(document, reader.tensor)
    return {key: _read_kept(reader, value, depth - 1) for key, value in document.items()}
