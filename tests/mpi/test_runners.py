"""The runners on real messages: Python and native leave the same bits, and numpy's values.

They are driven directly, without the engine. Every rank runs the same tests in lockstep. Without
the native part built, the Python runner alone is tested. How they are driven: see
test_runners_driving.
"""

from types import SimpleNamespace

import driven
import numpy as np
import pytest
from driven import RANK, SIZE, WORLD, exact, finish

from mpitrain.collectives import TABLE
from mpitrain.collectives.step import chunk_bounds
from mpitrain.executors.runners import library
from mpitrain.executors.runners.dtypes import DTYPES, OPS
from mpitrain.executors.runners.folds import narrow, widen
from mpitrain.executors.runners.plan import make_plan

comm, runner, runners = driven.comm, driven.runner, driven.runners  # fixtures
pytestmark = [pytest.mark.mpi, pytest.mark.many_ranks]


REDUCING = ("all_reduce", "reduce_scatter", "reduce")
ROWS = [row for rows in TABLE.values() for row in rows.values()]
LENGTHS = (0, 1, SIZE - 1, SIZE, SIZE + 1, 1000, 1_000_003)
PAIRS = [
    (op, name)
    for name, dtype in DTYPES.items()
    for op in OPS
    if not (op == "mean" and dtype.kind in ("int", "bool"))
    and not (op in ("max", "min") and dtype.kind == "complex")
]
UFUNCS = {"sum": np.add, "mean": np.add, "prod": np.multiply, "max": np.maximum, "min": np.minimum}


def named(row):
    """Return the id of a row in a test's name."""
    return f"{row.collective}-{row.name}"


def execute(runner, plan, values, comm):
    """Run `plan` on a copy of `values` and return it."""
    buffer = values.copy()
    finish(runner, [runner.start(plan, buffer.ctypes.data, comm, 5)])
    return buffer


