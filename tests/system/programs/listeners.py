"""Prints the addresses other than the loopback on which this rank listens."""

import os
import socket
from contextlib import suppress

import mpitrain as mt

# Hydra leaves each rank a copy of its own listener.
inherited = {
    name for name in os.listdir("/proc/self/fd") if os.path.exists(f"/proc/self/fd/{name}")
}
mt.init().barrier()
addresses = []
for descriptor in set(os.listdir("/proc/self/fd")) - inherited:
    with suppress(OSError):
        own = socket.socket(fileno=int(descriptor))
        is_internet = own.family in (socket.AF_INET, socket.AF_INET6)
        if is_internet and own.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            addresses.append(own.getsockname()[0])
        own.detach()
print([address for address in addresses if address not in ("127.0.0.1", "::1")])
