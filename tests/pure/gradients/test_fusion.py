"""The cut into buckets against every cut there is, and against the published rule."""

import itertools
import random

import pytest

from mpitrain.gradients.bucket_assignment.fusion import (
    finish,
    plan_buckets,
    plan_dear,
    published_greedy,
)


def cuts(count):
    """Every way to cut `count` gradients into neighbours, as the places where buckets end."""
    for chosen in itertools.product((False, True), repeat=max(0, count - 1)):
        yield (*(place + 1 for place, cut in enumerate(chosen) if cut), count)


def cases(seed, number, most=9):
    """Random gradients: (ready, nbytes, cost, start-up), half of them with sizes in real use."""
    generator = random.Random(seed)
    for case in range(number):
        count = generator.randint(1, most)
        if case % 2:
            times = [generator.randint(0, 9) for _ in range(count)]
            nbytes = [generator.randint(1, 20) for _ in range(count)]
            start_up, beta = generator.randint(0, 12), generator.randint(1, 3)
        else:
            times = [generator.expovariate(1) for _ in range(count)]
            nbytes = [generator.lognormvariate(0, 2) for _ in range(count)]
            start_up, beta = generator.expovariate(1), generator.expovariate(1)
        yield (
            list(itertools.accumulate(times)),
            nbytes,
            lambda size, a=start_up, b=beta: a + b * size,
            start_up,
        )


@pytest.mark.long
def test_no_cut_is_better_in_2000_random_cases():
    for ready, nbytes, cost, _ in cases(0, 2000):
        found = plan_buckets(ready, nbytes, cost)
        best = min(finish(ends, ready, nbytes, cost) for ends in cuts(len(nbytes)))
        assert found.seconds == pytest.approx(best, rel=1e-12)
        assert finish(found.ends, ready, nbytes, cost) == pytest.approx(best, rel=1e-12)


def test_it_is_best_for_a_cost_with_a_jump_too():
    def cost(size):
        return 1.0 + 0.1 * size + (3.0 if size > 12 else 0.0)

    for ready, nbytes, _, _ in cases(1, 300):
        best = min(finish(ends, ready, nbytes, cost) for ends in cuts(len(nbytes)))
        assert plan_buckets(ready, nbytes, cost).seconds == pytest.approx(best, rel=1e-12)


# Layers 1 to 8 of the counter-example, from the input to the output: backward seconds and sizes.
BACKWARD = [8, 5, 3, 2, 3, 3, 3, 8]
SIZES = [2, 2, 2, 8, 2, 1, 16, 1]


def test_the_counter_example_ends_at_61_where_the_published_rule_ends_at_77():
    ready, nbytes = list(itertools.accumulate(reversed(BACKWARD))), SIZES[::-1]

    def cost(size):
        return 8 + size

    greedy = published_greedy(ready, nbytes, 8, cost)
    assert greedy == (7, 8) and finish(greedy, ready, nbytes, cost) == 77
    assert plan_buckets(ready, nbytes, cost) == ((2, 8), 61)


def test_the_published_rule_is_often_worse_and_never_better():
    worse = []
    for ready, nbytes, cost, start_up in cases(2, 1000):
        theirs = finish(published_greedy(ready, nbytes, start_up, cost), ready, nbytes, cost)
        ours = plan_buckets(ready, nbytes, cost).seconds
        assert ours <= theirs * (1 + 1e-12)
        worse.append(theirs / ours > 1 + 1e-9)
    assert 0.05 < sum(worse) / len(worse) < 0.6


def test_start_ups_without_end_make_one_bucket_and_none_at_all_as_many_as_pay():
    ready, nbytes = [1.0, 2.0, 3.0, 4.0], [1, 1, 1, 1]
    assert plan_buckets(ready, nbytes, lambda size: 1e9).ends == (4,)
    assert plan_buckets(ready, nbytes, lambda size: 0.9 * size) == ((1, 2, 3, 4), 4.9)
    assert plan_buckets([], [], lambda size: 1.0) == ((), 0.0)


@pytest.mark.long
def test_planning_asks_for_a_polynomial_number_of_costs():
    generator, count, asked = random.Random(3), 161, itertools.count()
    ready = list(itertools.accumulate(generator.expovariate(1000) for _ in range(count)))
    nbytes = [generator.choice([256, 1024, 65536, 2359296]) for _ in range(count)]

    def cost(size):
        assert next(asked) < count**3
        return 5e-4 + 5e-10 * size

    assert plan_buckets(ready, nbytes, cost).ends[-1] == count
    assert plan_dear(ready, nbytes, [1e-3] * count, ready[-1], cost, cost).ends[-1] == count


def dear_step(ends, ready, nbytes, forward, backward, scatter, gather):
    """Run the step: reduce-scatters as ready, then all-gathers and layers from the input on."""
    begins = [0, *ends[:-1]]
    link = max(backward, finish(ends, ready, nbytes, scatter))
    now = link
    for begin, end in reversed(list(zip(begins, ends, strict=True))):
        link += gather(sum(nbytes[begin:end]))
        now = max(now, link) + sum(forward[begin:end])
    return now


def test_no_cut_makes_a_shorter_step_of_dear():
    generator = random.Random(4)
    for ready, nbytes, cost, _ in cases(5, 500, most=8):
        forward = [generator.expovariate(0.5) for _ in nbytes]
        backward = ready[-1] + generator.choice([0.0, 5.0])
        facts = ready, nbytes, forward, backward, cost, lambda size: 0.5 + 0.7 * size
        found = plan_dear(*facts)
        best = min(dear_step(ends, *facts) for ends in cuts(len(nbytes)))
        assert dear_step(found.ends, *facts) == pytest.approx(best, rel=1e-12)
        assert found.seconds == pytest.approx(best, rel=1e-12)
