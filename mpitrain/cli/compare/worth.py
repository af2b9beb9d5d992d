"""Computes a method's worth: the dense ranks that reach its loss in as many steps of its batch."""

from collections.abc import Mapping
from itertools import pairwise
from math import isfinite


def dense_sizes(size: int) -> list[int]:
    """Return the numbers of ranks between which the worth on `size` ranks is interpolated.

    >>> dense_sizes(6)
    [1, 2, 4, 6]
    """
    return [*(1 << power for power in range((size - 1).bit_length())), size]


def worth_of(loss: float, dense: Mapping[int, float]) -> str:
    """Interpolate `loss` in the logarithm of the ranks, given the `dense` losses by ranks.

    It is "-" unless dense training gains from the most ranks over the fewest.

    >>> [worth_of(loss, {1: 3.0, 2: 2.6, 4: 2.4}) for loss in (3.1, 3.0, 2.5, 2.4, 2.3)]
    ['<1', '1.0', '2.8', '4.0', '>4']
    """
    fewest, most = min(dense), max(dense)
    if not (all(map(isfinite, dense.values())) and dense[most] < dense[fewest]):
        return "-"
    if loss < dense[most]:
        return f">{most}"
    for high, low in pairwise(sorted(dense, reverse=True)):
        if dense[high] <= loss <= dense[low] and dense[high] < dense[low]:
            share = (dense[low] - loss) / (dense[low] - dense[high])
            return f"{low * (high / low) ** share:.1f}"
    return f"<{fewest}"
