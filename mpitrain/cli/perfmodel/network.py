"""Network: the ranks of a job, where they are, and what their messages cost."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import inf
from typing import Any, NamedTuple

from mpitrain.cli.perfmodel import links
from mpitrain.cli.perfmodel.event_clock import Message
from mpitrain.collectives.machine import DEFAULT, Link, Machine
from mpitrain.errors import UsageError

SCALES = {"K": 1e3, "M": 1e6, "G": 1e9, "T": 1e12}
SECONDS = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "\u00b5s": 1e-6, "\u03bcs": 1e-6, "ns": 1e-9}
LINKS = re.compile(
    r"\s*([\d.]+)\s*([kmgt])(bit|b)(?:/s|ps)\s*,"
    r"\s*([\d.]+)\s*([mnu\u00b5\u03bc]?s)\s*",
    re.IGNORECASE,
)


class Host(NamedTuple):
    """What a node has to copy, pack and send while GPUs compute.

    cores: of all its ranks. carry: seconds of one for a byte that a rank sends to another node
    while it receives one; polls: the part of one that looks for messages while any is under way.
    copy: bytes a second that one copies. busy: the part of one that a rank's program takes.
    start: seconds of one for a message to another node, however short.
    """

    cores: float = inf
    carry: float = 0.0
    polls: float = 0.0
    copy: float = inf
    busy: float = 0.0
    start: float = 0.0

    def sends(self, nbytes: float) -> float:
        """Return the seconds of a core for a message to another node, and for one from there."""
        return self.start + self.carry * nbytes


ENOUGH = Host()


class Ranks(NamedTuple):
    """So many ranks on a Machine, `each` to a node.

    price(collective, nbytes) -> seconds, as `links.prices` returns it, where nothing else needs the
    cores; work: the same, of one core. cores: of a rank.
    """

    size: int
    each: int
    nodes: tuple[int, ...] | None
    machine: Machine
    price: Callable[[str, float], float]
    work: Callable[[str, float], float] = lambda collective, nbytes: 0.0
    cores: float = inf
    host: Host = ENOUGH

    @property
    def share(self) -> float:
        """What part of a message is not a rank's own."""
        return (self.size - 1) / self.size

    @property
    def hindered(self) -> float:
        """How many times as long a rank packs within backward as it does by itself.

        Its peers pack, too, and answer late: so all the while its engine looks for their messages.
        """
        return max(1.0, (min(1.0, self.cores) + self.host.polls) / self.cores)

    def message(self, collective: str, nbytes: float) -> Message:
        """Return what a collective is on the clock."""
        return self._made(self.price(collective, nbytes), self.work(collective, nbytes))

    def exchanged(self, nbytes: float) -> Message:
        """Return an all-to-all of `nbytes` on each rank.

        The shorter of two ways that MPI libraries take: a message to each rank, or half of all in
        each of log2 p messages.
        """
        piece, between = nbytes / self.size, self.between
        near, far = self.each - 1, self.size - self.each
        pairs = near * self.machine.intra.seconds(piece) + far * between.seconds(piece)
        turns = (self.size - 1).bit_length()
        if pairs <= turns * between.seconds(nbytes / 2):
            return self._made(pairs, far * self.host.sends(piece))
        return self._made(turns * between.seconds(nbytes / 2), turns * self.host.sends(nbytes / 2))

    def swapped(self, peers: Sequence[int], nbytes: float) -> Message:
        """Return a message of each rank to its peer."""
        pairs = [(rank, peer) for rank, peer in enumerate(peers) if rank != peer]
        return self._made(
            self.machine.link(pairs, self.nodes).seconds(nbytes),
            self.host.sends(nbytes) * (self.nodes is not None),
        )

    def one(self, nbytes: float) -> Message:
        """Return a message to one rank while all send one, to other nodes if there are several."""
        return self._made(
            self.between.seconds(nbytes), self.host.sends(nbytes) * (self.nodes is not None)
        )

    @property
    def between(self) -> Link:
        """The link between two ranks while all use theirs, of nodes if there are several."""
        if self.each == self.size:
            return self.machine.intra
        return self.machine.between(self.each)

    def _made(self, seconds: float, work: float) -> Message:
        if not work:
            return Message(seconds)
        return Message(seconds, min(work + self.host.polls * seconds, self.cores * seconds))


def ranks(machine: Machine, size: int, each: int, host: Host = ENOUGH) -> Ranks:
    """Return `size` ranks, `each` to a node."""
    nodes: Any = links.on_nodes(size, each)
    each = min(size, each)
    if host.cores == inf:
        return Ranks(size, each, nodes, machine, links.prices(machine, size, nodes))
    carried = replace(
        machine, inter=Link(host.start, host.carry), adapters=max(each, machine.adapters)
    )
    slower = max(1.0, each / host.cores)  # ranks that copy and add up share the cores
    # a network is as fast as cores feed it
    fed = host.carry * machine.adapters / host.cores
    machine = replace(
        machine,
        gamma=slower * machine.gamma,
        intra=machine.intra._replace(beta=slower * machine.intra.beta),
        inter=machine.inter._replace(beta=max(machine.inter.beta, fed)),
    )
    return Ranks(
        size,
        each,
        nodes,
        machine,
        links.prices(machine, size, nodes),
        links.prices(carried, size, nodes),
        host.cores / each,
        host,
    )


def given(text: str) -> Machine:
    """Return the Machine whose nodes are linked as `text` says: "10 Gbit/s, 50 us".

    Within a node it is the default one. Raises UsageError.
    """
    found = LINKS.fullmatch(text)
    numbers = (
        [
            float(word) if word.replace(".", "", 1).isdigit() else 0.0
            for word in (found[1], found[4])
        ]
        if found
        else [0.0]
    )
    if found is None or not all(numbers):
        raise UsageError(
            f"--links={text!r}: give what a link carries, and how long a short "
            "message takes, as '10 Gbit/s, 50 us'"
        )
    rate = numbers[0] * SCALES[found[2].upper()] / (1 if found[3] == "B" else 8)
    return replace(DEFAULT, inter=Link(numbers[1] * SECONDS[found[5].lower()], 1 / rate))
