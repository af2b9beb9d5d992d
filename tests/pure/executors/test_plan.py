"""Plans, executed for all ranks in one process by a twin that delivers as late as it may."""

import itertools
import random
from collections import defaultdict, deque
from typing import NamedTuple

import numpy as np
import pytest

from mpitrain.collectives import TABLE
from mpitrain.collectives.machine import DEFAULT
from mpitrain.collectives.step import Fold, Recv, Send, chunk_bounds
from mpitrain.errors import UsageError
from mpitrain.executors.runners.dtypes import DTYPES
from mpitrain.executors.runners.plan import PIECE, PIECES, make_plan, piece_on

ROWS = [row for rows in TABLE.values() for row in rows.values()]
FLOAT64 = DTYPES["float64"]


def named(row):
    """Return the id of a row in a test's name."""
    return f"{row.collective}-{row.name}"


class Twin:
    """One rank: its buffer, its plan, and the messages of its round that have not ended.

    A send's bytes are read when the message is delivered, which MPI allows until the send has
    ended, and a fold runs as early as the plan allows: what a plan permits wrongly shows.
    """

    def __init__(self, plan, values, wires):
        self.plan, self.values, self.wires = plan, values.copy(), wires
        self.bytes = self.values.view(np.uint8)
        self.scratch = np.full(plan.scratch_nbytes, 0xFF, np.uint8)
        self.round = -1
        self.next_round()

    def next_round(self):
        self.round += 1
        if self.round == len(self.plan.rounds):
            return
        steps = self.plan.rounds[self.round]
        self.messages = [*steps.receives, *steps.sends]
        self.open = set(range(len(self.messages)))
        self.folds = deque(steps.folds)
        for place, message in enumerate(steps.receives):
            self.wires[message.peer, self.plan.rank, "receives"].append((self, place))
        for place, message in enumerate(steps.sends, len(steps.receives)):
            self.wires[self.plan.rank, message.peer, "sends"].append((self, place))
        if not self.open:
            self.next_round()

    def end(self, place):
        self.open.remove(place)
        first = min(self.open, default=len(self.messages))
        while self.folds and self.folds[0].after <= first:
            self.fold(self.folds.popleft())
        if not self.open:
            assert not self.folds
            self.next_round()

    def fold(self, fold):
        target = self.values[fold.target // 8 :][: fold.count]
        for source in fold.sources:
            assert source % 64 == fold.sources[0] % 64
            target += np.frombuffer(self.scratch, np.float64, fold.count, source)
        if fold.divide:
            target /= self.plan.size

    def memory(self, place):
        message = self.messages[place]
        memory = self.scratch if message.scratch else self.bytes
        return memory[message.offset : message.offset + message.nbytes]


def execute(plans, inputs, seed=0):
    """Run all plans against each other in a random order; return what the buffers hold."""
    wires = defaultdict(deque)
    twins = [Twin(plan, values, wires) for plan, values in zip(plans, inputs, strict=True)]
    draw = random.Random(seed)
    pairs = list(itertools.permutations(range(len(plans)), 2))
    while True:
        ready = [(a, b) for a, b in pairs if wires[a, b, "sends"] and wires[a, b, "receives"]]
        if not ready:
            break
        pair = draw.choice(ready)
        sender, sent = wires[(*pair, "sends")].popleft()
        receiver, received = wires[(*pair, "receives")].popleft()
        receiver.memory(received)[:] = sender.memory(sent)
        order = [(sender, sent), (receiver, received)]
        draw.shuffle(order)
        for twin, place in order:
            twin.end(place)
    assert not any(wires.values()), "messages are left that nobody sent or took"
    assert all(twin.round >= len(twin.plan.rounds) for twin in twins)
    return [twin.values for twin in twins]


def inputs_of(row, size, count, bounds, root):
    """Return (inputs of all ranks, the sum of them or the gathered whole)."""
    whole = np.random.default_rng(size * 1000 + count).integers(-50, 50, (size, count)) * 1.0
    if row.collective == "all_gather":
        for rank in range(size):
            own = slice(bounds[rank], bounds[rank + 1])
            whole[:, own] = np.where(np.arange(size)[:, None] == rank, whole[rank, own], -1e9)
        return whole, np.concatenate([whole[r, bounds[r] : bounds[r + 1]] for r in range(size)])
    return whole, whole[root] if row.collective == "broadcast" else whole.sum(0)


def plans_of(row, size, count, op, nodes, root, piece, bounds=None):
    return [
        make_plan(row, rank, size, count, FLOAT64, op, bounds, nodes, root, piece)
        for rank in range(size)
    ]


def check(row, size, count, op, nodes=None, root=0, piece=64, bounds=None):
    """Execute and compare the owned chunks of every rank with numpy."""
    plans = plans_of(row, size, count, op, nodes, root, piece, bounds)
    bounds = plans[0].bounds
    inputs, want = inputs_of(row, size, plans[0].count, bounds, root)
    if op == "mean" and size > 1:
        want = want / size
    for rank, got in enumerate(execute(plans, inputs, seed=count)):
        lo, hi = row.owned(rank, size, nodes=nodes, root=root)
        own = slice(bounds[lo], bounds[hi])
        assert np.array_equal(got[own], want[own]), f"rank {rank} of {size}, {count} elements"


@pytest.mark.long
@pytest.mark.few(5)
@pytest.mark.parametrize("row", ROWS, ids=named)
def test_plans_of_all_ranks_together_leave_numpys_sum(row):
    op = "sum" if row.collective in ("all_reduce", "reduce_scatter", "reduce") else None
    for size in range(1, 10):
        for count in (0, 1, size - 1, size, size + 1, 200):
            check(row, size, count, op)


@pytest.mark.long
@pytest.mark.parametrize("row", [row for row in ROWS if "reduce" in row.collective], ids=named)
def test_a_mean_is_divided_once_wherever_it_is_owned(row):
    for size in range(2, 10):
        check(row, size, 40, "mean", root=size - 1)


class Overwritten(NamedTuple):
    """Two ranks add both chunks; then rank 1 takes chunk 1 from rank 0 all the same."""

    name: str = "overwritten"
    collective: str = "all_reduce"

    def chunks(self, size, nodes):
        return 2

    def owned(self, rank, size, nodes, root):
        return 0, 2

    def rounds(self, rank, size, nodes, root):
        last = Recv(0, 1, 2) if rank else Send(1, 1, 2)
        return [(Send(1 - rank, 0, 2), Fold(1 - rank, 0, 2)), (last,)]


def test_a_mean_divides_only_the_part_of_a_fold_that_stays():
    plan = make_plan(Overwritten(), 1, 2, 10, FLOAT64, "mean")
    assert [(f.target, f.count, f.divide) for f in plan.rounds[0].folds] == [
        (0, 5, True),
        (40, 5, False),
    ]
    check(Overwritten(), 2, 50, "mean")


@pytest.mark.parametrize("row", [row for row in ROWS if row.needs_nodes], ids=named)
def test_plans_over_nodes_leave_numpys_sum(row):
    op = None if row.collective == "all_gather" else "mean"
    for nodes in ((0, 0, 1, 1), (0, 1, 0, 1), (0, 0, 0, 1, 1, 1), (0, 0, 0, 1), (0, 1, 2)):
        if row.refuses(len(nodes), nodes) is None:
            check(row, len(nodes), 101, op, nodes=nodes)


@pytest.mark.parametrize("row", [row for row in ROWS if row.collective == "all_gather"], ids=named)
def test_unequal_and_empty_chunks_are_gathered(row):
    check(row, 4, None, None, bounds=(0, 7, 7, 30, 31))


@pytest.mark.parametrize("count", [3 * 2**20, 3 * 2**31, 3 * 2**36])
def test_long_messages_are_cut_below_a_gibibyte_and_lose_nothing(count):
    size, dtype = 3, DTYPES["float32"]
    plan = make_plan(TABLE["all_reduce"]["ring"], 1, size, count, dtype, "sum")
    sends = [message for steps in plan.rounds for message in steps.sends]
    folds = [fold for steps in plan.rounds for fold in steps.folds]
    assert plan.nbytes == 4 * count
    assert max(message.nbytes for message in sends) < 2**30
    assert sum(message.nbytes for message in sends) == 2 * (size - 1) * 4 * count // size
    assert sum(fold.count for fold in folds) == (size - 1) * count // size
    assert max(fold.target + 4 * fold.count for fold in folds) == 4 * count
    if count < 2**34:
        assert max(len(steps.sends) for steps in plan.rounds) <= PIECES


def test_empty_spans_are_no_messages():
    for rank in range(4):
        plan = make_plan(TABLE["all_reduce"]["ring"], rank, 4, 2, FLOAT64, "sum")
        messages = [m for steps in plan.rounds for m in (*steps.receives, *steps.sends)]
        assert messages and all(message.nbytes == 8 for message in messages)


def test_folds_of_one_round_into_one_span_are_one_fold_with_many_sources():
    plan = make_plan(TABLE["all_reduce"]["direct"], 1, 5, 50, DTYPES["float16"], "sum")
    folds = [fold for steps in plan.rounds for fold in steps.folds]
    assert [len(fold.sources) for fold in folds] == [4]


def test_the_mean_of_16_bit_floats_is_scaled_before_and_never_divided():
    for name in ("float16", "bfloat16"):
        plan = make_plan(TABLE["all_reduce"]["ring"], 0, 3, 9, DTYPES[name], "mean")
        assert plan.prescale
        assert not any(fold.divide for steps in plan.rounds for fold in steps.folds)


@pytest.mark.parametrize(
    "dtype, op, remedy",
    [
        ("int32", "mean", "sum"),
        ("bool", "mean", "sum"),
        ("complex64", "max", "abs"),
        ("float32", "average", "mean"),
    ],
)
def test_an_op_that_a_dtype_lacks_is_refused_with_the_remedy(dtype, op, remedy):
    with pytest.raises(UsageError, match=remedy) as caught:
        make_plan(TABLE["all_reduce"]["ring"], 0, 2, 8, DTYPES[dtype], op)
    assert repr(op) in str(caught.value)


def test_bounds_that_the_twin_uses_are_those_of_the_language():
    plan = make_plan(TABLE["reduce_scatter"]["ring"], 2, 4, 10, FLOAT64, "sum")
    assert plan.bounds == chunk_bounds(10, 4)


@pytest.mark.parametrize("gbit, mib", [(1, 1), (2.6, 1), (10, 4), (100, 4)])
def test_pieces_are_shorter_on_slow_links(gbit, mib):
    assert piece_on(8e-9 / gbit) == mib << 20


def test_without_a_table_links_are_taken_for_fast():
    assert piece_on(DEFAULT.inter.beta) == PIECE
