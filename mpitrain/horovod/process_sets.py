"""Initialization, process sets, and queries about ranks and nodes."""

from collections.abc import Collection, Iterable, Sequence
from numbers import Integral
from typing import Any
from weakref import WeakValueDictionary

from mpitrain.comm import world
from mpitrain.errors import UsageError
from mpitrain.horovod.negotiation import Negotiator
from mpitrain.optim.double_reduction import track_wrappers
from mpitrain.utils.protocols import Comm


def _is_mpi_comm(value: Any) -> bool:
    return hasattr(value, "Get_group")  # importing mpi4py for isinstance would start MPI


def _is_rank_list(value: Any) -> bool:
    nonempty = isinstance(value, Collection) and len(value) > 0
    return nonempty and all(isinstance(rank, Integral) for rank in value)


class ProcessSet:
    """A subset of the ranks for collectives. Register it with `init` or `add_process_set`.

    Args:
        ranks_or_comm: a list of ranks, an mpi4py communicator, or None for all ranks.
        ranks: an alias of `ranks_or_comm`.
    """

    def __init__(self, ranks_or_comm: Any = None, *, ranks: Sequence[int] | None = None) -> None:
        members: Any = ranks if ranks_or_comm is None else ranks_or_comm
        self.mpi_comm = members if _is_mpi_comm(members) else None
        self._ranks = None if members is None or _is_mpi_comm(members) else sorted(members)
        self.process_set_id: int | None = None
        self._negotiator: Negotiator | None = None
        self._world: Comm | None = None  # the communicator of all ranks when the set was opened
        self.reducers: WeakValueDictionary[int, Any] = WeakValueDictionary()  # of its optimizers

    def __repr__(self) -> str:
        return f"ProcessSet({'all ranks' if self is global_process_set else self.ranks})"

    @property
    def ranks(self) -> list[int] | None:
        """The sorted ranks; None while they are not known."""
        if self is global_process_set and is_initialized():
            return list(range(size()))
        return self._ranks

    @property
    def negotiator(self) -> Negotiator:
        if self._negotiator is None and self is global_process_set:
            world.current()  # raises if `init` was not called
            self.open()
        if self._negotiator is None:
            raise UsageError(f"{self}: call add_process_set on all ranks, then use it on members")
        return self._negotiator

    @property
    def comm(self) -> Comm:
        return self.negotiator.group.rank_set.comm

    def open(self) -> None:
        """Create the process group. Collective over the members; does nothing on other ranks."""
        from mpitrain.backend.members import acquire_subset, get_world
        from mpitrain.backend.process_group import RankSetGroup

        everyone, self._world = get_world(), world.current()
        if self._ranks is None:
            self._negotiator = Negotiator(RankSetGroup(everyone, "horovod"), self._offer_gradients)
        elif everyone.comm.rank in self._ranks:
            subset = acquire_subset(everyone, self._ranks, None)
            self._negotiator = Negotiator(RankSetGroup(subset, "horovod"), self._offer_gradients)

    def _offer_gradients(self, awaited: set[str]) -> None:
        for reducer in list(self.reducers.values()):
            reducer.offer(awaited)

    def close(self) -> None:
        if self._negotiator is not None and self._ranks is not None:
            self._negotiator.group.shutdown()
        self._negotiator = self._world = None
        if self is not global_process_set:
            self.process_set_id = None

    def included(self) -> bool:
        """Return whether this rank is a member."""
        return self._ranks is None or rank() in self._ranks

    def rank(self) -> int:
        """Return this rank's index in the set."""
        return self.index_of(rank())

    def index_of(self, rank: int) -> int:
        if self._ranks is None:
            return rank
        if rank not in self._ranks:
            raise UsageError(f"rank {rank} is not in {self}: give a member, or check `included()`")
        return self._ranks.index(rank)

    def size(self) -> int:
        """Return the number of members."""
        return size() if self._ranks is None else len(self._ranks)


global_process_set = ProcessSet()
global_process_set.process_set_id = 0
_registered: list[ProcessSet] = []


