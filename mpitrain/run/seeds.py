"""Gives each rank its own dropout and augmentation."""

from mpitrain.checkpoint.contents import rng
from mpitrain.utils.digests import exact_digest
from mpitrain.utils.protocols import Group


def seed_ranks_apart(comm: Group) -> None:
    """Seed anew each global generator whose state a lower rank has too. Collective.

    The new seed follows from that state, so the program's own seed still decides the run.
    """
    states = rng.capture()
    digests = {name: exact_digest(state) for name, state in states.items()}
    lower = comm.all_gather_object(digests)[: comm.rank]
    shared = {name for name in states if any(each.get(name) == digests[name] for each in lower)}
    if shared:
        rng.seed_new_rank(comm.rank, {name: states[name] for name in shared})
        rng.restore({name: state for name, state in states.items() if name not in shared})
