"""All ranks learn what differs, and on which rank."""

import pytest

from mpitrain.comm.comparison import check_equal, compare_by_name, differing_names
from mpitrain.comm.threaded import run
from mpitrain.errors import Disagreement

A, B, C = ("a", "1"), ("b", "2"), ("c", "3")


@pytest.mark.parametrize(
    "own, message",
    [
        ([A, ("b", "5")], "b is 2 on rank 1 and 5 on rank 0"),
        ([A], "b is 2 on rank 1 and missing on rank 0"),
        ([A, B, C], "c is missing on rank 1 and 3 on rank 0"),
        ([A, C], "b is 2 on rank 1 and missing (it has c instead) on rank 0"),
    ],
)
def test_the_rank_that_differs_from_most_is_named_last(own, message):
    def program(comm):
        check_equal([A, B], comm)
        with pytest.raises(Disagreement) as error:
            check_equal([A, B] if comm.rank else own, comm, remedy="; mend it")
        return str(error.value)

    assert run(3, program) == [f"{message}; mend it"] * 3


def test_each_name_has_its_first_differing_rank():
    by_rank = [
        {"equal": 0, "late": 0, "early": 0, "lacking": 0},
        {"equal": 0, "late": 0, "early": 1, "own": 0},
        {"equal": 0, "late": 1, "early": 2, "lacking": 1},
    ]

    def program(comm):
        own = by_rank[comm.rank]
        assert differing_names(own, comm) == ["late", "early"]
        assert compare_by_name(own, comm, same=lambda a, b: abs(a - b) < 2)[0] == {"early": 2}
        return compare_by_name(own, comm)

    assert run(3, program) == [({"late": 2, "early": 1, "lacking": 2}, {"lacking"})] * 3