def init(*args: Any, comm: Any = None, process_sets: Any = None) -> None:
    """Initialize on the ranks of `comm`. All of them must call it.

    Args:
        args: `comm` and `process_sets`, in either order: their types differ.
        comm: an mpi4py communicator or a list of ranks of COMM_WORLD; default all ranks.
        process_sets: a list of ProcessSets, or "dynamic". More can always be added later.
    """
    for value in args:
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
        expected = "an mpi4py communicator, a list of ranks or a list of ProcessSets"
        raise UsageError(f"init({process_sets!r}): give {expected}")
    if _is_rank_list(comm):
        world.init_ranks([int(member) for member in comm])
    else:
        world.init(None if comm in ([], ()) else comm)
    track_wrappers()  # DistributedOptimizer is not given the model, so it cannot look for DDP
    sets = global_process_set, *_registered
    if any(each._world not in (None, world.current()) for each in sets):  # after mt.shutdown()
        _close_all()
    for process_set in process_sets:
        add_process_set(process_set)


def shutdown() -> None:
    """Shut down mpitrain. All ranks must call it."""
    _close_all()
    world.shutdown()


def _close_all() -> None:
    for process_set in (global_process_set, *_registered):
        process_set.close()
    _registered.clear()


def is_initialized() -> bool:
    """Return whether `init` was called, and `shutdown` was not."""
    return bool(world.is_initialized())


def add_process_set(process_set: Any) -> ProcessSet:
    """Register a ProcessSet or a list of ranks. All ranks must call it, in the same order."""
    added = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    if added in (global_process_set, *_registered):
        return added
    if comm := added.mpi_comm:
        everyone = world.current().mpi.Get_group()
        added._ranks = sorted(comm.Get_group().Translate_ranks(range(comm.size), everyone))
    elif comm is not None:  # COMM_NULL, on the ranks outside
        added._ranks = []
    ranks = added.ranks or []
    if len(set(ranks) & set(range(size()))) < len(ranks) or not ranks and added.mpi_comm is None:
        raise UsageError(f"{added}: give distinct ranks from 0 to {size() - 1}")
    added.open()
    taken = {other.process_set_id for other in _registered}
    added.process_set_id = min(set(range(1, len(_registered) + 2)) - taken)
    _registered.append(added)
    return added


def remove_process_set(process_set: ProcessSet) -> bool:
    """Unregister a ProcessSet; return whether it was registered."""
    if found := process_set in _registered:
        _registered.remove(process_set)
        process_set.close()
    return found


def rank() -> int:
    """Return the rank of this process."""
    return int(world.current().rank)


def size() -> int:
    """Return the number of ranks."""
    return int(world.current().size)


def local_rank() -> int:
    """Return the rank of this process within its node."""
    return int(world.current().local_rank)


def local_size() -> int:
    """Return the number of ranks on this node."""
    return int(world.current().local_size)


def cross_rank() -> int:
    """Return this node's index among the nodes that have a process of this local rank."""
    return _cross_nodes().index(world.current().node)


def cross_size() -> int:
    """Return the number of nodes that have a process of this local rank."""
    return len(_cross_nodes())


def _cross_nodes() -> list[int]:
    comm = world.current()
    return sorted({node for node in comm.nodes if comm.nodes.count(node) > comm.local_rank})


def is_homogeneous() -> bool:
    """Return whether all nodes have the same number of ranks."""
    comm = world.current()
    return len({comm.nodes.count(node) for node in comm.nodes}) == 1


def mpi_threads_supported() -> bool:
    """Return whether several threads may use MPI."""
    from mpi4py import MPI

    return bool(MPI.Query_thread() == MPI.THREAD_MULTIPLE)


def _yes(verbose: bool = False) -> bool:
    return True


def _no(verbose: bool = False) -> bool:
    return False


mpi_built = mpi_enabled = _yes
gloo_built = gloo_enabled = nccl_built = cuda_built = rocm_built = ddl_built = ccl_built = _no
