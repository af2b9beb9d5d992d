"""Algorithm: one row of the table; a program, the chunks it cuts the buffer into, and its price.

An Algorithm says what moves. It holds no buffer, no communicator and no state: `Plan` in the
executors binds one to real bytes, `prove` runs it on symbols, `simulate` on a clock.
"""

from collections.abc import Callable
from dataclasses import dataclass

from mpitrain.collectives.machine import Machine
from mpitrain.collectives.placement import ranks_by_node
from mpitrain.collectives.step import remap

COLLECTIVES = ("all_reduce", "reduce_scatter", "all_gather", "broadcast", "reduce")
ROOTED = ("broadcast", "reduce")
REDUCING = ("all_reduce", "reduce_scatter", "reduce")


def one_chunk(size):
    """The whole buffer travels in one piece."""
    return 1


def chunk_a_rank(size, nodes=None):
    """One chunk a rank, as reduce-scatter and all-gather have it."""
    return size


def never(size, nodes):
    """Refuse no ranks."""
    return None


@dataclass(frozen=True)
class Algorithm:
    """One way to do one collective, for any number of ranks.

    program(rank, size)         yields the Rounds of one rank; a rooted collective gets root= too,
                                one that needs nodes gets nodes=, a tuple of node numbers
    cut(size)                   into how many chunks the buffer is cut; also given nodes= if needed
    price(size, nbytes, machine, nodes)  the closed form, in seconds
    reproducible                every element is summed over the one tree of `recursive.fixed_tree`
    needs_nodes                 whether the program depends on which ranks share a node
    refusal(size, nodes)        why these ranks cannot run it, or None
    price_slots                 the price where the parts within nodes go through shared slots, or
                                None: the program is carried out by messages only
    by_node                     the program sees the ranks sorted by node, so that neighbours in
                                a ring or tree share a node or a switch
    """

    name: str
    collective: str
    program: Callable
    cut: Callable
    price: Callable
    reproducible: bool = False
    needs_nodes: bool = False
    refusal: Callable = never
    price_slots: Callable | None = None
    by_node: bool = False

    def rounds(self, rank, size, nodes=None, root=0):
        """Return the Rounds of `rank` as a list. Local; raises ValueError for what cannot be."""
        self._check(size, nodes, root)
        if not 0 <= rank < size:
            raise ValueError(f"rank={rank!r}: of {size} ranks the last is {size - 1}")
        if size == 1:
            return []
        if self.by_node and nodes and list(nodes) != sorted(nodes):
            return self._rounds_in_order(ranks_by_node(tuple(nodes)), rank, root)
        options = {}
        if self.collective in ROOTED:
            options["root"] = root
        if self.needs_nodes:
            options["nodes"] = nodes or (0,) * size
        return [steps for steps in self.program(rank, size, **options) if steps]

    def _rounds_in_order(self, order, rank, root):
        """Return the Rounds of `rank` where the program's rank i is `order[i]`."""
        rounds = remap(self.rounds(order.index(rank), len(order), root=order.index(root)), order)
        if self.collective not in ("reduce_scatter", "all_gather"):
            return list(rounds)
        # Chunks belong to ranks here, and are renamed with them. A ring moves one at a time.
        return [tuple(step._replace(lo=order[step.lo], hi=order[step.lo] + 1) for step in steps)
                for steps in rounds]

    def chunks(self, size, nodes=None):
        """Return into how many chunks the buffer is cut. Local."""
        self._check(size, nodes)
        if self.needs_nodes:
            return self.cut(size, nodes=nodes or (0,) * size)
        return self.cut(size)

    def owned(self, rank, size, nodes=None, root=0):
        """Return (lo, hi): the chunks whose final value `rank` must hold. Local."""
        if self.collective == "reduce_scatter":
            return rank, rank + 1
        if self.collective == "reduce" and rank != root:
            return 0, 0
        return 0, self.chunks(size, nodes)

    def cost(self, size, nbytes, machine: Machine, nodes=None, slots=False):
        """Return the seconds that the closed form of this algorithm gives for `nbytes`. Local.

        slots: whether the ranks of each node share slots.
        """
        self._check(size, nodes)
        if self.by_node and nodes:
            nodes = tuple(sorted(nodes))
        price = self.price_slots if slots and self.price_slots else self.price
        return 0.0 if size == 1 else price(size, nbytes, machine, nodes)

    def refuses(self, size, nodes=None):
        """Return why this algorithm cannot run on these ranks, or None."""
        if not isinstance(size, int) or size < 1:
            return f"size={size!r}: a collective needs at least one rank"
        if nodes is not None and len(nodes) != size:
            return f"nodes names {len(nodes)} ranks, but there are {size}"
        return self.refusal(size, nodes or (0,) * size)

    def _check(self, size, nodes, root=0):
        reason = self.refuses(size, nodes)
        if reason:
            raise ValueError(f"{self.collective} {self.name}: {reason}")
        if not 0 <= root < size:
            raise ValueError(f"root={root!r}: of {size} ranks the last is {size - 1}")
