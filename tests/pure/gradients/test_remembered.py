"""Which buckets of an earlier run are spans of an arena whose gradients are of other kinds."""

import pytest

from mpitrain.gradients.arena import cut_at
from mpitrain.gradients.bucket_assignment.remembered import spans


@pytest.mark.parametrize(
    "kinds, groups, fit",
    [
        ("aaaa", [(0, 1), (2, 3)], True),
        ("abab", [(0, 2), (1, 3)], True),
        ("abab", [(0, 1), (2, 3)], False),  # two kinds in one bucket: one would never travel
        ("aaaaa", [(0, 1), (3,), (2, 4)], False),  # as it was with two kinds: 2 to 4 hold 3, too
        ("abaab", [(0, 2), (3,), (1, 4)], True),
        ("aab", [(1, 0), (2,)], False),
    ],
)
def test_a_bucket_is_one_span_of_one_kind(kinds, groups, fit):
    assert spans(kinds, groups) is fit


@pytest.mark.parametrize("kinds", ["aaaaaa", "ababab", "aabbab", "abcabc"])
def test_whatever_the_arena_cuts_is_a_span(kinds):
    for end in range(1, 6):
        assert spans(kinds, cut_at(kinds, (end, 6)))
