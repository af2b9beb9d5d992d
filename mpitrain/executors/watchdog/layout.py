"""Finds out at `init` which ranks share a page directory, and whether all see the run directory."""

import os
import socket
import uuid
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from mpitrain.executors.watchdog import status
from mpitrain.executors.watchdog.copies import REQUEST, SharedFiles
from mpitrain.utils import filesystem
from mpitrain.utils.log import note

AllGather = Callable[[Any], list[Any]]  # has a deadline, for a file server may block a rank


class Layout(NamedTuple):
    """Where the ranks are. A node is the ranks that share a page directory."""

    node: int  # this rank's
    ranks: Sequence[Sequence[int]]  # of each node
    shared: bool = False  # whether all nodes see the run directory


def agree_on_layout(rank: int, all_gather: AllGather, run_dir: str) -> tuple[str, str, Layout]:
    """Return a name for this run, this node's page directory, and the Layout. Collective."""
    names = (uuid.uuid4().hex[:12], uuid.uuid4().hex[:12]) if rank == 0 else None
    run, spare = all_gather(names)[0]
    directory = status.page_directory(status.token_of(run_dir) if run_dir else run)
    refused = ""
    try:
        status.make_private(directory)
    except PermissionError:  # its name is predictable, unlike the spare one
        refused, directory = directory, status.page_directory(spare)
        status.make_private(directory)
    found = os.stat(directory)
    mine = socket.gethostname(), found.st_dev, found.st_ino, status.process_space()
    nodes: dict[object, list[int]] = {}
    for peer, key in enumerate(all_gather(mine)):
        nodes.setdefault(key, []).append(peer)
    first = rank == nodes[mine][0]
    if refused and first:
        note(
            f"mpitrain: rank {rank}: {refused!r} is not a private directory of this user; the "
            f"status pages are in {directory!r}"
        )
    shared = len(nodes) > 1 and _is_shared(rank, all_gather, run_dir, run, first)
    return run, directory, Layout(list(nodes).index(mine), list(nodes.values()), shared)


def _is_shared(rank: int, all_gather: AllGather, run_dir: str, run: str, checks: bool) -> bool:
    """Return whether the ranks that check can read a file of rank 0 in `run_dir`. Collective."""
    files = SharedFiles(run_dir)
    if run_dir and rank == 0:
        files.write(REQUEST, {"run": run})
    all_gather(None)  # a barrier
    seen = bool(run_dir)
    if seen and checks:
        filesystem.revalidate(files.folder)
        seen = files.read(REQUEST, run) is not None
    return all(all_gather(seen))
