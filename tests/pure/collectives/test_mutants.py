"""The prover, tested with wrong programs: mutants of every row, made mechanically.

Each mutant is rejected by the prover, or shown to be right by an execution that shares no code with
it but `last_folds`: numpy buffers, messages buffered and delivered in random order. What the prover
lets pass and the execution does not would be a hole in the proof.
"""

import random
from collections import Counter

import numpy as np
import pytest

from mpitrain.collectives import TABLE
from mpitrain.collectives.complete import last_folds
from mpitrain.collectives.prove import Refuted, check
from mpitrain.collectives.step import Fold, Recv, Send

ROWS = [row for rows in TABLE.values() for row in rows.values()]
SIZES = range(2, 10)
SAMPLE = 24  # mutants of each row and size, half of them of one side of a message, half of both


def name(row):
    return f"{row.collective}-{row.name}"


def nodes_for(row, size):
    """Return nodes that exercise the row: uneven ones where it takes them, else two if it can."""
    if not row.needs_nodes:
        return None
    if row.collective == "all_reduce":
        return tuple(rank * rank // size % 3 for rank in range(size))
    return tuple(rank * 2 // size for rank in range(size)) if size % 2 == 0 else None


def replaced(programs, rank, index, steps):
    """Return a copy of `programs` in which one round has other steps."""
    copy = list(programs)
    copy[rank] = [
        *programs[rank][:index],
        *([tuple(steps)] if steps else []),
        *programs[rank][index + 1 :],
    ]
    return copy


def one_sided(programs, chunks):
    """Yield (kind, mutant): one step or two rounds of one rank changed."""
    size = len(programs)
    for rank, rounds in enumerate(programs):
        for index, steps in enumerate(rounds):
            if index + 1 < len(rounds) and rounds[index] != rounds[index + 1]:
                swapped = list(programs)
                swapped[rank] = [*rounds[:index], rounds[index + 1], steps, *rounds[index + 2 :]]
                yield "swapped rounds", swapped
            for place, step in enumerate(steps):
                for kind, other in changed(step, rank, size, chunks):
                    new = [*steps[:place], *([other] if other else []), *steps[place + 1 :]]
                    yield kind, replaced(programs, rank, index, new)


def changed(step, rank, size, chunks):
    """Yield (kind, another step or None in its place)."""
    yield "dropped step", None
    for peer in range(size):
        if peer not in (rank, step.peer):
            yield "wrong peer", step._replace(peer=peer)
    for lo, hi in spans_near(step, chunks):
        yield "wrong chunk", step._replace(lo=lo, hi=hi)
    if type(step) is Fold:
        yield "Recv for Fold", Recv(*step)
    if type(step) is Recv:
        yield "Fold for Recv", Fold(*step)


def spans_near(step, chunks):
    near = [(step.lo + a, step.hi + b) for a in (-1, 0, 1) for b in (-1, 0, 1) if a or b]
    return [(lo, hi) for lo, hi in near if 0 <= lo < hi <= chunks]


def two_sided(programs, chunks):
    """Yield (kind, mutant): a message changed on both sides, so that the two still agree."""
    receives = {}
    for rank, rounds in enumerate(programs):
        for index, steps in enumerate(rounds):
            for step in steps:
                if type(step) is not Send:
                    receives.setdefault((step.peer, rank), []).append((index, step))
    for rank, rounds in enumerate(programs):
        for index, steps in enumerate(rounds):
            for step in (s for s in steps if type(s) is Send):
                there, other = receives[rank, step.peer].pop(0)
                for lo, hi in [(0, 0), *spans_near(step, chunks)]:
                    mutant = programs
                    for r, i, old in ((rank, index, step), (step.peer, there, other)):
                        new = old._replace(lo=lo, hi=hi)
                        mutant = replaced_step(mutant, r, i, old, new if lo < hi else None)
                    yield ("message chunks" if lo < hi else "dropped message"), mutant


def replaced_step(programs, rank, index, old, new):
    """Return a copy with one step changed; an emptied round stays, so that numbers hold."""
    copy = list(programs)
    steps = tuple(new if step == old else step for step in programs[rank][index])
    copy[rank] = [*programs[rank][:index], tuple(filter(None, steps)), *programs[rank][index + 1 :]]
    return copy


def execute(collective, programs, chunks, owned, root, seed):
    """Run the programs on numpy data with messages buffered and delivered in random order.

    Returns whether all ranks hold the right sum, mean included, the same bits on every rank.
    """
    size, luck = len(programs), random.Random(seed)
    data = np.random.default_rng(seed).standard_normal((size, chunks)) * 10.0 ** (seed % 5)
    held = data.copy()
    if collective == "all_gather":
        held[~np.eye(size, dtype=bool)] = np.nan
    if collective == "broadcast":
        held[[rank for rank in range(size) if rank != root]] = np.nan
    summing = collective in ("all_reduce", "reduce_scatter", "reduce")
    divide = [last_folds(p, o) if summing else [] for p, o in zip(programs, owned, strict=True)]
    flying, at, posted = {}, [0] * size, [False] * size
    while any(at[rank] < len(programs[rank]) for rank in range(size)):
        able = [
            rank
            for rank in range(size)
            if at[rank] < len(programs[rank])
            and (
                not posted[rank]
                or all(
                    len(flying.get((peer, rank), ())) >= count
                    for peer, count in awaited(programs[rank][at[rank]]).items()
                )
            )
        ]
        if not able:
            return False
        rank = luck.choice(able)
        steps = programs[rank][at[rank]]
        if not posted[rank]:
            for step in (s for s in steps if type(s) is Send):
                flying.setdefault((rank, step.peer), []).append(
                    held[rank, step.lo : step.hi].copy()
                )
            posted[rank] = True
            continue
        receive(held[rank], steps, rank, flying, luck)
        for index, _, lo, hi in divide[rank]:
            if index == at[rank]:
                held[rank, lo:hi] /= size
        at[rank], posted[rank] = at[rank] + 1, False
    return not any(flying.values()) and right(collective, data, held, owned, root)


def awaited(steps):
    """Return {peer: how many messages of it a round receives}."""
    return Counter(step.peer for step in steps if type(step) is not Send)


def receive(mine, steps, rank, flying, luck):
    """End a round: receives in random order, then folds in the order listed."""
    arrived = {
        place: flying[step.peer, rank].pop(0)
        for place, step in enumerate(steps)
        if type(step) is not Send
    }
    for place in luck.sample(sorted(arrived), len(arrived)):
        if type(steps[place]) is Recv:
            mine[steps[place].lo : steps[place].hi] = arrived[place]
    for place in sorted(arrived):
        if type(steps[place]) is Fold:
            mine[steps[place].lo : steps[place].hi] += arrived[place]


def right(collective, data, held, owned, root):
    """Say whether each rank holds what the collective promises, all ranks the same bits."""
    size, chunks = data.shape
    if collective == "all_gather":
        expected = data.diagonal()
    elif collective == "broadcast":
        expected = data[root]
    else:
        expected = data.mean(axis=0)
    first = {}
    for rank, (lo, hi) in enumerate(owned):
        close = np.abs(held[rank, lo:hi] - expected[lo:hi]) <= 1e-12 * np.abs(data).max() * size
        if not close.all():
            return False
        for chunk in range(lo, hi):
            if first.setdefault(chunk, held[rank, chunk]) != held[rank, chunk]:
                return False
    return True


def case(row, size):
    """Return what `check` and `execute` want of a row: programs, chunks, owned."""
    nodes = nodes_for(row, size)
    return (
        [row.rounds(rank, size, nodes) for rank in range(size)],
        row.chunks(size, nodes),
        [row.owned(rank, size, nodes) for rank in range(size)],
    )


@pytest.mark.few(5)
@pytest.mark.parametrize("row", ROWS, ids=name)
def test_every_row_is_right_under_random_delivery(row):
    for size in range(1, 10):
        programs, chunks, owned = case(row, size)
        for seed in range(2):
            assert execute(row.collective, programs, chunks, owned, 0, seed)


def judged(row, size):
    """Return (number rejected, mutants let pass and right, mutants let pass and wrong)."""
    programs, chunks, owned = case(row, size)
    luck = random.Random(f"{name(row)} {size}")
    rejected, equivalent, missed = 0, [], []
    for family in (one_sided, two_sided):
        mutants = list(family(programs, chunks))
        for kind, mutant in luck.sample(mutants, min(SAMPLE // 2, len(mutants))):
            try:
                check(row.collective, mutant, chunks, owned)
            except Refuted:
                rejected += 1
                continue
            fine = all(execute(row.collective, mutant, chunks, owned, 0, seed) for seed in range(4))
            (equivalent if fine else missed).append((kind, f"{name(row)} on {size} ranks"))
    return rejected, equivalent, missed


@pytest.mark.long
def test_every_mutant_is_rejected_or_right():
    rejected, equivalent = 0, []
    for row in ROWS:
        for size in SIZES:
            more, fine, missed = judged(row, size)
            assert not missed
            rejected += more
            equivalent += fine
    print(f"{rejected} mutants rejected, {len(equivalent)} equivalent:", *equivalent, sep="\n")
    assert rejected > 2000
    # two folds may change places where only one rank sums, and a message may grow by chunks that
    # nobody needs; nothing else may pass
    assert {kind for kind, _ in equivalent} <= {"swapped rounds", "message chunks"}
    assert len(equivalent) < 0.1 * rejected


def test_every_kind_of_mutant_is_made_and_rejected():
    kinds = {}
    for row in (TABLE["all_reduce"]["rabenseifner"], TABLE["all_reduce"]["hierarchical"]):
        programs, chunks, owned = case(row, 6)
        for kind, mutant in [*one_sided(programs, chunks), *two_sided(programs, chunks)]:
            try:
                check(row.collective, mutant, chunks, owned)
                passed = True
            except Refuted:
                passed = False
            kinds.setdefault(kind, []).append(passed)
    assert set(kinds) == {
        "wrong peer",
        "wrong chunk",
        "dropped step",
        "Recv for Fold",
        "Fold for Recv",
        "swapped rounds",
        "dropped message",
        "message chunks",
    }
    for kind, passed in kinds.items():
        harmless = 0.2 if kind in ("swapped rounds", "message chunks") else 0
        assert sum(passed) <= harmless * len(passed), kind
