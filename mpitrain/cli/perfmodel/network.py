"""Models the placement of ranks on nodes and the cost of their messages."""

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import inf
from typing import NamedTuple

from mpitrain.cli.perfmodel import links
from mpitrain.cli.perfmodel.clock import MessageCost
from mpitrain.collectives.machine import DEFAULT, Link, Machine
from mpitrain.errors import UsageError

SCALES = {"K": 1e3, "M": 1e6, "G": 1e9, "T": 1e12}
SECONDS = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "\u00b5s": 1e-6, "\u03bcs": 1e-6, "ns": 1e-9}
_NUMBER = r"\s*(\d+\.?\d*|\.\d+)\s*"
LINKS = re.compile(rf"{_NUMBER}([kmgt])(bit|b)(?:/s|ps)\s*,{_NUMBER}([mnu\u00b5\u03bc]?s)\s*", re.I)


class Host(NamedTuple):
    """The CPU of a node, which copies, encodes and sends while the GPUs compute."""

    cores: float = inf  # for all its ranks
    cpu_per_byte: float = 0.0  # seconds to send a byte to another node while receiving one
    polling_load: float = 0.0  # share of a core that polls while a message is in flight
    copy_rate: float = inf  # bytes per second of one core
    program_load: float = 0.0  # share of a core that a rank's program uses
    cpu_per_message: float = 0.0  # seconds for a message to another node, however short

    def send_cost(self, nbytes: float) -> float:
        """Return the CPU seconds to send a message to another node and receive one."""
        return self.cpu_per_message + self.cpu_per_byte * nbytes


UNLIMITED = Host()


class Cluster(NamedTuple):
    """`size` ranks on a Machine. Both costs map (collective, nbytes) to seconds."""

    size: int
    per_node: int
    nodes: tuple[int, ...] | None
    machine: Machine
    cost: Callable[[str, float], float]  # when nothing else needs the cores
    cpu_cost: Callable[[str, float], float] = lambda collective, nbytes: 0.0
    cores: float = inf  # per rank
    host: Host = UNLIMITED

    @property
    def remote_share(self) -> float:
        """The share of a buffer that belongs to other ranks."""
        return (self.size - 1) / self.size

    @property
    def encode_slowdown(self) -> float:
        """The slowdown of encoding during backward, while the engine polls for busy peers."""
        return max(1.0, (min(1.0, self.cores) + self.host.polling_load) / self.cores)

    @property
    def link(self) -> Link:
        """The link between two ranks while all ranks send; between nodes if there are several."""
        one_node = self.per_node == self.size
        return self.machine.intra if one_node else self.machine.between(self.per_node)

    @property
    def shards(self) -> int:
        """The ranks of the smallest node, among which hierarchical compression divides a bucket."""
        return self.size % self.per_node or self.per_node

    def between_nodes(self) -> Cluster:
        """Return one rank of each node, with its share of the node's link and cores."""
        machine = replace(self.machine, inter=self.machine.between(self.shards), adapters=1)
        count = -(-self.size // self.per_node)
        return make_cluster(machine, count, 1, self.host._replace(cores=self.cores))

    def collective(self, name: str, nbytes: float) -> MessageCost:
        return self._message(self.cost(name, nbytes), self.cpu_cost(name, nbytes))

    def all_to_all(self, nbytes: float) -> MessageCost:
        """Use the faster of MPI's algorithms: pairwise, or half the buffer in log2 p rounds."""
        block, link = nbytes / self.size, self.link
        local, remote = self.per_node - 1, self.size - self.per_node
        pairwise = local * self.machine.intra.seconds(block) + remote * link.seconds(block)
        rounds = (self.size - 1).bit_length()
        bruck = rounds * link.seconds(nbytes / 2)
        if pairwise <= bruck:
            return self._message(pairwise, remote * self.host.send_cost(block))
        return self._message(bruck, rounds * self.host.send_cost(nbytes / 2))

    def sendrecv(self, nbytes: float, peers: Sequence[int] = ()) -> MessageCost:
        """Every rank sends one message: to `peers[rank]`, or by default over `link`."""
        pairs = [(rank, peer) for rank, peer in enumerate(peers) if rank != peer]
        link = self.machine.link(pairs, self.nodes) if peers else self.link
        return self._message(link.seconds(nbytes), self.host.send_cost(nbytes) * bool(self.nodes))

    def _message(self, seconds: float, cpu: float) -> MessageCost:
        with_polling = cpu + self.host.polling_load * seconds
        return MessageCost(seconds, min(with_polling, self.cores * seconds) if cpu else 0.0)


def make_cluster(machine: Machine, size: int, per_node: int, host: Host = UNLIMITED) -> Cluster:
    nodes, per_node = links.on_nodes(size, per_node), min(size, per_node)
    if host.cores == inf:
        return Cluster(size, per_node, nodes, machine, links.prices(machine, size, nodes))
    cpu_link = Link(host.cpu_per_message, host.cpu_per_byte)
    cpu = replace(machine, inter=cpu_link, adapters=max(per_node, machine.adapters))
    slowdown = max(1.0, per_node / host.cores)  # ranks that copy and reduce share the cores
    # The network is at most as fast as the cores can feed it.
    beta = max(machine.inter.beta, host.cpu_per_byte * machine.adapters / host.cores)
    intra = machine.intra._replace(beta=slowdown * machine.intra.beta)
    inter = machine.inter._replace(beta=beta)
    machine = replace(machine, gamma=slowdown * machine.gamma, intra=intra, inter=inter)
    cost, cpu_cost = links.prices(machine, size, nodes), links.prices(cpu, size, nodes)
    return Cluster(size, per_node, nodes, machine, cost, cpu_cost, host.cores / per_node, host)


def parse_links(text: str) -> Machine:
    """Return the default Machine with an inter-node link such as "10 Gbit/s, 50 us"."""
    return replace(DEFAULT, inter=parse_link("--links", text))


def parse_link(flag: str, text: str) -> Link:
    """Return the Link that `flag` describes as "10 Gbit/s, 50 us"."""
    match = LINKS.fullmatch(text)
    if not (match and float(match[1]) and float(match[4])):
        raise UsageError(f"{flag}={text!r}: give bandwidth and latency, as '10 Gbit/s, 50 us'")
    rate = float(match[1]) * SCALES[match[2].upper()] / (1 if match[3] == "B" else 8)
    return Link(float(match[4]) * SECONDS[match[5].lower()], 1 / rate)
