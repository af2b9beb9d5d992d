"""Measure the Machine: what a message and an addition cost here. Which algorithm: see `search`.

Links are measured with messages of our own executor, there and back between two ranks, so that
alpha holds what the executor and the MPI cost. Slots are not messages and are measured in `search`.
"""

import time

import numpy

from mpitrain.cli.common.statistics import median
from mpitrain.collectives.machine import DEFAULT, Link, Machine

SIZES = (8, 1 << 10, 1 << 13, 1 << 16, 1 << 19, 1 << 22)
FLOW = 1 << 20    # bytes: long enough that the adapter is what limits
FOLDED = 1 << 18  # bytes a fold, in cache as chunks are


def measure(comm, repeats=20):
    """Return (Machine, notes): what was not measured here, and what is assumed. Collective."""
    notes = []
    near, far = _partners(comm.nodes)
    intra, inter, adapters = DEFAULT.intra, DEFAULT.inter, DEFAULT.adapters
    if near:
        intra = fit(link(comm, [near], SIZES, repeats))
    else:
        notes.append("no two ranks share a node: intra is the default")
    if far:
        inter = fit(link(comm, [far[0]], SIZES, repeats))
        adapters = flows(comm, far, repeats)
    else:
        notes.append("all ranks share one node: inter and adapters are the defaults")
    return Machine(intra, inter, addition(comm, repeats), adapters), notes


def _partners(nodes):
    """Return two ranks of one node, or None, and pairs between the first two nodes, maybe none."""
    teams = {}
    for rank, node in enumerate(nodes):
        teams.setdefault(node, []).append(rank)
    near = next((tuple(team[:2]) for team in teams.values() if len(team) > 1), None)
    first, *rest = teams.values()
    return near, list(zip(first, rest[0], strict=False)) if rest else []


def link(comm, pairs, sizes, repeats):
    """Return {nbytes: seconds} of a message while all `pairs` of ranks exchange one. Collective."""
    color = next((place for place, pair in enumerate(pairs) if comm.rank in pair), None)
    two = comm.split(color)
    found = {}
    for nbytes in sizes:
        samples = numpy.zeros(repeats)
        x = numpy.zeros(nbytes, numpy.uint8)
        for repeat in range(-2, repeats):
            comm.barrier()
            if two is None:
                continue
            begun = time.perf_counter()
            two.broadcast(x, 0, "tree")  # among two: one message; direct would take the slots
            two.broadcast(x, 1, "tree")
            if repeat >= 0:
                samples[repeat] = (time.perf_counter() - begun) / 2
        comm.all_reduce(samples, "max")
        found[nbytes] = median(samples)
    return found


def fit(found):
    """Return the Link that fits {nbytes: seconds} with the least squared relative errors. Pure.

    Neither alpha nor beta is below 0: where the best line's would be, it is 0.
    """
    sizes = numpy.array(list(found), float)
    seconds = numpy.array(list(found.values()))
    rows = numpy.stack([1 / seconds, sizes / seconds], axis=1)
    alpha, beta = numpy.linalg.lstsq(rows, numpy.ones(len(sizes)), rcond=None)[0]
    if alpha < 0:
        alpha, beta = 0.0, rows[:, 1].sum() / (rows[:, 1] ** 2).sum()
    if beta < 0:
        alpha, beta = rows[:, 0].sum() / (rows[:, 0] ** 2).sum(), 0.0
    return Link(float(alpha), float(beta))


def flows(comm, pairs, repeats):
    """Return how many ranks of a node can send to another one without sharing. Collective."""
    alone = link(comm, pairs[:1], (FLOW,), repeats)[FLOW]
    together = link(comm, pairs, (FLOW,), repeats)[FLOW]
    return max(1, round(len(pairs) * alone / together))


def addition(comm, repeats):
    """Return gamma: the seconds a byte of float32 folded while every rank folds. Collective."""
    from mpi4py import MPI

    from mpitrain.executors.runners import native
    from mpitrain.executors.runners.dtypes import DTYPES

    source, target = numpy.zeros((2, FOLDED // 4), numpy.float32)
    operator = native.reduction("sum", DTYPES["float32"])
    fold = ((lambda: operator.Reduce_local([source, MPI.FLOAT], [target, MPI.FLOAT])) if operator
            else (lambda: numpy.add(target, source, out=target)))
    samples = numpy.zeros(repeats)
    for repeat in range(-2, repeats):
        comm.barrier()
        begun = time.perf_counter()
        for _ in range(8):
            fold()
        if repeat >= 0:
            samples[repeat] = (time.perf_counter() - begun) / 8
    if operator:
        operator.Free()
    comm.all_reduce(samples, "max")
    return median(samples) / FOLDED
