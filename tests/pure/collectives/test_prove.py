"""Every row of the table is proved for P = 1..33 and every shape of nodes; wrong ones are not."""

import random
from dataclasses import replace
from functools import partial

import pytest

from mpitrain.collectives import TABLE, hierarchical
from mpitrain.collectives.algorithm import REDUCING, ROOTED
from mpitrain.collectives.prove import Forest, Refuted, check, prove
from mpitrain.collectives.recursive import fixed_tree
from mpitrain.collectives.step import Fold, Recv, Send

ROWS = [row for rows in TABLE.values() for row in rows.values()]
HIERARCHICAL = [row for row in ROWS if row.needs_nodes]


def name(row):
    return f"{row.collective}-{row.name}"


def placed(shape, how):
    """Return node numbers: `shape` ranks a node, in blocks, dealt in turn, or shuffled by seed."""
    nodes = [node for node, ranks in enumerate(shape) for _ in range(ranks)]
    if how == "cyclic":
        turns = [(turn, node) for node, ranks in enumerate(shape) for turn in range(ranks)]
        nodes = [node for _, node in sorted(turns)]
    elif how != "block":
        random.Random(f"{how} {shape}").shuffle(nodes)
    return tuple(nodes)


def partitions(total, most):
    """Yield every way to write `total` as a descending sum of numbers up to `most`."""
    if total == 0:
        yield ()
    for part in range(min(total, most), 0, -1):
        for rest in partitions(total - part, part):
            yield part, *rest


@pytest.mark.parametrize("row", ROWS, ids=name)
def test_every_row_is_proved_up_to_13_ranks(row):
    for size in range(1, 14):
        prove(row, size)


@pytest.mark.long
@pytest.mark.few(5)
@pytest.mark.parametrize("row", ROWS, ids=name)
def test_every_row_is_proved_up_to_33_ranks(row):
    for size in range(14, 34):
        prove(row, size)


@pytest.mark.parametrize("row", [row for row in ROWS if row.collective in ROOTED], ids=name)
def test_every_root_is_proved(row):
    for size in range(1, 11):
        for root in range(size):
            prove(row, size, root=root)


@pytest.mark.parametrize("how", ["block", "cyclic", "seed 1"])
@pytest.mark.parametrize("row", HIERARCHICAL, ids=name)
def test_hierarchical_is_proved_for_every_even_shape_up_to_12_ranks(row, how):
    prove_even_shapes(row, how, 12)


@pytest.mark.long
@pytest.mark.few(4)
@pytest.mark.parametrize("how", ["block", "cyclic", "seed 1"])
@pytest.mark.parametrize("row", HIERARCHICAL, ids=name)
def test_hierarchical_is_proved_for_every_even_shape_up_to_32_ranks(row, how):
    prove_even_shapes(row, how, 32)


