"""Creates the store that torch requires, without an address or a port from the user.

Our groups never use it; elastic agents, RPC and gloo subgroups do.
"""

import os
import socket
import uuid
from collections.abc import Callable
from multiprocessing.util import get_temp_dir
from typing import Any

import torch.distributed as dist

from mpitrain.utils.protocols import Comm


def store_of(comm: Comm) -> dist.Store:
    """Return a store shared by all ranks, which must all call it. The last user removes a file."""
    if comm.size == 1:
        return dist.HashStore()
    if comm.node_count == 1:
        path = os.path.join(get_temp_dir(), uuid.uuid4().hex) if comm.rank == 0 else ""
        return dist.FileStore(comm.broadcast_object(path), comm.size)
    return tcp_store(comm.rank, comm.broadcast_object)


def tcp_store(rank: int, broadcast: Callable[[Any], Any]) -> dist.Store:
    """Return a store that rank 0 serves on a free port. All ranks must call it."""
    if rank == 0:
        host = socket.gethostname()
        store = dist.TCPStore(host, 0, is_master=True, wait_for_workers=False)
        broadcast((host, store.port))
        return store
    host, port = broadcast(None)
    return dist.TCPStore(host, port, is_master=False)
