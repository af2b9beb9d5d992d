"""Blocks: the Operation of an all-to-all, by `collectives.all_to_all` or by the MPI library."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from mpi4py import MPI

from mpitrain.collectives import all_to_all
from mpitrain.collectives.step import chunk_bounds
from mpitrain.executors.engine.lane import Operation, Work
from mpitrain.executors.runners import library
from mpitrain.executors.runners.dtypes import DTYPES
from mpitrain.executors.runners.plan import Plan, make_plan
from mpitrain.executors.runners.stages import Stage, Staged

BYTE = DTYPES["uint8"]
MOST = 32  # ranks
LEAST = 64 << 10  # bytes of a block: shorter ones gain nothing, and two plans take longer to start


def pays(nodes: Sequence[int], block: int = LEAST) -> bool:
    """Say whether ranks on `nodes` are faster than the library; block: bytes, if all know them.

    MPICH does not send to all nodes at once. Open MPI's own is as fast as ours.
    """
    return (
        2 < len(nodes) <= MOST
        and len(set(nodes)) > 1
        and block >= LEAST
        and MPI.get_vendor()[0] == "MPICH"
    )


class Blocks(NamedTuple):
    """Host memory from `address` on, with a block for each rank; bounds: in bytes."""

    address: int
    bounds: Sequence[int]


class Direct(Operation):
    """Two plans at once, each on its own buffer. The rank's own block is as long in both."""

    def __init__(self, caller: Any, work: Work, source: Blocks, target: Blocks, keep: Any) -> None:
        rank = caller.rank
        halves = (all_to_all.ARRIVING, target), (all_to_all.LEAVING, source)
        stages = tuple(
            Stage(
                place,
                _plan(half, rank, tuple(blocks.bounds), caller.engine.piece),
                blocks.address,
                (),
            )
            for place, (half, blocks) in enumerate(halves)
        )
        super().__init__(
            work, Staged("direct", "all_to_all", caller.size, BYTE, None, stages), keep=keep
        )
        self._own = (
            target.address + target.bounds[rank],
            source.address + source.bounds[rank],
            source.bounds[rank + 1] - source.bounds[rank],
        )

    def start(self, runner: Any) -> list[Any]:
        """Start both, and copy the own block while others travel; return the Runs."""
        runs: list[Any] = super().start(runner)
        if runs:  # else one of the two has ended
            ctypes.memmove(*self._own)
        return runs


def even(caller: Any, work: Work, source: Any, target: Any) -> Operation:
    """Return the all-to-all of equal blocks from span `source` to `target`, in host memory."""
    keep = source.owner, target.owner
    nbytes = source.count * source.dtype.itemsize
    if not pays(caller.nodes, nbytes // caller.size):
        return Operation(
            work, call=lambda: library.all_to_all(work.lane.comm, source, target), keep=keep
        )
    bounds = chunk_bounds(nbytes, caller.size)
    return Direct(
        caller, work, Blocks(source.address, bounds), Blocks(target.address, bounds), keep
    )


@lru_cache(maxsize=256)
def _plan(half: Any, rank: int, bounds: tuple[int, ...], piece: int) -> Plan:
    return make_plan(half, rank, len(bounds) - 1, 0, BYTE, bounds=bounds, piece=piece)