def prove_even_shapes(row, how, most):
    for ranks in range(1, most + 1):
        for count in range(1, most // ranks + 1):
            prove(row, ranks * count, placed((ranks,) * count, how))


@pytest.mark.parametrize(
    "most, number",
    [  # of partitions of 1 to 9 and to 12, summed
        (9, 96),
        pytest.param(12, 271, marks=pytest.mark.long),
    ],
)
@pytest.mark.parametrize(
    "how",
    [
        "seed 1",
        *(pytest.param(how, marks=pytest.mark.rare) for how in ("block", "cyclic", "seed 2")),
    ],
)
def test_hierarchical_all_reduce_is_proved_for_every_shape(how, most, number):
    row, shapes = TABLE["all_reduce"]["hierarchical"], 0
    for size in range(1, most + 1):
        for shape in partitions(size, size):
            prove(row, size, placed(shape, how))
            prove(row, size, placed(shape[::-1], how))
            shapes += 1
    assert shapes == number


@pytest.mark.parametrize("most", [8, pytest.param(9, marks=pytest.mark.long)])
def test_hierarchical_all_reduce_is_proved_for_every_order_of_nodes(most):
    row, shapes = TABLE["all_reduce"]["hierarchical"], 0
    for size in range(1, most + 1):
        for cuts in range(1 << (size - 1)):  # a bit for each place where a new node may begin
            nodes = tuple((cuts & ((1 << rank) - 1)).bit_count() for rank in range(size))
            prove(row, size, nodes)
            shapes += 1
    assert shapes == (1 << most) - 1


@pytest.mark.parametrize(
    "between", [row for row in TABLE["all_reduce"].values() if row.name != "hierarchical"], ids=name
)
def test_hierarchical_is_proved_with_every_algorithm_between_nodes(between):
    """The executors go through slots within nodes, and run any row among the twins."""
    row = replace(
        TABLE["all_reduce"]["hierarchical"],
        program=partial(hierarchical.all_reduce, between=between.program, cut=between.cut),
        cut=partial(hierarchical.chunks, cut=between.cut),
    )
    for shape in partitions(8, 8):
        prove(row, 8, placed(shape, "block"))


def test_uneven_nodes_are_refused_where_chunks_belong_to_ranks():
    for collective in ("reduce_scatter", "all_gather"):
        with pytest.raises(ValueError, match="nodes have between 1 and 2 ranks"):
            TABLE[collective]["hierarchical"].rounds(0, 3, (0, 0, 1))


@pytest.mark.parametrize(
    "sizes",
    [range(2, 18), pytest.param(range(18, 34), marks=pytest.mark.long)],
    ids=["few ranks", "many"],
)
def test_reproducible_sums_are_all_over_the_fixed_tree(sizes):
    rows = [row for row in ROWS if row.collective in REDUCING and row.reproducible]
    assert {row.name for row in rows} == {"recursive_doubling", "rabenseifner", "tree"}
    for size in sizes:
        forest = Forest()
        tree = forest.divide(forest.tree(fixed_tree(size)))
        for row in rows:
            for root in range(size) if row.collective in ROOTED else (0,):
                assert set(prove(row, size, root=root, forest=forest).trees) == {tree}, name(row)


def test_rows_not_marked_reproducible_sum_in_another_order():
    for row in ROWS:
        if row.collective in REDUCING and not row.reproducible:
            assert not all(sums_over_the_fixed_tree(row, size) for size in (6, 8)), name(row)


def sums_over_the_fixed_tree(row, size):
    forest = Forest()
    tree = forest.divide(forest.tree(fixed_tree(size)))
    return set(prove(row, size, forest=forest).trees) == {tree}


def test_a_chain_of_folds_in_one_round_differs_from_one_fold_a_round():
    together = [((Fold(1, 0, 1), Fold(2, 0, 1)),), ((Send(0, 0, 1),),), ((Send(0, 0, 1),),)]
    apart = [((Fold(1, 0, 1),), (Fold(2, 0, 1),)), *together[1:]]
    forest, owned = Forest(), [(0, 1), (0, 0), (0, 0)]
    proofs = [check("reduce", programs, 1, owned, 0, forest) for programs in (together, apart)]
    assert proofs[0].trees != proofs[1].trees


@pytest.mark.long
def test_large_numbers_of_ranks_are_proved():
    for collective in ("all_reduce", "reduce_scatter", "all_gather"):
        for row in TABLE[collective].values():
            if row.name in ("recursive_doubling", "rabenseifner", "tree"):
                prove(row, 193)
    prove(TABLE["all_reduce"]["hierarchical"], 96, tuple(rank // 8 for rank in range(96)))


# programs of two or three ranks, each wrong in one way, and what the prover must say
WRONG = {
    "lost contribution": ("all_reduce", [[], []], 1, "rank 0, chunk 0: lacks .* of rank 1"),
    "counted twice": (
        "all_reduce",
        [[(Send(1 - r, 0, 1), Fold(1 - r, 0, 1))] * 2 for r in (0, 1)],
        1,
        "round .*contribution of rank . counted twice|folded after it was divided",
    ),
    "spans differ": (
        "all_reduce",
        [[(Send(1, 0, 1),)], [(Fold(0, 1, 2),)]],
        2,
        "rank 1, round 0, chunk 1",
    ),
    "left unread": ("all_reduce", [[(Send(1, 0, 1),)], []], 1, "rank 0, round 0.* never received"),
    "never sent": ("all_reduce", [[(Recv(1, 0, 1),)], []], 1, "rank 0, round 0.* never sent"),
    "needs a buffer": (
        "all_gather",
        [[(Send(1, 0, 1),), (Recv(1, 1, 2),)], [(Send(0, 1, 2),), (Recv(0, 0, 1),)]],
        2,
        "deadlock: rank 0 in round 0 .* rank 1 in round 0",
    ),
    "sent and overwritten": (
        "all_reduce",
        [[(Send(1, 0, 1), Recv(1, 0, 1))], [(Send(0, 0, 1), Recv(0, 0, 1))]],
        1,
        "rank 0, round 0, chunk 0: sent and overwritten",
    ),
    "written twice": (
        "all_reduce",
        [[(Recv(1, 0, 1), Fold(2, 0, 1))], [(Send(0, 0, 1),)], [(Send(0, 0, 1),)]],
        1,
        "rank 0, round 0, chunk 0: written twice",
    ),
    "two messages swapped": (
        "all_reduce",
        [[(Send(1, 0, 1), Send(1, 1, 2))], [(Recv(0, 1, 2), Recv(0, 0, 1))]],
        2,
        "rank 1, round 0, chunk 1: expects .* sends chunks 0:1",
    ),
    "sent to oneself": ("all_reduce", [[(Send(0, 0, 1),)], []], 1, "rank 0, round 0.*no other"),
    "beyond the end": ("all_reduce", [[(Send(1, 1, 3),)], []], 2, "no span of 2 chunks"),
    "nothing to send": (
        "all_gather",
        [[(Send(1, 1, 2),)], [(Recv(0, 1, 2),)]],
        2,
        "rank 0, round 0, chunk 1: sent before it was received",
    ),
    "wrong source": (
        "all_gather",
        [[(Send(1, 0, 1), Recv(1, 1, 2))], [(Send(0, 1, 2), Fold(0, 0, 1))]],
        2,
        "rank 1, round 0, chunk 0: folded into before it was received",
    ),
}


@pytest.mark.parametrize("mistake", WRONG)
def test_a_wrong_program_is_refuted_where_it_is_wrong(mistake):
    collective, programs, chunks, message = WRONG[mistake]
    with pytest.raises(Refuted, match=message):
        check(collective, programs, chunks, [(0, chunks)] * len(programs))


def test_different_orders_on_two_ranks_are_refuted():
    # (0 + 1) + 2 is (1 + 0) + 2, but not (2 + 0) + 1
    gather = [
        tuple(
            step
            for peer in range(3)
            if peer != rank
            for step in (Send(peer, 0, 1), Fold(peer, 0, 1))
        )
        for rank in range(3)
    ]
    with pytest.raises(Refuted, match="rank 2, chunk 0: summed in another order"):
        check("all_reduce", [[steps] for steps in gather], 1, [(0, 1)] * 3)


def test_a_partial_sum_that_was_divided_is_refuted():
    # rank 1 completes nothing, yet its last write to the chunk that it must hold is this Fold
    programs = [[(Send(1, 0, 1),)], [(Fold(0, 0, 1),), (Send(2, 0, 1),)], [(Fold(1, 0, 1),)]]
    with pytest.raises(Refuted, match="rank 2, round 0, chunk 0: folded after it was divided"):
        check("all_reduce", programs, 1, [(0, 0), (0, 1), (0, 1)])


def test_a_sum_that_arrives_undivided_is_refuted():
    # rank 0 sums what only rank 1 owns, so that nobody would divide it
    programs = [[(Fold(1, 0, 1),), (Send(1, 0, 1),)], [(Send(0, 0, 1),), (Recv(0, 0, 1),)]]
    with pytest.raises(Refuted, match="rank 1, chunk 0: a mean would not be divided"):
        check("all_reduce", programs, 1, [(0, 0), (0, 1)])
