"""reproducible=True: one tree of the ranks, whatever the size, the algorithm and the executor."""

import numpy as np
import pytest

from mpitrain import config
from mpitrain.collectives.recursive import fixed_tree
from mpitrain.comm import world
from mpitrain.comm.communicator import Communicator
from mpitrain.errors import UsageError

pytestmark = [pytest.mark.mpi, pytest.mark.many_ranks]
EXECUTORS = ("python", "native", "auto")  # auto: shared slots, all ranks being on one node


@pytest.fixture(params=EXECUTORS)
def exact(request, comm):
    """A reproducible Communicator on each executor."""
    from mpi4py import MPI

    environment = config.environment({"MPITRAIN_EXECUTOR": request.param})
    engine = world._engine(MPI, comm.mpi, comm.nodes, 60, environment)
    yield Communicator(comm.mpi, engine, comm.nodes, timeout=60, reproducible=True)
    engine.drain()
    comm.barrier()
    engine.close()
    engine.free()


def over_the_tree(values, tree):
    """The sum that the fixed tree defines, in one process."""
    if isinstance(tree, int):
        return values[tree].copy()
    return over_the_tree(values, tree[0]) + over_the_tree(values, tree[1])


def contributions(size, count):
    """Numbers whose sums depend on the order: magnitudes over twelve decades."""
    draw = np.random.default_rng(7)
    return [
        (draw.standard_normal(count) * 10.0 ** draw.integers(-6, 7, count)).astype(np.float32)
        for _ in range(size)
    ]


@pytest.mark.few(5)
@pytest.mark.parametrize("count", [1, 5, 1000, 300_001])
@pytest.mark.parametrize("algorithm", ["auto", "recursive_doubling", "rabenseifner", "tree"])
def test_every_algorithm_sums_over_the_fixed_tree(exact, algorithm, count):
    values = contributions(exact.size, count)
    x = values[exact.rank].copy()
    exact.all_reduce(x, algorithm=algorithm)
    np.testing.assert_array_equal(x, over_the_tree(values, fixed_tree(exact.size)))


def test_the_mean_is_divided_last(exact):
    values = contributions(exact.size, 1000)
    x = values[exact.rank].copy()
    exact.all_reduce(x, op="mean")
    total = over_the_tree(values, fixed_tree(exact.size))
    np.testing.assert_array_equal(x, total / np.float32(exact.size) if exact.size > 1 else total)


def test_a_split_into_buckets_changes_no_bit(exact):
    values = contributions(exact.size, 70_000)
    whole, parts = values[exact.rank].copy(), values[exact.rank].copy()
    exact.all_reduce(whole)
    for lo, hi in ((0, 3), (3, 40_000), (40_000, 70_000)):
        exact.all_reduce(parts[lo:hi])
    np.testing.assert_array_equal(whole, parts)


@pytest.mark.parametrize("algorithm", ["ring", "torus", "library"])
def test_algorithms_without_a_fixed_order_refuse_by_name(exact, algorithm):
    with pytest.raises(UsageError, match=f"{algorithm}.*recursive_doubling"):
        exact.all_reduce(np.ones(4), algorithm=algorithm)


def test_an_order_that_is_not_the_tree_gives_other_bits(comm):
    """So that the tests above can fail: these numbers do tell orders apart."""
    values = contributions(max(comm.size, 3), 1000)
    in_order = sum(values[1:], values[0].copy())
    other = over_the_tree(values[::-1], fixed_tree(len(values)))
    assert (in_order != other).any()
