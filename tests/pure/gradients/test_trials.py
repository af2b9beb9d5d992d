"""What the trials of layouts decide, and the prices they plan with; no ranks."""

from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from mpitrain.gradients.bucket_assignment import fusion, prices, trials  # noqa: E402
from mpitrain.gradients.bucket_assignment.trials import Layout  # noqa: E402

A, B, C = (Layout("wait_free", (n,)) for n in (1, 2, 3))


def test_the_fastest_layout_stays():
    assert trials.decide({A: 1.0, B: 0.9, C: 0.8}) == C


def test_less_than_a_hundredth_is_no_reason_to_leave_the_first():
    assert trials.decide({A: 1.0, B: 0.991}) == A
    assert trials.decide({A: 1.0, B: 0.989}) == B


def test_the_plan_is_the_optimum_for_the_measured_prices():
    curve = prices.Curve({1000: 1e-3, 3000: 2e-3})
    ready, nbytes = [0.0003 * n for n in range(20)], [500] * 20
    ends = trials.planned("wait_free", ready, nbytes, [curve])
    assert ends == fusion.plan_buckets(ready, nbytes, curve).ends
    assert 1 < len(ends) < 20
    assert len(trials.planned("wait_free", ready, nbytes, [curve], extra=100)) < len(ends)


def test_what_leaves_at_the_end_leaves_in_one_bucket_where_start_ups_cost():
    curve = prices.Curve({1000: 1e-3, 3000: 2e-3})
    ready, nbytes = [0.001 * n for n in range(20)], [500] * 20
    assert trials.planned("at_end", ready, nbytes, [curve]) == (20,)


def test_dear_is_planned_with_both_halves_and_ends_at_the_last_gradient():
    curve = prices.Curve({1000: 1e-3, 3000: 2e-3})
    ready, nbytes = [0.001 * n for n in range(200)], [500] * 200
    ends = trials.planned("dear", ready, nbytes, [curve, curve])
    assert ends[-1] == 200 and list(ends) == sorted(set(ends))


def test_small_neighbours_stay_together_and_nothing_is_lost():
    sizes = [1] * 500 + [1000] * 20
    for most in (1, 7, 64, 1000):
        ends = fusion.coarse(sizes, most)
        assert len(ends) <= most and ends[-1] == len(sizes) and list(ends) == sorted(set(ends))


def test_a_price_is_on_the_line_between_what_was_measured_and_beyond():
    curve = prices.Curve({1000: 1.0, 2000: 3.0, 4000: 5.0})
    sizes = (1000, 1500, 2000, 3000, 4000, 6000)
    assert list(map(curve, sizes)) == [1.0, 2.0, 3.0, 4.0, 5.0, 7.0]
    assert prices.Curve({1000: 1.0})(5) == 1.0


def test_a_longer_bucket_is_never_cheaper():
    assert prices.rising({1: 5.0, 2: 3.0, 3: 4.0}) == {1: 3.0, 2: 3.0, 3: 4.0}


def test_prices_are_measured_up_to_the_longest_bucket_or_until_one_takes_too_long(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(prices.time, "perf_counter", lambda: now[0])
    sent = []

    def start(part):
        sent.append(part.span.nbytes)
        taken = part.span.nbytes * 1e-6
        return SimpleNamespace(wait=lambda block=False: now.__setitem__(0, now[0] + taken))

    curve = prices.measured(start, lambda taken: None, most=70_000)
    assert sorted(set(sent)) == [4096, 16384, 65536]
    assert curve(65536) == pytest.approx(65536e-6)
    sent.clear()
    assert prices.measured(start, lambda taken: None, most=1 << 30)(1 << 20) == pytest.approx(
        1.048576
    )
    assert max(sent) == 1 << 18  # the first of which one takes more than ENOUGH
