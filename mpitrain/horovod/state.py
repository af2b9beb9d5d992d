"""Collectives on parameters, optimizer state and Python objects."""

from collections.abc import Mapping
from typing import Any

from mpitrain.backend.work import translate_errors
from mpitrain.comm import replicas
from mpitrain.comm.comparison import check_equal
from mpitrain.comm.replicas import ADDRESS
from mpitrain.horovod.optimizer import PER_PARAMETER, sorted_by_name
from mpitrain.horovod.process_sets import ProcessSet
from mpitrain.horovod.process_sets import global_process_set as WORLD
from mpitrain.utils.digests import exact_digest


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

    Parameters are matched by the names that a DistributedOptimizer was given, else by position.
    `model` is ignored: Horovod needs it for a step on zero gradients, which is not taken here.
    """
    if isinstance(model, ProcessSet):  # also accepted as the third argument
        process_set = model
    root = process_set.index_of(root_rank)
    with sorted_by_name(optimizer) as names:
        _check_same_parameters(optimizer, names, process_set.comm)
        replicas.broadcast_optimizer_state(optimizer, process_set.comm, root)


def _check_same_parameters(optimizer: Any, names: list[list[str]], comm: Any) -> None:
    """Refuse to give parameters the state or the settings of others, as of another optimizer."""
    groups = optimizer.param_groups
    settings = {
        ADDRESS.sub("", repr({key: group[key] for key in group if key not in PER_PARAMETER}))
        for group in groups
    }
    found = comm.all_gather_object((exact_digest(names), bool(optimizer.state), settings))
    digests, has_state, all_settings = zip(*found, strict=True)
    is_harmless = not any(has_state) and len(set().union(*all_settings)) == 1
    if len(set(digests)) > 1 and not is_harmless:
        facts = [
            (f"a parameter of group {g}", repr(x)) for g, some in enumerate(names) for x in some
        ]
        remedy = "; broadcast the optimizers in the same order on all ranks, with the same groups"
        check_equal(facts, comm, remedy)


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
