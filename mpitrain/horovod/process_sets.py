"""Sets: the ranks that take part in something, and what a rank can ask about them."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Sequence
from numbers import Integral
from typing import Any

from mpitrain.comm import world
from mpitrain.errors import UsageError


def _is_mpi_comm(value: Any) -> bool:
    return hasattr(value, "Get_group")  # importing mpi4py for isinstance would start MPI


def _is_rank_list(value: Any) -> bool:
    return (
        isinstance(value, Collection)
        and len(value) > 0
        and all(isinstance(each, Integral) for each in value)
    )


class ProcessSet:
    """Some ranks, to communicate among themselves. Made known by `init` or `add_process_set`.

    ranks_or_comm: a list of ranks, an mpi4py communicator, or None for all ranks.
    ranks: another name for it.
    """

    def __init__(self, ranks_or_comm: Any = None, *, ranks: Sequence[int] | None = None) -> None:
        members: Any = ranks if ranks_or_comm is None else ranks_or_comm
        self.mpi_comm = members if _is_mpi_comm(members) else None
        self._ranks = None if members is None or _is_mpi_comm(members) else sorted(members)
        self.process_set_id: int | None = None
        self._rounds: Any = None

    def __repr__(self) -> str:
        return f"ProcessSet({'all ranks' if self is global_process_set else self.ranks})"

    @property
    def ranks(self) -> list[int] | None:
        """The sorted ranks; None while they are not known."""
        if self is global_process_set and is_initialized():
            return list(range(size()))
        return self._ranks

    @property
    def rounds(self) -> Any:
        """What the ranks agree through; UsageError if there is nothing, or this rank is outside."""
        if self._rounds is None and self is global_process_set:
            world.current()  # says that `init` is missing
            self.open()
        if self._rounds is None:
            raise UsageError(
                f"{self}: call add_process_set on all ranks first, and this only on "
                "the ranks that it holds"
            )
        return self._rounds

    def open(self) -> None:
        """Make what it needs. Collective over its ranks; nothing on others."""
        from mpitrain.backend.members import acquire_subset, get_world
        from mpitrain.backend.process_group import Group
        from mpitrain.horovod.negotiation import Rounds

        everyone = get_world()
        if self._ranks is None:
            self._rounds = Rounds(Group(everyone, "horovod"))
        elif everyone.comm.rank in self._ranks:
            self._rounds = Rounds(Group(acquire_subset(everyone, self._ranks, None), "horovod"))

    def close(self) -> None:
        """Let go of it. Local."""
        if self._rounds is not None and self._ranks is not None:
            self._rounds.group.shutdown()
        self._rounds = None
        if self is not global_process_set:
            self.process_set_id = None

    def included(self) -> bool:
        """Say whether this rank is one of them."""
        return self._ranks is None or rank() in self._ranks

    def rank(self) -> int:
        """Return this rank's number among them."""
        return self.place_of(rank())

    def place_of(self, rank: int) -> int:
        """Return the number among them of one of all ranks; UsageError if it is none of them."""
        if self._ranks is None:
            return rank
        if rank not in self._ranks:
            raise UsageError(
                f"rank {rank} is not in {self}: name one that is; on other ranks ask "
                "`included()` first"
            )
        return self._ranks.index(rank)

    def size(self) -> int:
        """Return how many there are."""
        return size() if self._ranks is None else len(self._ranks)


global_process_set = ProcessSet()
global_process_set.process_set_id = 0
_known: list[ProcessSet] = []


def init(*arguments: Any, comm: Any = None, process_sets: Any = None) -> None:
    """Initialize on the ranks of `comm`. All of them must call it.

    Args:
        arguments: `comm` and `process_sets`, in either order: their types differ.
        comm: an mpi4py communicator or a list of ranks of COMM_WORLD; default all ranks.
        process_sets: a list of ProcessSets, or "dynamic". More can always be added later.
    """
    for value in arguments:
        is_comm = _is_mpi_comm(value) or _is_rank_list(value)
        if is_comm and comm is None:
            comm = value
        elif not is_comm and not process_sets:
            process_sets = value
        elif is_comm or value:
            raise UsageError(f"init({value!r}): give comm and process_sets once each")
    if process_sets is None or isinstance(process_sets, str):
        process_sets = ()
    if not isinstance(process_sets, Iterable):
        raise UsageError(
            f"init({process_sets!r}): give an mpi4py communicator, a list of ranks "
            "or a list of ProcessSets"
        )
    if _is_rank_list(comm):
        world.init_ranks([int(each) for each in comm])
    else:
        world.init(None if comm in ([], ()) else comm)
    for each in process_sets:
        add_process_set(each)


def shutdown() -> None:
    """End. Collective."""
    for each in (global_process_set, *_known):
        each.close()
    _known.clear()
    world.shutdown()


def is_initialized() -> bool:
    """Say whether `init` was called, and `shutdown` was not."""
    return bool(world.is_initialized())


def add_process_set(process_set: Any) -> ProcessSet:
    """Make a ProcessSet, or a list of ranks, known. Every rank calls it, in the same order."""
    made = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    if made in (global_process_set, *_known):
        return made
    if made.mpi_comm is not None:  # COMM_NULL, which is false, on the ranks outside
        made._ranks = sorted(_translate_ranks(made.mpi_comm)) if made.mpi_comm else []
    ranks = made.ranks or []
    if len(set(ranks) & set(range(size()))) < len(ranks) or not ranks and made.mpi_comm is None:
        raise UsageError(f"{made}: give different ranks from 0 to {size() - 1}")
    made.open()
    made.process_set_id = min(
        set(range(1, len(_known) + 2)) - {each.process_set_id for each in _known}
    )
    _known.append(made)
    return made


def _translate_ranks(comm: Any) -> list[int]:
    return list(comm.Get_group().Translate_ranks(range(comm.size), world.current().mpi.Get_group()))


def remove_process_set(process_set: ProcessSet) -> bool:
    """Forget a ProcessSet; return whether it was known."""
    with contextlib.suppress(ValueError):
        _known.remove(process_set)
        process_set.close()
        return True
    return False


def rank() -> int:
    """Return this rank's number."""
    return int(world.current().rank)


def size() -> int:
    """Return how many ranks there are."""
    return int(world.current().size)


def local_rank() -> int:
    """Return this rank's number on its node."""
    return int(world.current().local_rank)


def local_size() -> int:
    """Return how many ranks its node has."""
    return int(world.current().local_size)


def cross_rank() -> int:
    """Return the number of this rank's node among those that have a rank of its local number."""
    comm = world.current()
    return sorted({node for node in comm.nodes if comm.nodes.count(node) > comm.local_rank}).index(
        comm.node
    )


def cross_size() -> int:
    """Return how many nodes have a rank of this one's local number."""
    comm = world.current()
    return len({node for node in comm.nodes if comm.nodes.count(node) > comm.local_rank})


def is_homogeneous() -> bool:
    """Say whether every node has as many ranks."""
    comm = world.current()
    return len({comm.nodes.count(node) for node in comm.nodes}) == 1


def mpi_threads_supported() -> bool:
    """Say whether several threads may use MPI."""
    from mpi4py import MPI

    return bool(MPI.Query_thread() == MPI.THREAD_MULTIPLE)


def _yes(verbose: bool = False) -> bool:
    """Say yes: all communication is MPI's."""
    return True


def _no(verbose: bool = False) -> bool:
    """Say no: there is nothing of it here."""
    return False


mpi_built = mpi_enabled = _yes
gloo_built = gloo_enabled = nccl_built = cuda_built = rocm_built = ddl_built = ccl_built = _no
