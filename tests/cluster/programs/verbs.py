"""Every verb on every rank of a cluster, against closed forms. Arguments: ranks of each node."""

import sys

import numpy as np

import mpitrain
from mpitrain.collectives import TABLE
from mpitrain.collectives.step import chunk_bounds

COUNTS = (1, 3, 1000, 300_001)
FOLDS = {"sum": np.sum, "mean": np.mean, "max": np.max, "min": np.min, "prod": np.prod}


def rows(comm, collective):
    """Return auto and the rows of the table that these ranks can run."""
    return [
        "auto",
        *(
            name
            for name, row in TABLE[collective].items()
            if row.refuses(comm.size, comm.nodes) is None
        ),
    ]


def check_place(comm, layout):
    """The node map is that of the layout: ranks placed in blocks."""
    nodes = tuple(node for node, ranks in enumerate(layout) for _ in range(ranks))
    assert comm.nodes == nodes, (comm.nodes, nodes)
    assert comm.node_count == len(layout)
    assert comm.local_size == layout[comm.node]
    assert comm.local_rank == comm.rank - sum(layout[: comm.node])


def check_all_reduce(comm, algorithm, count, op, dtype):
    values = [(np.arange(count) % 5 + rank + 1).astype(dtype) for rank in range(comm.size)]
    mine = values[comm.rank].copy()
    comm.all_reduce(mine, op=op, algorithm=algorithm)
    expected = FOLDS[op](np.stack(values), axis=0).astype(dtype)
    assert np.array_equal(mine, expected), (algorithm, count, op, dtype, mine, expected)


def check_scattered(comm, count):
    """Reduce-scatter and all-gather, by every row."""
    bounds = chunk_bounds(count, comm.size)
    total = np.arange(count) * comm.size + comm.size * (comm.size - 1) // 2
    for algorithm in rows(comm, "reduce_scatter"):
        chunk = comm.reduce_scatter(np.arange(count) + comm.rank, algorithm=algorithm)
        expected = total[bounds[comm.rank] : bounds[comm.rank + 1]]
        assert np.array_equal(chunk, expected), (algorithm, count)
    for algorithm in rows(comm, "all_gather"):
        gathered = comm.all_gather(np.full(count, comm.rank), algorithm=algorithm)
        assert np.array_equal(gathered[:, -1], np.arange(comm.size)), (algorithm, count)


def check_rooted(comm, count):
    for root in range(comm.size):
        x = comm.broadcast(np.full(count, comm.rank), root=root)
        assert (x == root).all()
        y = comm.reduce(np.ones(count), root=root)
        assert (y == (comm.size if comm.rank == root else 1)).all()


def check_all_to_all(comm, count):
    out = comm.all_to_all(np.repeat(np.arange(comm.size) + 10 * comm.rank, count))
    assert np.array_equal(out, np.repeat(10 * np.arange(comm.size) + comm.rank, count)), count


def main():
    layout = tuple(map(int, sys.argv[1:]))
    comm = mpitrain.init(timeout=60)
    check_place(comm, layout)
    for count in COUNTS:
        for algorithm in [*rows(comm, "all_reduce"), "library"]:
            check_all_reduce(comm, algorithm, count, "sum", np.float32)
            check_all_reduce(comm, algorithm, count, "mean", np.float64)
        for op, dtype in (
            ("max", np.int32),
            ("min", np.int64),
            ("prod", np.float64),
            ("sum", np.float16),
            ("mean", np.float32),
        ):
            check_all_reduce(comm, "auto", count, op, dtype)
            check_all_reduce(comm, "hierarchical", count, op, dtype)
        check_scattered(comm, count)
        check_rooted(comm, count)
        check_all_to_all(comm, count)
    assert comm.all_gather_object(comm.rank) == list(range(comm.size))
    pairs = comm.split(comm.rank % 2)
    check_all_reduce(pairs, "auto", 1000, "sum", np.float32)
    if comm.rank == 0:
        print("ok")
    mpitrain.shutdown()


main()
