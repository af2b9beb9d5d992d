"""Collectives on parameters, optimizer state and Python objects."""

from collections.abc import Mapping
from typing import Any

from mpitrain.backend.work import translate_errors
from mpitrain.comm import replicas
from mpitrain.horovod.process_sets import ProcessSet
from mpitrain.horovod.process_sets import global_process_set as WORLD


@translate_errors()
def broadcast_parameters(params: Any, root_rank: int, process_set: ProcessSet = WORLD) -> None:
    """Overwrite a state dict, or named or unnamed parameters, with the root's values."""
    items = params.items() if isinstance(params, Mapping) else params
    named = [item if isinstance(item, tuple) else (index, item) for index, item in enumerate(items)]
    replicas.broadcast_named(named, process_set.comm, process_set.index_of(root_rank))


@translate_errors()
def broadcast_optimizer_state(
    optimizer: Any, root_rank: int, model: Any = None, process_set: ProcessSet = WORLD
) -> None:
    """Overwrite an optimizer's state and hyperparameters with the root's.

    `model` is ignored: Horovod needs it for a step on zero gradients, which is not taken here.
    """
    if isinstance(model, ProcessSet):  # also accepted as the third argument
        process_set = model
    replicas.broadcast_optimizer_state(optimizer, process_set.comm, process_set.index_of(root_rank))


@translate_errors()
def broadcast_object(
    obj: Any, root_rank: int = 0, name: str | None = None, process_set: ProcessSet = WORLD
) -> Any:
    """Return the root's object on every rank."""
    return process_set.comm.broadcast_object(obj, process_set.index_of(root_rank))


@translate_errors()
def allgather_object(
    obj: Any, name: str | None = None, process_set: ProcessSet = WORLD
) -> list[Any]:
    """Return the objects of all ranks."""
    return list(process_set.comm.all_gather_object(obj))
