"""State: what all ranks begin with: parameters, the optimizer's state, any object."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from mpitrain.comm import replicas
from mpitrain.horovod.exceptions import translate_errors
from mpitrain.horovod.process_sets import ProcessSet, global_process_set


def _place(process_set: ProcessSet, root: int) -> tuple[Any, int]:
    """Return the Communicator of a set, and the root's number in it."""
    comm = process_set.rounds.group.rank_set.comm
    return comm, process_set.place_of(root)


@translate_errors()
def broadcast_parameters(
    params: Any, root_rank: int, process_set: ProcessSet = global_process_set
) -> None:
    """Overwrite tensors with the root's. params: a state dict, or parameters, named or not."""
    named = (
        params.items()
        if isinstance(params, Mapping)
        else [
            each if isinstance(each, tuple) else (place, each) for place, each in enumerate(params)
        ]
    )
    comm, root = _place(process_set, root_rank)
    replicas.broadcast_named(named, comm, root)


@translate_errors()
def broadcast_optimizer_state(
    optimizer: Any, root_rank: int, model: Any = None, process_set: ProcessSet = global_process_set
) -> None:
    """Give every rank the root's state and hyper-parameters of an optimizer.

    model: not needed. Horovod uses it for a step on zero gradients, which is not taken here.
    """
    if isinstance(model, ProcessSet):  # also accepted as the third argument
        process_set = model
    comm, root = _place(process_set, root_rank)
    replicas.broadcast_optimizer_state(optimizer, comm, root)


@translate_errors()
def broadcast_object(
    obj: Any,
    root_rank: int = 0,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Return the root's object on every rank."""
    comm, root = _place(process_set, root_rank)
    return comm.broadcast_object(obj, root)


@translate_errors()
def allgather_object(
    obj: Any, name: str | None = None, process_set: ProcessSet = global_process_set
) -> list[Any]:
    """Return the objects of all ranks."""
    comm = process_set.rounds.group.rank_set.comm
    return list(comm.all_gather_object(obj))


def tensors_of(groups: Iterable[Mapping[str, Any]]) -> list[Any]:
    """Return the parameters of an optimizer's groups that have gradients."""
    return [p for group in groups for p in group["params"] if p.requires_grad]
