"""Rendezvous: the store that torch wants beside a group, without an address or port to be chosen.

Our groups never use it. Some parts of torch do: elastic agents, remote calls, a subgroup of gloo.
"""

from __future__ import annotations

import os
import socket
import uuid
from collections.abc import Callable
from multiprocessing.util import get_temp_dir
from typing import Any

import torch.distributed as dist


def store_of(comm: Any) -> Any:
    """Return a store that all ranks of `comm` share. Collective.

    On one node it is a file, which goes with its last user; on several rank 0 serves it.
    """
    if comm.size == 1:
        return dist.HashStore()
    if comm.node_count == 1:
        made = os.path.join(get_temp_dir(), uuid.uuid4().hex) if comm.rank == 0 else ""
        return dist.FileStore(comm.broadcast_object(made), comm.size)
    return tcp_store(comm.rank, comm.broadcast_object)


def tcp_store(rank: int, broadcast: Callable[[Any], Any]) -> Any:
    """Return a store that rank 0 serves on a free port. Collective."""
    if rank == 0:
        host = socket.gethostname()
        store = dist.TCPStore(host, 0, is_master=True, wait_for_workers=False)
        broadcast((host, store.port))
        return store
    host, port = broadcast(None)
    return dist.TCPStore(host, port, is_master=False)
