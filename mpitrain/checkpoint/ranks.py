"""Chooses the ranks of a checkpoint.

Under torchrun and mp.spawn, it is usual that rank 0 alone saves, and a collective save would hang.
So there each process works alone by default, until it passes something that needs all ranks.
"""

import itertools
import time
from typing import Any

from mpitrain.checkpoint.contents import dtensors
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.comm import ranks, world
from mpitrain.comm.alone import Alone
from mpitrain.comm.process_group import comm_of
from mpitrain.config import environment
from mpitrain.errors import UsageError
from mpitrain.runtime import launch
from mpitrain.utils import run_clock
from mpitrain.utils.checkpointable import is_collective, traits_of
from mpitrain.utils.protocols import Group
from mpitrain.utils.torch_compat import store_of

_calls = itertools.count()  # of `_await_others`


class CheckpointRanks:
    """The ranks that the argument `comm` stands for. The constructor is collective over them.

    Args:
        together: All ranks of torchrun take part. Alone, each node could load another step.

    Attributes:
        works_alone: Whether this process is alone by default, and may still `join` the others.
    """

    def __init__(self, comm: Any, together: bool) -> None:
        self.comm: Group = _find(comm, together)
        self.works_alone = comm is None and not together and isinstance(self.comm, Alone)
        self._others_may_not_call = False  # it has joined only for a method that was not passed

    def must_join(self, parts: Parts) -> bool:
        """Return whether this process works alone, but cannot save or load `parts` so."""
        if not self.works_alone or _torch_size() == 1:
            return False
        return _has_omitted_method(parts) or _has_collective_argument(parts)

    def join(self, parts: Parts, directory: str) -> None:
        """Work with all ranks of torch's default group from now on. Collective over them."""
        self._others_may_not_call = not _has_collective_argument(parts)
        self.check_all_call(directory)
        self.comm = comm_of()
        self.works_alone = False

    def check_all_call(self, directory: str) -> None:
        """Raise UsageError on rank 0 if it has joined the others unasked, and they do not come."""
        if self._others_may_not_call:
            _await_others(directory)


def own_rank() -> int:
    return ranks.in_job()[0]


def _find(comm: Any, together: bool) -> Group:
    if comm is None and not world.is_initialized():
        if together and launch.by_torchrun() and launch.torchrun_size() > 1:
            comm = comm_of()
        elif world.default_group() is not None and not 1 < _torch_size() == ranks.mpi_size():
            comm = "self"
    return ranks.find(comm)


def _torch_size() -> int:
    """Return the size of torch's default process group, 1 if there is none."""
    return ranks.rank_and_size(world.default_group() or "self")[1]


def _has_collective_argument(parts: Parts) -> bool:
    return any(map(is_collective, parts.state.values())) or dtensors.is_sharded(parts.model)


def _has_omitted_method(parts: Parts) -> bool:
    """Return whether the model has a method whose state several ranks must save."""
    methods = parts.omitted_methods(_torch_size()) if parts.has_optimizer else []
    return any(traits.has_state and traits.ranks > 1 for traits in map(traits_of, methods))


def _await_others(directory: str) -> None:
    """Raise UsageError on rank 0 unless all ranks of torchrun make this call too.

    A program in which rank 0 saves alone would otherwise wait until torch's timeout. Only rank 0
    waits, so it may itself be late by any time.
    """
    group, seconds = world.default_group(), environment().warn_after
    store, key = store_of(group), f"mpitrain checkpoint call {next(_calls)}"
    store.add(key, 1)
    deadline = run_clock.now() + seconds
    while group.rank() == 0 and store.add(key, 0) < group.size():
        if run_clock.now() > deadline:
            raise UsageError(
                f"rank 0 has waited {seconds:g} s for the other ranks at the checkpoints in "
                f"{directory}. The model's compressor or synchronizer has state on each rank, so "
                "call save() and load() on all ranks; or give comm='self' to do without that state"
            )
        time.sleep(0.01)
