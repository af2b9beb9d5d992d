"""Chooses the ranks of a checkpoint.

Under torchrun and mp.spawn, it is usual that rank 0 alone saves, and a collective save would hang.
So there each process works alone by default, until it passes something that needs all ranks.
"""

import itertools
import time
from collections.abc import Mapping
from typing import Any

from mpitrain.checkpoint.contents import dtensors, methods
from mpitrain.comm import ranks, world
from mpitrain.comm.process_group import comm_of
from mpitrain.config import environment
from mpitrain.errors import UsageError
from mpitrain.runtime import launch
from mpitrain.utils import run_clock
from mpitrain.utils.checkpointable import is_collective
from mpitrain.utils.torch_compat import store_of

_calls = itertools.count()  # of `await_others`


def find(comm: Any, together: bool = False) -> Any:
    """Return the ranks that the argument `comm` stands for. Collective over them.

    together: All ranks of torchrun take part. Alone, each node could load another step.
    """
    if comm is None and not world.is_initialized():
        if together and _torchrun_has_other_ranks():
            comm = comm_of()
        elif world.default_group() is not None and not 1 < torch_size() == ranks.mpi_size():
            comm = "self"
    return ranks.find(comm)


def _torchrun_has_other_ranks() -> bool:
    return launch.by_torchrun() and launch.torchrun_size() > 1


def torch_size() -> int:
    """Return the size of torch's default process group, 1 if there is none."""
    return ranks.rank_and_size(world.default_group() or "self")[1]


def own_rank() -> int:
    return ranks.in_job()[0]


def need_all(parts: Mapping[str, Any], omitted_methods: bool = True) -> bool:
    """Return whether these arguments of `save` or `load` cannot be handled by one rank."""
    if omitted_methods and methods.need_other_ranks(parts, torch_size()):
        return True
    has_method = any(map(is_collective, parts["state"].values()))
    return has_method or dtensors.is_sharded(parts["model"])


def await_others(directory: str) -> None:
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
