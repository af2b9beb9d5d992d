"""Medians, quartiles, intervals. Pure; no normal distribution is assumed anywhere."""

from math import comb
from statistics import median as median
from statistics import quantiles


def quartiles(values):
    """Return (lower, upper): half of `values` lie between."""
    lower, _, upper = quantiles(values, method="inclusive")
    return lower, upper


def interval(values, level=0.95):
    """Return (low, high), which holds the median of what `values` were drawn from.

    At least `level` often: the order statistics of a binomial with p = 1/2. With fewer than 6
    values no such interval exists at 95 %: then the least and the greatest value are returned,
    which hold it less often.
    Source: Conover, Practical nonparametric statistics, section 3.2.
    """
    ordered, count = sorted(values), len(values)
    tail, outside = 0.0, 0
    while outside < (count - 1) // 2:
        tail += comb(count, outside) / 2 ** count
        if tail > (1 - level) / 2:
            break
        outside += 1
    outside = max(0, outside - 1)
    return ordered[outside], ordered[-1 - outside]


def ratios(values, others):
    """Return the quotients of measurements made in pairs: what changed between pairs cancels."""
    return [value / other for value, other in zip(values, others, strict=True)]
