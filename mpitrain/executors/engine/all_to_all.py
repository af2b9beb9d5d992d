"""Builds the operation of an all-to-all, by `collectives.all_to_all` or by the MPI library."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from mpi4py import MPI

from mpitrain.collectives.algorithm import Algorithm
from mpitrain.collectives.all_to_all import RECEIVES, SENDS
from mpitrain.collectives.step import chunk_bounds
from mpitrain.executors.engine.lane import Operation, Work
from mpitrain.executors.runners import library
from mpitrain.executors.runners.dtypes import DTYPES
from mpitrain.executors.runners.plan import Plan, make_plan
from mpitrain.executors.runners.spans import Span
from mpitrain.executors.runners.stages import Stage, Staged

if TYPE_CHECKING:
    from mpitrain.executors.engine.caller import Caller

BYTE = DTYPES["uint8"]
MAX_RANKS = 32
MIN_BLOCK = 64 << 10  # bytes; smaller blocks gain nothing, and two plans take longer to start


def beats_library(nodes: Sequence[int], block: int = MIN_BLOCK) -> bool:
    """Return whether `Direct` is faster. Pass `block`, in bytes, only if all ranks know it."""
    fits = 2 < len(nodes) <= MAX_RANKS and len(set(nodes)) > 1 and block >= MIN_BLOCK
    return fits and MPI.get_vendor()[0] in ("MPICH", "Open MPI")  # the others were not measured


class RankBlocks(NamedTuple):
    """Host memory with one block for each rank."""

    address: int
    bounds: Sequence[int]  # in bytes


class Direct(Operation):
    """Receives into `target` while it sends from `source`. The own block has one size in both."""

    def __init__(
        self, caller: Caller, work: Work, source: RankBlocks, target: RankBlocks, keep: object
    ):
        rank, piece = caller.rank, caller.engine.piece
        stages = tuple(
            Stage(number, _plan(half, rank, tuple(blocks.bounds), piece), blocks.address, ())
            for number, (half, blocks) in enumerate([(RECEIVES, target), (SENDS, source)])
        )
        plan = Staged("direct", "all_to_all", caller.size, BYTE, None, stages)
        super().__init__(work, plan, keep=keep)
        lo, hi = source.bounds[rank], source.bounds[rank + 1]
        self._own_block = target.address + target.bounds[rank], source.address + lo, hi - lo

    def start(self, runner: object) -> list[object]:
        runs = super().start(runner)
        if runs:  # empty when called again because one plan has ended
            ctypes.memmove(*self._own_block)  # overlaps with the transfers
        return runs


def equal_blocks(caller: Caller, work: Work, source: Span, target: Span) -> Operation:
    """Return the all-to-all of equal blocks between two spans of host memory."""
    keep, nbytes = (source.owner, target.owner), source.count * source.dtype.itemsize
    if not beats_library(caller.nodes, nbytes // caller.size):
        return Operation(
            work, call=lambda: library.all_to_all(work.lane.comm, source, target), keep=keep
        )
    edges = chunk_bounds(nbytes, caller.size)
    return Direct(
        caller, work, RankBlocks(source.address, edges), RankBlocks(target.address, edges), keep
    )


@lru_cache(maxsize=256)
def _plan(half: Algorithm, rank: int, bounds: tuple[int, ...], piece: int) -> Plan:
    return make_plan(half, rank, len(bounds) - 1, 0, BYTE, bounds=bounds, piece=piece)
