"""Finds out whether the ranks hold the same values. Every function is collective.

    `check_equal`       raises unless the ranks state the same facts
    `compare_by_name`   says which of several values differ, and on which rank

A check that has a message to travel with, as in a training step, sends its digest there. It calls
these only after a mismatch. See `utils.digests` for the digests themselves.
"""

import operator
from collections import Counter
from collections.abc import Callable, Hashable, Mapping, Sequence
from itertools import zip_longest

import torch

from mpitrain.errors import Disagreement
from mpitrain.utils.digests import differing_ranks, exact_digest
from mpitrain.utils.protocols import Group

Fact = tuple[str, str]  # a subject and its value, such as ("the dtype of 'fc.weight'", "float32")


def check_equal(facts: Sequence[Fact], comm: Group, remedy: str = "") -> None:
    """Raise Disagreement on every rank if the `facts` differ. The message ends with `remedy`.

    It costs one all-gather of a digest, and two broadcasts only if the digests differ.
    """
    digests = comm.all_gather_object(exact_digest(facts))
    [(most_common, _)] = Counter(digests).most_common(1)
    usual = digests.index(most_common)
    others = differing_ranks(digests, reference=usual)
    if not others:
        return
    other = others[0]
    expected = comm.broadcast_object(facts, root=usual)
    found = comm.broadcast_object(facts, root=other)
    subject, right, wrong = _first_difference(expected, found)
    # `runtime.cause` blames the rank that is named last.
    raise Disagreement(f"{subject} is {right} on rank {usual} and {wrong} on rank {other}{remedy}")


def _first_difference(expected: Sequence[Fact], found: Sequence[Fact]) -> tuple[str, str, str]:
    """Return the subject of the first fact that differs, and its two values."""
    pairs = zip_longest(expected, found, fillvalue=("", "missing"))
    (subject, right), (found_subject, wrong) = next(pair for pair in pairs if pair[0] != pair[1])
    if subject and found_subject and subject != found_subject:
        wrong = f"missing (it has {found_subject} instead)"
    return subject or found_subject, right, wrong


def check_equal_bits(names: Sequence[str], params: Sequence[torch.Tensor], comm: Group) -> None:
    """Raise Disagreement on every rank unless each parameter has the same bytes on all."""
    facts = [
        (f"the digest of parameter {name!r}", f"{exact_digest(param):08x}")
        for name, param in zip(names, params, strict=True)
    ]
    check_equal(facts, comm)


def compare_by_name[Name: Hashable, Value](
    values: Mapping[Name, Value], comm: Group, same: Callable[[Value, Value], bool] = operator.eq
) -> tuple[dict[Name, int], set[Name]]:
    """Compare each rank's digests or sketches with those of rank 0, by `same(rank 0's, own)`.

    It costs a broadcast of the values, and an all-reduce of two numbers for each.

    Returns:
        The first rank that has another value, for each name that differs, in rank 0's order.
        And the names of rank 0 that some rank lacks.
    """
    reference = comm.broadcast_object(values)
    if not reference:
        return {}, set()
    vote = comm.size - comm.rank  # the maximum is that of the first rank to vote
    votes = []
    for name, expected in reference.items():
        is_missing = name not in values
        differs = not is_missing and not same(expected, values[name])
        votes.append([is_missing, vote if differs else 0])
    maxima = comm.all_reduce(torch.tensor(votes, dtype=torch.float32, device="cpu"), "max")

    different, missing = {}, set()
    for name, (is_missing, first_vote) in zip(reference, maxima.tolist(), strict=True):
        if first_vote:
            different[name] = comm.size - int(first_vote)
        if is_missing:
            missing.add(name)
    return different, missing


def differing_names(digests: Mapping[str, int], comm: Group) -> list[str]:
    """Return the names that all ranks have, but not with the same digest."""
    different, missing = compare_by_name(digests, comm)
    return [name for name in different if name not in missing]
