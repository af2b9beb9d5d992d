"""What moves: the table of collective algorithms, and what can be done with one without MPI.

    from mpitrain.collectives import TABLE
    TABLE["all_reduce"]["ring"].rounds(rank=0, size=4)

A new algorithm is one new file and one row. It is then proved, priced against its closed form,
drawn, run by every executor's tests, and a candidate for `choose`, with no other edit. The MPI
library's own calls are no rows: they are no programs. Nor is `all_to_all`, because it works
on two buffers. Standard library only.
"""

from mpitrain.collectives import (
    bruck,
    direct,
    double_tree,
    hierarchical,
    recursive,
    ring,
    scattered,
    torus,
    tree,
)
from mpitrain.collectives.algorithm import Algorithm, chunk_a_rank, one_chunk


def _table(*rows):
    """Return {collective: {name: Algorithm}} in the order of the rows."""
    table = {}
    for row in rows:
        table.setdefault(row.collective, {})[row.name] = row
    return table


TABLE = _table(
    Algorithm("ring", "all_reduce", ring.all_reduce, chunk_a_rank, ring.all_reduce_cost,
              by_node=True),
    Algorithm("recursive_doubling", "all_reduce", recursive.doubling, one_chunk,
              recursive.doubling_cost, reproducible=True),
    Algorithm("rabenseifner", "all_reduce", recursive.rabenseifner, recursive.cores,
              recursive.rabenseifner_cost, reproducible=True),
    Algorithm("direct", "all_reduce", direct.all_reduce, chunk_a_rank, direct.all_reduce_cost),
    Algorithm("tree", "all_reduce", tree.all_reduce, one_chunk, tree.all_reduce_cost,
              reproducible=True),
    Algorithm("double_tree", "all_reduce", double_tree.all_reduce, double_tree.chunks,
              double_tree.all_reduce_cost),
    Algorithm("torus", "all_reduce", torus.all_reduce, chunk_a_rank, torus.all_reduce_cost,
              by_node=True),
    Algorithm("hierarchical", "all_reduce", hierarchical.all_reduce, hierarchical.chunks,
              hierarchical.all_reduce_cost, needs_nodes=True,
              price_slots=hierarchical.all_reduce_slots_cost),

    Algorithm("ring", "reduce_scatter", ring.reduce_scatter, chunk_a_rank,
              ring.reduce_scatter_cost, by_node=True),
    Algorithm("rabenseifner", "reduce_scatter", scattered.halving, chunk_a_rank,
              scattered.halving_cost, reproducible=True),
    Algorithm("direct", "reduce_scatter", direct.reduce_scatter, chunk_a_rank,
              direct.reduce_scatter_cost),
    Algorithm("bruck", "reduce_scatter", bruck.reduce_scatter, chunk_a_rank,
              bruck.reduce_scatter_cost),
    Algorithm("hierarchical", "reduce_scatter", hierarchical.reduce_scatter,
              chunk_a_rank, hierarchical.reduce_scatter_cost, needs_nodes=True,
              refusal=hierarchical.even, price_slots=hierarchical.reduce_scatter_slots_cost),

    Algorithm("ring", "all_gather", ring.all_gather, chunk_a_rank, ring.all_gather_cost,
              reproducible=True, by_node=True),
    Algorithm("rabenseifner", "all_gather", scattered.doubling, chunk_a_rank,
              scattered.doubling_cost, reproducible=True),
    Algorithm("direct", "all_gather", direct.all_gather, chunk_a_rank, direct.all_gather_cost,
              reproducible=True),
    Algorithm("bruck", "all_gather", bruck.all_gather, chunk_a_rank, bruck.all_gather_cost,
              reproducible=True),
    Algorithm("hierarchical", "all_gather", hierarchical.all_gather, chunk_a_rank,
              hierarchical.all_gather_cost, reproducible=True, needs_nodes=True,
              refusal=hierarchical.even, price_slots=hierarchical.all_gather_slots_cost),

    Algorithm("ring", "broadcast", ring.broadcast, ring.pieces, ring.broadcast_cost,
              reproducible=True, by_node=True),
    Algorithm("direct", "broadcast", direct.broadcast, one_chunk, direct.broadcast_cost,
              reproducible=True),
    Algorithm("tree", "broadcast", tree.broadcast, one_chunk, tree.broadcast_cost,
              reproducible=True, by_node=True),

    Algorithm("ring", "reduce", ring.reduce, ring.pieces, ring.reduce_cost, by_node=True),
    Algorithm("direct", "reduce", direct.reduce, one_chunk, direct.reduce_cost),
    Algorithm("tree", "reduce", tree.reduce, one_chunk, tree.reduce_cost, reproducible=True),
)
