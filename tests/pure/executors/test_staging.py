"""The description of a staged collective: carried out on lists, it is the collective."""

from itertools import product

import pytest

from mpitrain.collectives.step import chunk_bounds
from mpitrain.executors.devices.staging import segments

COLLECTIVES = ("all_reduce", "reduce", "broadcast", "reduce_scatter", "all_gather", "all_to_all")
COUNTS, SIZES, ITEM = (0, 1, 5, 37, 64), (2, 3, 4), 4


def staged(collective, ranks, root, bounds, nbytes):
    """Carry the segments out for all ranks in one process; return every rank's device memory."""
    size, count = len(ranks), len(ranks[0])
    plans = [
        segments(collective, count, ITEM, rank, size, root, bounds, nbytes) for rank in range(size)
    ]
    after = [list(values) for values in ranks]
    for parts in zip(*plans, strict=True):
        hosts = [[None] * part.count for part in parts]
        for host, part, values in zip(hosts, parts, ranks, strict=True):
            for copy in part.inward:
                host[copy.host : copy.host + copy.count] = values[copy.device :][: copy.count]
        exchange(collective, hosts, parts[0], root)
        for host, part, values in zip(hosts, parts, after, strict=True):
            for copy in part.outward:
                values[copy.device : copy.device + copy.count] = host[copy.host :][: copy.count]
    return after


def exchange(collective, hosts, part, root):
    """Do `collective` to one segment of all ranks' host memory, by its definition."""
    before = [host[:] for host in hosts]
    for rank, host in enumerate(hosts):
        if collective in ("all_reduce", "reduce", "reduce_scatter"):
            host[:] = [sum(column) for column in zip(*before, strict=True)]
        elif collective == "broadcast":
            host[:] = before[root]
        elif collective == "all_gather":
            host[:] = [
                before[owner][i]
                for owner in range(len(hosts))
                for i in range(part.bounds[owner], part.bounds[owner + 1])
            ]
        else:
            width = part.count // len(hosts)
            host[:] = [x for values in before for x in values[rank * width :][:width]]


def direct(collective, ranks, root, bounds):
    """Do it to the whole, and leave alone what a rank is not to be given."""
    size, count = len(ranks), len(ranks[0])
    total = [sum(column) for column in zip(*ranks, strict=True)]
    if collective == "broadcast":
        return [list(ranks[root])] * size
    if collective == "all_reduce":
        return [total] * size
    if collective == "reduce":
        return [total if rank == root else values for rank, values in enumerate(ranks)]
    if collective == "reduce_scatter":
        return [
            values[:lo] + total[lo:hi] + values[hi:]
            for values, lo, hi in zip(ranks, bounds, bounds[1:], strict=False)
        ]
    if collective == "all_gather":
        return [
            [
                x
                for rank, values in enumerate(ranks)
                for x in values[bounds[rank] : bounds[rank + 1]]
            ]
        ] * size
    width = count // size
    return [[x for values in ranks for x in values[rank * width :][:width]] for rank in range(size)]


@pytest.mark.parametrize("collective", COLLECTIVES)
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("nbytes", [16, 64, 1 << 20])
def test_the_segments_are_the_collective(collective, size, nbytes):
    for count, root in product(COUNTS, (0, size - 1)):
        count = count * size if collective == "all_to_all" else count
        bounds = tuple(chunk_bounds(count, size))
        ranks = [[1000 * rank + i for i in range(count)] for rank in range(size)]
        assert staged(collective, ranks, root, None, nbytes) == direct(
            collective, ranks, root, bounds
        )


@pytest.mark.parametrize("bounds", [(0, 0, 7, 30), (0, 30, 30, 30), (0, 1, 2, 30)])
@pytest.mark.parametrize("collective", ["reduce_scatter", "all_gather"])
def test_chunks_of_any_length_stay_with_their_owners(collective, bounds):
    ranks = [[100 * rank + i for i in range(30)] for rank in range(3)]
    assert staged(collective, ranks, 0, bounds, 24) == direct(collective, ranks, 0, bounds)


def elements(collective, rank, size=4, count=64):
    """Return how many elements cross inward and outward."""
    found = segments(collective, count, ITEM, rank, size, 0, None, 64)
    return (
        sum(copy.count for part in found for copy in part.inward),
        sum(copy.count for part in found for copy in part.outward),
    )


@pytest.mark.parametrize(
    "collective, root, other",
    [
        ("all_reduce", (64, 64), (64, 64)),
        ("reduce", (64, 64), (64, 0)),
        ("broadcast", (64, 0), (0, 64)),
        ("reduce_scatter", (64, 16), (64, 16)),
        ("all_gather", (16, 48), (16, 48)),
        ("all_to_all", (64, 64), (64, 64)),
    ],
)
def test_only_what_is_needed_crosses(collective, root, other):
    assert (elements(collective, 0), elements(collective, 1)) == (root, other)


def test_a_collective_in_one_segment_takes_one_copy_each_way():
    for collective in ("all_reduce", "reduce_scatter", "all_to_all"):
        (part,) = segments(collective, 64, ITEM, 1, 4)
        assert len(part.inward) == len(part.outward) == 1


def test_an_empty_collective_has_a_segment_and_no_copies():
    (part,) = segments("all_reduce", 0, ITEM, 0, 2)
    assert part == (0, None, (), ())
