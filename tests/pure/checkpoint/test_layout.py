"""The layout: every block written by one rank, evenly; names that cannot collide."""

import pytest
from line_counts import count_lines

from mpitrain.checkpoint.format import layout
from mpitrain.checkpoint.format.layout import BLOCK, Entry, Span

SIZES = [0, 1, 7, BLOCK - 1, BLOCK, BLOCK + 1, 3 * BLOCK + 5, 10 * BLOCK]


def replicated(sizes):
    return [Entry(f"/model/{k}", "uint8", (n,), 1) for k, n in enumerate(sizes)]


@pytest.mark.parametrize("ranks", [1, 2, 3, 4, 6, 33])
@pytest.mark.parametrize("sizes", [SIZES, SIZES[::-1], [0], [], [5] * 40, [BLOCK] * 7])
def test_every_byte_is_written_by_exactly_one_rank(ranks, sizes):
    entries = [
        *replicated(sizes),
        Entry("/rng/x", "uint8", (ranks, BLOCK + 9), 1, "rows"),
        Entry("/extra/y", "uint8", (77,), 1, "root"),
    ]
    written = {number: [] for number in range(len(entries))}
    for rank in range(ranks):
        for number, lo, hi in layout.spans(entries, ranks, BLOCK)[rank]:
            written[number].append((lo, hi, rank))
    for number, entry in enumerate(entries):
        at = 0
        for lo, hi, rank in sorted(written[number]):
            assert lo == at < hi
            assert lo % entry.row_nbytes % BLOCK == 0
            if entry.held == "rows":
                assert rank == lo // entry.row_nbytes
            at = hi
        assert at == entry.nbytes


@pytest.mark.parametrize("ranks", [2, 3, 4, 7])
def test_the_shares_differ_by_at_most_two_blocks(ranks):
    entries = replicated([BLOCK * 20 + 3, 17, 5 * BLOCK, 1])
    total = sum(entry.nbytes for entry in entries)
    for rank in range(ranks):
        share = sum(hi - lo for _, lo, hi in layout.spans(entries, ranks, BLOCK)[rank])
        assert abs(share - total / ranks) <= 2 * BLOCK


def test_blocks_are_numbered_without_gaps_in_row_order():
    entries = [
        *replicated([3 * BLOCK + 1, 0, 9]),
        Entry("/rng/x", "uint8", (3, BLOCK + 1), 1, "rows"),
    ]
    firsts, count = layout.first_blocks(entries, BLOCK)
    numbers = []
    for rank in range(3):
        for number, lo, hi in layout.spans(entries, 3, BLOCK)[rank]:
            numbers += [
                layout.block_of(firsts[number], entries[number].row_nbytes, start, BLOCK)
                for start in range(lo, hi, BLOCK)
            ]
    assert sorted(numbers) == list(range(count)) == list(range(4 + 1 + 3 * 2))


def test_blocks_do_not_depend_on_the_number_of_ranks():
    entries = replicated(SIZES)

    def cuts(ranks):
        return sorted(
            (number, start, min(start + BLOCK, hi))
            for rank in range(ranks)
            for number, lo, hi in layout.spans(entries, ranks, BLOCK)[rank]
            for start in range(lo, hi, BLOCK)
        )

    assert cuts(1) == cuts(2) == cuts(5)


def test_different_keys_have_different_components_that_hdf5_takes_as_one():
    keys = ["", ".", "..", "a", "a/b", "a%2Fb", "%", "%%", "/", "a.b", ".a", "%2Ea", "a\0", "ä"]
    parts = [layout.quoted(key) for key in keys]
    assert len(set(parts)) == len(keys)
    assert not any("/" in part or part.startswith(".") or not part for part in parts)


@pytest.mark.parametrize("step", [0, 1, 1200, 99_999_999, 100_000_000, 10**17])
def test_a_file_name_gives_back_its_step(step):
    assert layout.step_of(layout.file_name(step)) == step


@pytest.mark.parametrize(
    "name",
    [
        "latest",
        "step-1.h5",
        "step-00001200.pin",
        ".tmp-step-00001200.h5",
        "step-00001200.h5.tmp",
        "xstep-00001200.h5",
    ],
)
def test_other_names_are_no_checkpoints(name):
    assert layout.step_of(name) is None


def test_an_empty_share_is_no_span():
    assert layout.spans(replicated([5]), 2, BLOCK)[1] == []
    assert layout.spans(replicated([5]), 2, BLOCK)[0] == [Span(0, 0, 5)]


def test_a_thousand_ranks_and_many_tensors_are_laid_out_at_once():
    entries = replicated([4096 * (k % 7) for k in range(5000)])
    with count_lines() as lines:
        every = layout.spans(entries, 1000, BLOCK)
    assert max(lines.values()) < 10 * (5000 + 1000), "the work grows with tensors times ranks"
    assert sum(hi - lo for own in every for _, lo, hi in own) == sum(e.nbytes for e in entries)
