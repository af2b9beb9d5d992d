"""Measure every node at once: a matrix product on each rank, then messages between pairs of nodes.

Everything is the best of several tries: what disturbs a try makes it slower, never faster. A try is
long enough that a limit by time slices, as batch systems set them, is felt in each.
"""

import contextlib
import socket
import time

import torch

from mpitrain.cli.preflight.judge import Node, rounds
from mpitrain.cli.preflight.link import exchange
from mpitrain.runtime import launch

PRODUCT_TRIES, PRODUCT_SECONDS = 8, 0.5
LINK_SECONDS = 12.0      # for all rounds together
MOST_ROUNDS = 16         # of many nodes each meets so many others
SIDE = 512               # of the matrices: three fit in a core's cache


def measure(comm):
    """Return [Node] on every rank, by the nodes' numbers. Collective; 4 to 16 s."""
    job, ranks = launch.allocation(), comm.nodes.count(comm.node)
    mine = {"node": comm.node, "host": socket.gethostname().partition(".")[0],
            "flops": product(comm), "gpus": _usable_gpu(comm.device),
            "expected": min(ranks, job.node_gpus) if job.job else ranks}
    told = comm.all_gather_object(mine)
    hosts = {entry["node"]: entry["host"] for entry in told}
    links = pairs(comm, hosts)
    return [Node(host, min(entry["flops"] for entry in told if entry["node"] == number),
                 {hosts[peer]: speed for (a, peer), speed in links.items() if a == number},
                 len({gpu for entry in told if entry["node"] == number for gpu in entry["gpus"]}),
                 told[comm.nodes.index(number)]["expected"])
            for number, host in sorted(hosts.items())]


def _usable_gpu(device):
    """Return [its UUID] if `device` is a GPU that a tensor can be copied to and from, else []."""
    with contextlib.suppress(RuntimeError):
        if device.type != "cpu" and torch.ones(1).to(device).cpu() == 1:
            properties = torch.get_device_module(device).get_device_properties(device)
            return [str(getattr(properties, "uuid", device))]
    return []


def product(comm):
    """Return the flops per second of this rank, while all ranks compute. Collective."""
    a, b = torch.randn(2, SIDE, SIDE)
    best = 0.0
    for _ in range(PRODUCT_TRIES):
        comm.barrier()
        done, begun, seconds = 0, time.perf_counter(), 0.0
        while seconds < PRODUCT_SECONDS:
            torch.mm(a, b)
            done, seconds = done + 1, time.perf_counter() - begun
        best = max(best, done / seconds)
    return 2 * SIDE ** 3 * best


def pairs(comm, hosts):
    """Return {(node, node): bytes per second} both ways round. Collective.

    One rank of each node takes part. A round's pairs do not share a node, so that they are measured
    at the same time; between two rounds all wait for each other.
    """
    leaders = {node: comm.nodes.index(node) for node in set(comm.nodes)}
    order = sorted(leaders)
    plan = rounds(len(order))[:MOST_ROUNDS]
    mpi = comm.mpi.Dup()
    found = {}
    for pairing in plan:
        comm.barrier()
        for a, b in pairing:
            ends = leaders[order[a]], leaders[order[b]]
            if comm.rank in ends:
                peer = ends[comm.rank == ends[0]]
                speed = exchange(mpi, peer, comm.rank == ends[0], LINK_SECONDS / len(plan))
                found[order[a], order[b]] = found[order[b], order[a]] = speed
    mpi.Free()
    return {pair: speed for part in comm.all_gather_object(found) for pair, speed in part.items()}