@pytest.mark.parametrize(
    "nodes", [None, tuple(rank // 2 for rank in range(SIZE))], ids=["one-node", "nodes-of-2"]
)
@pytest.mark.parametrize("row", ROWS, ids=named)
def test_every_algorithm_and_length_leaves_numpys_sum_with_the_same_bits(runners, comm, row, nodes):
    if row.refuses(SIZE, nodes) or (nodes and not row.needs_nodes):
        return
    op = "sum" if row.collective in REDUCING else None
    for count in LENGTHS:
        for root in {0, SIZE - 1} if row.collective in ("broadcast", "reduce") else {0}:
            plan = make_plan(row, RANK, SIZE, count, DTYPES["float64"], op, nodes=nodes, root=root)
            lo, hi = (plan.bounds[chunk] for chunk in row.owned(RANK, SIZE, nodes, root))
            want, start = exact(count, RANK, whole=True), exact(count, RANK)
            if row.collective == "all_gather":
                owner = np.searchsorted(plan.bounds, np.arange(count), side="right") - 1
                want = want[owner, np.arange(count)] if count else want[0]
                start = np.where(owner == RANK, start, np.nan)
            else:
                want = want[root] if row.collective == "broadcast" else want.sum(0)
            results = [execute(runner, plan, start, comm)[lo:hi] for runner in runners]
            for got in results:
                assert np.array_equal(got, want[lo:hi]), count


@pytest.mark.parametrize("op, name", PAIRS)
def test_every_op_and_dtype_agrees_in_bits_and_with_float64(runners, comm, op, name):
    dtype = DTYPES[name]
    parts, want, error = operands(op, dtype, 777)
    for row in (TABLE["all_reduce"][row] for row in ("ring", "recursive_doubling", "direct")):
        plan = make_plan(row, RANK, SIZE, 777, dtype, op)
        results = [execute(runner, plan, parts[RANK], comm) for runner in runners]
        assert all(result.tobytes() == results[0].tobytes() for result in results)
        assert len(set(WORLD.allgather(results[0].tobytes()))) == 1
        assert (abs(widen(dtype, results[0]) - want) <= error).all()


@pytest.mark.few(7)
@pytest.mark.parametrize("op, name", PAIRS)
@pytest.mark.parametrize("collective", REDUCING)
def test_the_librarys_reductions_take_every_op_and_dtype(runner, comm, collective, op, name):
    dtype = DTYPES[name]
    parts, want, error = operands(op, dtype, 777)
    buffer, root = parts[RANK].copy(), SIZE - 1
    run_library(runner, collective, comm, buffer, dtype, op=op, root=root)
    lo, hi = owned(collective, len(buffer), root)
    assert (abs(widen(dtype, buffer[lo:hi]) - want[lo:hi]) <= error[lo:hi]).all()


@pytest.mark.parametrize("name", DTYPES)
def test_the_librarys_gathers_and_broadcasts_take_every_dtype(runner, comm, name):
    dtype = DTYPES[name]
    parts = operands("sum", dtype, 777)[0]
    buffer = parts[RANK].copy()
    run_library(runner, "broadcast", comm, buffer, dtype, root=SIZE - 1)
    assert buffer.tobytes() == parts[SIZE - 1].tobytes()
    for bounds in (chunk_bounds(777, SIZE), (*(5 * rank for rank in range(SIZE)), 777)):
        buffer = np.zeros_like(parts[0])
        buffer[bounds[RANK] : bounds[RANK + 1]] = parts[RANK][bounds[RANK] : bounds[RANK + 1]]
        run_library(runner, "all_gather", comm, buffer, dtype, bounds=bounds)
        want = np.concatenate([parts[r][bounds[r] : bounds[r + 1]] for r in range(SIZE)])
        assert buffer.tobytes() == want.tobytes()
    source, target = parts[RANK][: 5 * SIZE].copy(), np.zeros_like(parts[0][: 5 * SIZE])
    finish(
        runner,
        [
            runner.start_request(
                library.all_to_all(comm, span(source, dtype), span(target, dtype)).request,
                "all_to_all",
            )
        ],
    )
    want = np.concatenate([part[5 * RANK : 5 * RANK + 5] for part in parts])
    assert target.tobytes() == want.tobytes()


def test_max_and_min_carry_a_nan_to_every_rank(runners, comm):
    for name in ("float64", "float32", "float16", "bfloat16"):
        dtype = DTYPES[name]
        value = np.array([np.nan if RANK == SIZE - 1 else RANK] * 5, np.float32)
        start = narrow(dtype, value) if dtype.kind == "half" else value.astype(dtype.storage)
        for op in ("max", "min"):
            plan = make_plan(TABLE["all_reduce"]["ring"], RANK, SIZE, 5, dtype, op)
            for runner in runners:
                assert np.isnan(widen(dtype, execute(runner, plan, start, comm))).all()
                buffer = start.copy()
                run_library(runner, "all_reduce", comm, buffer, dtype, op=op)
                assert np.isnan(widen(dtype, buffer)).all()


def test_the_mean_of_halves_exists_where_their_sum_overflows(runners, comm):
    start = np.full(100, 60000, np.float16)
    plan = make_plan(TABLE["all_reduce"]["ring"], RANK, SIZE, 100, DTYPES["float16"], "mean")
    for runner in runners:
        assert np.allclose(execute(runner, plan, start, comm), 60000, rtol=2**-9)


def operands(op, dtype, count):
    """Return (every rank's operand, the result in float64, the error that rounding may leave)."""
    draw = np.random.default_rng(11)
    if dtype.kind in ("int", "bool"):
        parts = draw.integers(0, 2 if dtype.kind == "bool" else 3, (SIZE, count))
        want = UFUNCS[op].reduce(parts)
        want = np.minimum(want, 1) if dtype.kind == "bool" else want
        return parts.astype(dtype.storage), want, np.zeros(count)
    parts = draw.uniform(0.5, 2, (SIZE, count))
    if dtype.kind == "complex":
        parts = (parts + 1j * draw.uniform(-1, 1, (SIZE, count))).astype(dtype.storage)
    elif dtype.kind == "half":
        parts = np.stack([narrow(dtype, part.astype(np.float32)) for part in parts])
    else:
        parts = parts.astype(dtype.storage)
    exact_parts = np.stack([widen(dtype, part) for part in parts]).astype(np.complex128)
    want = UFUNCS[op].reduce(exact_parts if dtype.kind == "complex" else exact_parts.real)
    want = want / SIZE if op == "mean" else want
    half_ulp = {"float16": 2**-11, "bfloat16": 2**-8, "float32": 2**-24, "complex64": 2**-24}.get(
        dtype.name, 2**-53
    )
    sizes = np.add if op in ("sum", "mean") else UFUNCS[op]
    largest = sizes.reduce(abs(exact_parts))  # no partial result is larger, in magnitude
    roundings = 0 if op in ("max", "min") else 4 * SIZE  # 4 for each complex product
    return parts, want, roundings * half_ulp * largest


def owned(collective, count, root):
    """Return the elements of the result that this rank holds."""
    if collective == "reduce_scatter":
        return chunk_bounds(count, SIZE)[RANK : RANK + 2]
    return (0, count if collective == "all_reduce" or root == RANK else 0)


def span(buffer, dtype):
    """Return what library.start needs of `buffer`."""
    return SimpleNamespace(address=buffer.ctypes.data, count=len(buffer), dtype=dtype)


def run_library(runner, collective, comm, buffer, dtype, **options):
    """Run the library's `collective` on `buffer` to its end."""
    call = library.start(collective, comm, span(buffer, dtype), **options)
    finish(runner, [runner.start_request(call.request, collective)])
    if call.finish is not None:
        call.finish()
