"""Finds and closes the earlier `DistributedOptimizer`s that rule out a new one."""

from mpitrain.errors import UsageError
from mpitrain.optim.coordinator import Coordinator, open_coordinators
from mpitrain.optim.model_tensors import ModelTensors
from mpitrain.utils.protocols import Comm

Conflicts = dict[str, Coordinator]  # by the name of a parameter that both have


def find_conflicts(
    replica: ModelTensors, has_hooks: bool, own: Coordinator | None = None
) -> Conflicts:
    """Return the open coordinators, other than `own`, that rule out one for `replica`. Local.

    Two of them conflict if both reduce a parameter in backward, or if the other has sharded the
    state of our torch optimizer. `has_hooks` says whether we reduce in backward.
    """
    names = dict(zip(map(id, replica.params), replica.names, strict=True))
    conflicts = {}
    for other in open_coordinators():
        shared = [names[param_id] for param_id in other.replica.ids & names.keys()]
        if other is own or not shared:
            continue
        both_reduce = has_hooks and other.gradients.attached
        shards_our_state = other.replica.optimizer is replica.optimizer and other.update.sharded
        if both_reduce or shards_our_state:
            conflicts[min(shared)] = other
    return conflicts


def close_conflicts(conflicts: Conflicts, comm: Comm) -> None:
    """Close what `find_conflicts` has returned. Collective.

    `close` needs all ranks, but an abandoned wrapper may have been collected on some only. Then the
    rest release it without communicating. A wrapper of another communicator is released likewise,
    but refused if it has per-rank state.
    """
    own_names = [name for name, other in conflicts.items() if other.method.comm is comm]
    names_by_rank = comm.all_gather_object(own_names)
    for name, other in sorted(conflicts.items()):
        method = other.method
        has_per_rank_state = other.update.sharded or method.rounds.local
        if all(name in names for names in names_by_rank):
            method.close()
        elif method.comm is comm or not has_per_rank_state:
            method.release()
        else:
            raise UsageError(
                f"parameter {name!r} belongs to a DistributedOptimizer with per-rank "
                "state on another communicator: call its close() on all ranks first"
            )
