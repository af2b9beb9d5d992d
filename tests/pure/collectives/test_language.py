"""The language around the table: spans, remapping, complete sums, drawings, imports."""

import subprocess
import sys

import pytest

from mpitrain.collectives import TABLE, double_tree, ring
from mpitrain.collectives.complete import last_folds
from mpitrain.collectives.draw import draw
from mpitrain.collectives.step import Fold, Recv, Send, chunk_bounds, remap

ROWS = [row for rows in TABLE.values() for row in rows.values()]


def test_importing_collectives_imports_only_the_standard_library():
    code = (
        "import sys, mpitrain.collectives.choose, mpitrain.collectives.draw, "
        "mpitrain.collectives.measured, mpitrain.collectives.simulate; "
        "print(*sorted({'torch', 'numpy', 'mpi4py', 'h5py'} & set(sys.modules)))"
    )
    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert shown.stdout.strip() == ""


def test_chunks_differ_by_one_element_at_most_and_cover_all():
    for count in range(40):
        for chunks in range(1, 12):
            bounds = chunk_bounds(count, chunks)
            sizes = [b - a for a, b in zip(bounds, bounds[1:], strict=False)]
            assert sum(sizes) == count and sizes == sorted(sizes, reverse=True)
            assert max(sizes) - min(sizes) <= 1


def test_remap_renames_peers_and_widens_chunks():
    program = [(Send(1, 0, 1), Fold(2, 1, 3))]
    assert list(remap(program, (5, 7, 9), unit=2, base=10)) == [(Send(7, 10, 12), Fold(9, 12, 16))]


def test_the_last_write_decides_where_a_sum_is_complete():
    rounds = [(Fold(1, 0, 4),), (Fold(2, 1, 3), Send(1, 0, 1)), (Recv(1, 2, 3),)]
    assert last_folds(rounds, (0, 4)) == [(0, 0, 0, 1), (0, 0, 3, 4), (1, 0, 1, 2)]
    assert last_folds(rounds, (1, 2)) == [(1, 0, 1, 2)]
    assert last_folds(rounds, (0, 0)) == []


@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row.collective}-{row.name}")
def test_one_rank_communicates_nothing(row):
    assert row.rounds(0, 1) == [] and row.cost(1, 1 << 20, machine=None) == 0.0


def test_a_rank_or_root_outside_is_named():
    row = TABLE["broadcast"]["tree"]
    with pytest.raises(ValueError, match="rank=4: of 4 ranks the last is 3"):
        row.rounds(4, 4)
    with pytest.raises(ValueError, match="root=-1"):
        row.rounds(0, 4, root=-1)
    with pytest.raises(ValueError, match="nodes names 2 ranks, but there are 4"):
        row.rounds(0, 4, nodes=(0, 1))
    with pytest.raises(ValueError, match="size=0"):
        row.rounds(0, 0)


def test_inner_ranks_of_one_tree_are_leaves_of_the_other():
    for size in range(2, 70):
        inner = [
            {above for above in double_tree.parents(size, second) if above is not None}
            for second in (False, True)
        ]
        roots = {double_tree.parents(size, second).index(None) for second in (False, True)}
        assert inner[0] & inner[1] <= roots


def test_the_depth_of_both_trees_is_logarithmic():
    for size in range(2, 600, 7):
        for second in (False, True):
            assert max(double_tree.depths(size, second)) == (size - 1).bit_length()


def test_the_drawing_in_the_ring_is_the_one_that_draw_makes():
    lines = draw(TABLE["reduce_scatter"]["ring"], 3).splitlines()
    assert lines[0] == "reduce_scatter ring: 3 ranks, 3 chunks, 6 messages, 6 chunks sent"
    for line in lines[1:]:
        assert f"    {line}\n" in ring.__doc__


def test_a_drawing_shows_who_contributed_until_all_did():
    assert draw(TABLE["reduce"]["tree"], 3, root=1).splitlines()[1:] == [
        "         rank 0  rank 1  rank 2",
        "start    0       1       2",
        "round 0  0       01      2",
        "round 1          *",
    ]
    assert draw(TABLE["all_gather"]["direct"], 2).splitlines()[2:] == [
        "start    0 .     . 1",
        "round 0  0 1     0 1",
    ]


def test_the_rounds_of_a_thousand_ranks_are_linear_in_what_one_rank_does():
    assert len(TABLE["all_reduce"]["ring"].rounds(5, 1024)) == 2 * 1023
    assert len(TABLE["all_reduce"]["rabenseifner"].rounds(5, 1024)) == 20
    nodes = tuple(rank // 8 for rank in range(1024))
    assert len(TABLE["all_reduce"]["hierarchical"].rounds(5, 1024, nodes)) == 2 * 7 + 2 * 127
