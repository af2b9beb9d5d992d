"""A training step on a clock: the Schedules themselves, with a profile and a price. Pure.

One bucket travels at a time; all ranks are equally fast. Computing and travelling do not slow each
other down, unless the step is told by how much. So it says what a schedule can do, and by how much
real life falls short of it.

    at_end, wait_free   forward + the later of backward and the last bucket's arrival
    priority            the next forward goes on, layer by layer, with what has arrived
    dear                reduce-scatters during backward; all-gathers during the next forward
"""

from itertools import pairwise
from typing import NamedTuple

from mpitrain.gradients.bucket_assignment.fusion import coarse, plan_buckets, plan_dear
from mpitrain.gradients.schedule import TABLE, priority_order, timeline

PART = 4 << 20  # bytes of what priority can overtake, as `updates` cuts them
LATE = ("priority", "dear")  # the next forward waits, layer by layer, for what it needs
TIMES = 8  # that `slowed` is worked in
PLACES = 512  # where buckets may end: to look for the best cut takes their square
FLAG = 8  # bytes that tell of one parameter's use, behind the gradients


class Step(NamedTuple):
    """What the clock showed: seconds of a step, those beyond computing, and those of travelling."""

    schedule: str
    seconds: float
    exposed: float
    buckets: int
    travelled: float


def step(profile, schedule, price, ends=None, slowed=0.0):
    """Return the Step of `profile` under a schedule.

    price: (collective, nbytes) -> seconds. ends: where buckets end, as numbers of gradients in the
    order in which they are ready; None: the best cut, or one bucket for at_end. slowed: seconds by
    which a second of hidden communication lengthens what is computed meanwhile: 1 where it takes a
    core from it.
    """
    if ends is None:
        ends = cut(profile, schedule, price)
    found = _step(profile, schedule, price, ends)
    for _ in range(TIMES if slowed else 0):  # what is hidden lengthens what hides it, and so on
        hidden = max(0.0, found.travelled - found.exposed)
        longer = 1 + slowed * hidden / (profile.backward + profile.forward * (schedule in LATE))
        found = _step(
            profile.stretched(longer if schedule in LATE else 1.0, longer), schedule, price, ends
        )
    return found._replace(exposed=found.seconds - profile.forward - profile.backward)


def _step(profile, schedule, price, ends):
    ready, nbytes, forward = profile.gradients()
    apart = schedule in LATE
    spans = list(pairwise((0, *ends)))
    sizes = [sum(nbytes[begin:end]) for begin, end in spans]
    full = [ready[end - 1] for end in ends]
    flags = FLAG * len(nbytes)
    if apart:
        sizes, full = [*sizes, flags], [*full, profile.backward]
    else:
        sizes[-1] += flags
    arrived = arrivals(schedule, full, sizes, profile.backward, price)
    if not apart:
        seconds = profile.forward + max(profile.backward, *arrived)
    else:
        if schedule == "dear":
            arrived = gathered(max(profile.backward, *arrived), sizes[:-1], price)
        seconds = profile.backward + profile.forward - sum(forward)  # what needs no gradient
        for bucket in reversed(range(len(spans))):
            seconds = max(seconds, arrived[bucket]) + sum(forward[slice(*spans[bucket])])
    collectives = ("reduce_scatter", "all_gather") if schedule == "dear" else ("all_reduce",)
    travelled = sum(price(collective, size) for collective in collectives for size in sizes)
    return Step(
        schedule, seconds, seconds - profile.forward - profile.backward, len(ends), travelled
    )


def arrivals(schedule, full, sizes, backward, price):
    """Return when each bucket has travelled, as the Schedule's own object lets them leave."""
    arrived = [0.0] * len(sizes)
    for bucket, _, end in travels(schedule, full, sizes, backward, price):
        arrived[bucket] = max(arrived[bucket], end)
    return arrived


def travels(schedule, full, sizes, backward, price):
    """Return (bucket, start, end) of all that travels, in order; of dear the first half."""
    owners, parts = list(range(len(sizes))), sizes
    order = None
    if schedule == "priority":
        owners = [bucket for bucket, size in enumerate(sizes) for _ in range(-(-size // PART))]
        parts = [min(PART, size - begin) for size in sizes for begin in range(0, size, PART)]
    collective = "reduce_scatter" if schedule == "dear" else "all_reduce"
    seconds = [price(collective, size) for size in parts]
    if schedule == "priority":
        order = priority_order(owners, full, seconds, backward)
    return [
        (owners[part], start, end)
        for part, start, end in timeline(TABLE[schedule](owners, order), full, seconds, backward)
    ]


def gathered(begin, sizes, price):
    """Return when each bucket's all-gather has ended: those of the input go first."""
    ends = [0.0] * len(sizes)
    for bucket in reversed(range(len(sizes))):
        begin += price("all_gather", sizes[bucket])
        ends[bucket] = begin
    return ends


def cut(profile, schedule, price):
    """Return where the buckets of a schedule end, the best cut that is known."""
    ready, nbytes, forward = profile.gradients()
    if schedule == "at_end":
        return (len(nbytes),)
    places = coarse(nbytes, PLACES)
    spans = [slice(*span) for span in pairwise((0, *places))]
    ready, nbytes = [ready[end - 1] for end in places], [sum(nbytes[span]) for span in spans]
    if schedule == "dear":
        found = plan_dear(
            ready,
            nbytes,
            [sum(forward[span]) for span in spans],
            profile.backward,
            lambda size: price("reduce_scatter", size),
            lambda size: price("all_gather", size),
        )
    else:
        found = plan_buckets(ready, nbytes, lambda size: price("all_reduce", size))
    return tuple(places[number - 1] for number in found.ends)
