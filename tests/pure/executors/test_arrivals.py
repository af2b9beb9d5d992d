"""The slowest rank is named where there is one, and nobody where there is none."""

import random

import pytest

from mpitrain.executors.watchdog.arrivals import Slowest, describe, slowest


def waits(ranks, steps, seed, late=None, delay=0.0, jitter=0.004):
    """Waits of ranks that compute with random jitter, one of them `delay` seconds longer."""
    draw = random.Random(seed)
    rows = [[] for _ in range(ranks)]
    for _ in range(steps):
        arrivals = [
            draw.expovariate(1 / jitter) + (delay if rank == late else 0.0) for rank in range(ranks)
        ]
        for rank, arrival in enumerate(arrivals):
            rows[rank].append(max(arrivals) - arrival + 1e-5)
    return rows


@pytest.mark.parametrize("ranks", [2, 3, 4, 16])
def test_a_rank_delayed_by_20_ms_is_named_in_every_of_20_runs(ranks):
    for seed in range(20):
        late = seed % ranks
        found = slowest(waits(ranks, 50, seed, late, 0.020), 0.1)
        assert found.rank == late
        assert 0.010 < found.gap < 0.030


@pytest.mark.parametrize("ranks", [2, 3, 4, 16])
def test_nobody_is_named_in_20_runs_without_a_delay(ranks):
    assert not any(slowest(waits(ranks, 50, seed), 0.1) for seed in range(20))


def test_a_gap_that_does_not_matter_names_nobody():
    assert slowest(waits(2, 50, 1, 0, 0.001, jitter=1e-5), 0.1) is None
    assert slowest(waits(2, 50, 1, 0, 0.020, jitter=1e-5), 1.0) is None


def test_few_steps_or_one_rank_name_nobody():
    assert slowest(waits(2, 9, 1, 0, 1.0), 0.1) is None
    assert slowest(waits(1, 50, 1), 0.1) is None
    assert slowest([], 0.1) is None


def test_the_line_names_rank_share_and_gap():
    assert describe(Slowest(3, 0.96, 0.0213)) == (
        "slowest by order of arrival: rank 3, last in 96 % of the steps, by 21.3 ms"
    )
