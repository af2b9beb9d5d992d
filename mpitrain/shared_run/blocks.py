"""Divides the sampler's order among the jobs, so that no sample is used twice in an epoch.

Each unclaimed range of positions is an empty file `blocks/START-END-JOB`; the last has no end. A
job claims the front of one by renaming it, which only one job can do. JOB is the last to have done
so: if two jobs chose the same new name, a client's cache could report success to both.
"""

import errno
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from mpitrain.errors import Damaged
from mpitrain.shared_run.decisions import Range, WorkFile, cut_batches, join_ranges
from mpitrain.shared_run.store import Store

NO_END = 10**20
GONE = errno.ENOENT, errno.ESTALE


def create(store: Store, job: str, start: int = 0, number: int = 0) -> bool:
    """In round `number`, make the data from `start` unclaimed. Return whether it was missing."""
    found = _unclaimed(store)
    if any(end == NO_END for (_, end), _ in found):
        return False
    partial = WorkFile(number, "partial", job).name
    try:
        for _, name in found:  # what a purge has left, and `claim` cannot use
            store.remove(name)
        store.make_directory(partial)
        store.touch(f"{partial}/{start}-{NO_END}-{job}")
        store.rename(partial, "blocks")  # replaces no directory with files, so one job wins
        return True
    except OSError as error:
        if error.errno not in (errno.EEXIST, errno.ENOTEMPTY, *GONE):
            raise
        return False
    finally:
        store.remove(partial)


def claim(
    store: Store, job: str, length: int, size: int, count: int, trained: Sequence[Range] = ()
) -> list[Range]:
    """Claim up to `count` ranges of `cut_batches`; none if other jobs were faster.

    Files from an older copy of the directory overlap a later file, or what was `trained`.
    """
    found = _unclaimed(store)
    for index, ((start, end), name) in enumerate(found):
        later = [block for block, _ in found[index + 1 :]]
        start = max([start, *(last for first, last in [*trained, *later] if first < end)])
        if start >= end:
            store.remove(name)
        elif batches := list(islice(cut_batches((start, end), length, size), count)):
            rest = f"blocks/{batches[-1][1]}-{end}-{job}"
            try:
                store.rename(name, rest)
            except OSError as error:
                if error.errno not in GONE:
                    raise
                continue
            if batches[-1][1] == end:
                store.remove(rest)
            store.refresh(found[-1][1] if end < NO_END else rest)  # a rename leaves it old
            return batches
    return []


def give_back(store: Store, job: str, ranges: Iterable[Range]) -> None:
    for start, end in join_ranges(ranges):
        store.touch(f"blocks/{start}-{end}-{job}")


def claimed(store: Store) -> int:
    """Return the number of positions that jobs have taken and not given back."""
    first = {end: start for (start, end), _ in _unclaimed(store)}  # a rename may show twice
    return NO_END - sum(end - start for end, start in first.items()) if NO_END in first else 0


def trained(store: Store, rounds: int, record: dict[str, Any]) -> list[Range]:
    """Return what the state after `rounds` has learned from. Earlier releases did not record it."""
    ranges = [(start, end) for start, end in record.get("trained", ())]
    for number in range(0 if "trained" in record else rounds):
        with suppress(Damaged):
            ranges += verdict.ranges if (verdict := store.verdict(number)) else []
    return join_ranges(ranges)


def _unclaimed(store: Store) -> list[tuple[Range, str]]:
    matches = (re.fullmatch(r"(\d+)-(\d+)-.+", name) for name in store.names("blocks"))
    return sorted(((int(x[1]), int(x[2])), f"blocks/{x[0]}") for x in matches if x)
