"""Links between nodes: what the ports promise, and what a message gets. With mpi4py alone.

The preflight compares the nodes with each other; this compares a node with its own hardware, which
shows an MPI that goes by TCP, or by the wrong network, on all nodes alike.
"""

import contextlib
import re
import socket
from pathlib import Path

from mpitrain.cli.preflight.link import MESSAGE, exchange
from mpitrain.utils import rdma

PAIR_SECONDS = 3.0
GIGABIT = 125e6  # bytes a second


def ports(root="/sys/class"):
    """Return {name: bytes per second} of the network ports of this node that are up."""
    found = {}
    for name, port in rdma.active_ports(Path(root, "infiniband")).items():
        with contextlib.suppress(OSError, ValueError):     # rate: '100 Gb/sec (4X EDR)'
            found[name] = float(re.match(r"[\d.]+", (port / "rate").read_text())[0]) * GIGABIT
    for card in sorted(Path(root, "net").glob("*")):
        with contextlib.suppress(OSError, ValueError):     # of lo, and of Wi-Fi: 'Invalid argument'
            megabits = int((card / "speed").read_text())
            if megabits > 0 and (card / "operstate").read_text().strip() == "up":
                found[card.name] = megabits * GIGABIT / 1000
    return found


def speed(comm):
    """Return (host, bytes per second) of this rank's messages to another node, ("", 0.0) if none.

    Collective. One rank of a node takes part, each in one pair; of an odd number, one in two pairs.
    """
    hosts = comm.allgather(socket.gethostname())
    leaders = sorted({host: hosts.index(host) for host in hosts}.values())
    pairs = list(zip(leaders[::2], leaders[1::2], strict=False))
    late = [(leaders[-1], leaders[0])] if len(leaders) % 2 and len(leaders) > 1 else []
    found = ("", 0.0)
    for together in (pairs, late):
        comm.Barrier()
        for pair in together:
            if comm.Get_rank() in pair:
                peer = pair[comm.Get_rank() == pair[0]]
                measured = exchange(comm, peer, comm.Get_rank() == pair[0], PAIR_SECONDS)
                found = found if found[1] > measured else (hosts[peer], measured)
    return found


def traffic(comm):
    """Return the NodeTraffic of a message to the next node, on one rank of each. Collective."""
    hosts = comm.allgather(socket.gethostname())
    leaders = sorted(hosts.index(host) for host in set(hosts))
    if len(leaders) == 1 or comm.Get_rank() not in leaders:
        return None
    place = leaders.index(comm.Get_rank())
    before, after = leaders[place - 1], leaders[(place + 1) % len(leaders)]

    def send():
        comm.Sendrecv(bytearray(MESSAGE), after, recvbuf=bytearray(MESSAGE), source=before)
        comm.sendrecv(None, before, source=after)  # the acknowledgement: nothing is left buffered

    return rdma.measure(send, MESSAGE)
