"""Gives ranks that share a CPU mask separate cores, if OpenMP is told to bind its threads.

OpenMP binds from the first core of the mask on, so all these ranks would run on the same cores.
GNU's runtime reads the mask once, when `import torch` loads it. Hence there are two moments:

- Before the program, in `start`. MPI does not run yet, so the mask is divided only if the
  launcher's own mask or Slurm's variables tell who shares it.
- When MPI starts, so that the ranks can compare their masks. If OpenMP is loaded by then, the main
  thread can still move, but OpenMP's other threads cannot.
"""

import contextlib
import os
import re
from collections.abc import Collection, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from mpitrain.utils import cpu_share, processes
from mpitrain.utils.cpu_share import Mask

POLICIES = ("true", "close", "spread", "primary", "master")  # of OMP_PROC_BIND
ABSTRACT_PLACES = r"(threads|cores|ll_caches|numa_domains|sockets)\s*(\(\s*\d+\s*\))?"
TOPOLOGY = Path("/sys/devices/system/cpu")


class Binding(NamedTuple):
    """What a rank tells the others of its node."""

    mask: Mask  # before OpenMP bound the main thread
    is_movable: bool  # OpenMP chooses its cores from `mask`
    is_loaded: bool  # OpenMP has chosen them already


def is_requested(variables: Mapping[str, str]) -> bool:
    """Return whether OpenMP is to bind threads to cores that the user has not listed."""
    policy = variables.get("OMP_PROC_BIND", "").partition(",")[0].strip().lower()
    places = variables.get("OMP_PLACES", "").strip().lower()
    is_listed = variables.get("GOMP_CPU_AFFINITY") or "proclist" in variables.get(
        "KMP_AFFINITY", ""
    )
    if policy == "false" or is_listed or not hasattr(os, "sched_setaffinity"):
        return False
    if places:
        return re.fullmatch(ABSTRACT_PLACES, places) is not None
    return policy in POLICIES


def find_share(masks: Sequence[Mask], local_rank: int) -> Mask:
    """Return a rank's part of its mask, given the masks of all ranks of the node."""
    mask = masks[local_rank]
    count, index = masks.count(mask), masks[:local_rank].count(mask)
    cores = _physical_cores(mask)
    # Every rank gets a CPU for each of its default threads, even if that splits a core.
    smallest_share = len(cores) // count * min(map(len, cores))
    if smallest_share >= max(1, len(mask) // count):
        return frozenset(chain.from_iterable(_part(cores, index, count)))
    return frozenset(_part(list(chain.from_iterable(cores)), index, count))


def _part[T](items: Sequence[T], index: int, count: int) -> Sequence[T]:
    """Return one of `count` consecutive parts. With too few items, neighbours get the same one."""
    start, end = index * len(items) // count, (index + 1) * len(items) // count
    return items[start : max(end, start + 1)]


def _physical_cores(mask: Mask) -> list[list[int]]:
    """Return the hardware threads of each core in `mask`, socket by socket."""
    sockets: dict[str, dict[str, list[int]]] = {}
    for cpu in sorted(mask):
        folder = TOPOLOGY / f"cpu{cpu}" / "topology"
        try:
            socket = (folder / "physical_package_id").read_text()
            core = (folder / "thread_siblings_list").read_text()
        except OSError:
            socket, core = "", str(cpu)
        sockets.setdefault(socket, {}).setdefault(core, []).append(cpu)
    return [core for cores in sockets.values() for core in cores.values()]


def bind_before_program(
    local_rank: int, local_size: int, rank_variable: str, variables: Mapping[str, str]
) -> None:
    """Narrow this rank's mask to its share, if that is known without MPI. Local.

    The launcher has told the rank its number in the variable `rank_variable`.
    """
    if local_size == 1 or not is_requested(variables):
        return
    mask = frozenset(os.sched_getaffinity(0))
    masks = _slurm_masks(variables, local_size)
    if len(mask) == os.cpu_count() or mask == _launcher_mask(rank_variable):
        masks = [mask] * local_size
    if masks and masks[local_rank] == mask:
        _move_threads(find_share(masks, local_rank))


def _slurm_masks(variables: Mapping[str, str], local_size: int) -> list[Mask]:
    """Return the masks that srun has given the ranks of this node, or none. It repeats its list."""
    if not variables.get("SLURM_CPU_BIND_TYPE", "").startswith("mask_cpu"):
        return []
    try:
        numbers = [int(word, 16) for word in variables.get("SLURM_CPU_BIND_LIST", "").split(",")]
    except ValueError:
        return []
    masks = [frozenset(cpu for cpu in range(n.bit_length()) if n >> cpu & 1) for n in numbers]
    return [masks[rank % len(masks)] for rank in range(local_size)]


def _launcher_mask(rank_variable: str) -> Mask | None:
    """Return the mask of the process that started the ranks, or None if it cannot be seen.

    That is the nearest ancestor without `rank_variable`: a wrapper script is bound like its rank.
    """
    pid = os.getppid()
    with contextlib.suppress(OSError):
        while f"\0{rank_variable}=".encode() in b"\0" + Path(f"/proc/{pid}/environ").read_bytes():
            pid = processes.read_stat(pid).parent
        return frozenset(os.sched_getaffinity(pid))
    return None


def current(variables: Mapping[str, str]) -> Binding:
    """Return this rank's Binding. Local."""
    if not hasattr(os, "sched_getaffinity"):
        return Binding(frozenset(), False, False)
    mask = frozenset(os.sched_getaffinity(0))
    if not is_requested(variables):
        return Binding(mask, False, False)
    places = cpu_share.openmp_places()
    if not places:
        return Binding(mask, True, False)
    if mask != places[0]:  # the program has bound itself since
        return Binding(mask, False, True)
    return Binding(mask.union(*places), True, True)


def bind(bindings: Sequence[Binding], local_rank: int) -> bool:
    """Narrow this rank's mask to its share; return whether other ranks had the same. Local."""
    own = bindings[local_rank]
    if not own.is_movable:
        return False
    share = find_share([each.mask for each in bindings], local_rank)
    if share == own.mask:
        return False
    _move_threads(share)
    cpu_share.assign(share)
    return True


def _move_threads(share: Collection[int]) -> None:
    """Move this thread to `share`, and the threads that have inherited its mask."""
    inherited = os.sched_getaffinity(0)
    for thread in [0, *(int(path.name) for path in Path("/proc/self/task").glob("*"))]:
        with contextlib.suppress(OSError):  # it has ended, or a sandbox forbids this
            if os.sched_getaffinity(thread) == inherited:
                os.sched_setaffinity(thread, share)
