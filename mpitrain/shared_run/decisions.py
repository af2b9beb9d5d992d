"""The rules of a shared run, as pure functions of what a job has seen.

What it has seen may be outdated. That can delay a round or cost a delta, but cannot fork the run.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

MAX_JOBS = 16  # one job reads all deltas while the others wait
MAX_MISSES = 5  # deltas in a row that are left out, before their job fails
MAX_SECONDS = 240.0  # longer measured times are taken for suspensions
POLL_SECONDS = 1.0
FIRST_POLL_SECONDS = 0.125
LATE, NOT_FINITE = "it did not arrive in time", "it is not finite"
Range = tuple[int, int]  # of positions: epoch * samples per epoch + index in the sampler's order


class RoundResult(NamedTuple):
    """The result of a round."""

    round: int
    samples: int  # of the whole run, with this round
    merger: str  # the job whose mean counts
    checksum: int  # of the resulting weights
    time: float  # Unix time
    counted: dict[str, Any]  # by job: its "samples", "steps", "ranks" and "ranges"
    left_out: dict[str, str]  # by job: why its delta does not count
    seconds: float = 0.0  # that the merge took
    final: bool = False  # a job has asked to finish the run, and this is its last round

    @property
    def ranges(self) -> list[Range]:
        return [(start, end) for work in self.counted.values() for start, end in work["ranges"]]


class WorkFile(NamedTuple):
    round: int
    kind: str
    owner: str

    @property
    def name(self) -> str:
        return f"work/{self.round}.{self.kind}.{self.owner}"


class Listing(NamedTuple):
    """The run's directory at one moment."""

    members: frozenset[str]
    files: Sequence[WorkFile]
    states: Sequence[int]  # ascending
    pinned: frozenset[int]
    stopped: bool
    finishing: bool
    finished: bool
    partial_states: Mapping[str, int]  # their rounds, by name

    def deltas(self, number: int) -> set[str]:
        return {file.owner for file in self.files if file[:2] == (number, "delta")}


def is_round_due(listing: Listing, number: int) -> bool:
    """Return whether a job that trains in round `number` should hand in its delta."""
    ended = any(file.round >= number and file.kind in ("due", "mean") for file in listing.files)
    return ended or listing.stopped or listing.finishing or is_state_wanted(listing)


def is_state_wanted(listing: Listing) -> bool:
    wanted = (file.round for file in listing.files if file.kind == "wanted")
    return max(wanted, default=-1) >= max(listing.states, default=-1)  # or all were purged


def is_state_due(listing: Listing, rounds: int, save_every: int) -> bool:
    """The state after the first round spares newcomers an empty optimizer state."""
    return rounds == 1 or rounds % save_every == 0 or is_state_wanted(listing)


def can_follow(listing: Listing, mean: WorkFile) -> bool:
    """Return whether a verdict's `mean` is visible yet, or else a state that includes it."""
    return mean in listing.files or max(listing.states, default=0) > mean.round


def obsolete(listing: Listing, rounds: int) -> tuple[list[int], list[WorkFile]]:
    """Return the states and work files that no job needs once so many `rounds` are decided.

    Two states stay, with the means that follow the older one, in case the newer is damaged.
    """
    kept = listing.states[-2:] or [0]
    first_needed = {"mean": kept[0], "state": kept[-1], "saver": kept[-1], "wanted": kept[-1]}
    files = [file for file in listing.files if file.round < first_needed.get(file.kind, rounds)]
    return [number for number in listing.states[:-2] if number not in listing.pinned], files


def shares(samples: Mapping[str, int]) -> dict[str, float]:
    """Return the weight of each job in the mean, the largest first."""
    jobs = sorted(filter(samples.get, samples), key=lambda job: (-samples[job], job))
    return {job: samples[job] / sum(samples.values()) for job in jobs}


def patience(seconds: float) -> float:
    """Return how long to wait for another job's work that is expected to take `seconds`."""
    return 3 * POLL_SECONDS + 2 * min(seconds, MAX_SECONDS)


def typical(seconds: Iterable[float]) -> float:
    """Return the second longest time: the longest may include a compilation or a suspension."""
    return min(sorted(seconds)[-2:], default=0.0)


def poll_intervals(seconds: float) -> Iterator[float]:
    """Yield the sleeps of a wait. Counting them leaves out the time of a suspension."""
    interval = FIRST_POLL_SECONDS
    while seconds > 0:
        yield min(interval, seconds)
        seconds -= interval
        interval = min(2 * interval, POLL_SECONDS)


def cut_batches(block: Range, length: int, size: int) -> Iterator[Range]:
    """Cut `block` into ranges that each end with a batch of `size`, in epochs of `length`.

    As in `Sampler`, the samples after an epoch's last whole batch are skipped.
    """
    start, limit = block
    while True:
        rest = length - start % length
        end = start + size + (rest if rest < size else 0)
        if end > limit:
            return
        yield start, end
        start = end


def join_ranges(ranges: Iterable[Range]) -> list[Range]:
    joined: list[Range] = []
    for start, end in sorted(ranges):
        follows = joined and joined[-1][1] == start
        joined.append((joined.pop()[0] if follows else start, end))
    return joined
