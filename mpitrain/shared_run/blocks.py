"""Divides the sampler's order among the jobs, so that no sample is used twice in an epoch.

Each unclaimed range of positions is an empty file `blocks/START-END-JOB`; the last has no end. A
job claims the front of one by renaming it, which only one job can do. JOB is the last to have done
so: if two jobs chose the same new name, a client's cache could report success to both.
"""

import errno
import re
from collections.abc import Iterable
from itertools import islice

from mpitrain.shared_run.decisions import Range, WorkFile, cut_batches, join_ranges
from mpitrain.shared_run.store import Store

NO_END = 10**20
GONE = errno.ENOENT, errno.ESTALE


def create(store: Store, job: str) -> None:
    """Make all data unclaimed, unless a job has: a rename replaces no directory with files."""
    partial = WorkFile(0, "partial", job).name
    try:
        store.make_directory(partial)
        store.touch(f"{partial}/0-{NO_END}-{job}")
        store.rename(partial, "blocks")
    except OSError as error:
        if error.errno not in (errno.EEXIST, errno.ENOTEMPTY, *GONE):
            raise
    finally:
        store.remove(partial)


def claim(store: Store, job: str, length: int, size: int, count: int) -> list[Range]:
    """Claim up to `count` ranges of `cut_batches`; none if other jobs were faster."""
    for (start, end), name in _unclaimed(store):
        if batches := list(islice(cut_batches((start, end), length, size), count)):
            rest = f"blocks/{batches[-1][1]}-{end}-{job}"
            try:
                store.rename(name, rest)
            except OSError as error:
                if error.errno not in GONE:
                    raise
                continue
            if batches[-1][1] == end:
                store.remove(rest)
            return batches
    return []


def give_back(store: Store, job: str, ranges: Iterable[Range]) -> None:
    for start, end in join_ranges(ranges):
        store.touch(f"blocks/{start}-{end}-{job}")


def claimed(store: Store) -> int:
    """Return the number of positions that jobs have taken and not given back."""
    first = {end: start for (start, end), _ in _unclaimed(store)}  # a rename may show twice
    return NO_END - sum(end - start for end, start in first.items()) if NO_END in first else 0


def _unclaimed(store: Store) -> list[tuple[Range, str]]:
    matches = (re.fullmatch(r"(\d+)-(\d+)-.+", name) for name in store.names("blocks"))
    return sorted(((int(x[1]), int(x[2])), f"blocks/{x[0]}") for x in matches if x)
