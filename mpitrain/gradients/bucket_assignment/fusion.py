"""Tensor fusion: which gradients travel together, so that the last of them arrives earliest. Pure.

Gradients become ready one after the other and travel in that order, one bucket at a time. Together
they save start-ups, but the first must wait for the last of its bucket. `plan_buckets` finds the
best cut into neighbours: the earliest end f of the first j gradients, the last bucket from i on, is

    f[j] = min over i < j of max(f[i], ready[j]) + cost(bytes of i to j)

and an earlier f[i] is never worse, so the best of the parts makes the best of the whole, for any
cost of a bucket. `published_greedy` is what the papers use instead, and is up to a quarter worse.

`plan_dear` does so where the second half of the communication hides behind the next forward. It
knows nothing of parameters or of ranks: `arena` cuts, `schedule` says when a bucket leaves.
"""

from math import inf
from typing import NamedTuple

LABELS = 32   # of plan_dear, at each place: the pairs of ends that are kept


class Fusion(NamedTuple):
    """Where the buckets end, as numbers of gradients, and what is best about it, in seconds."""

    ends: tuple
    seconds: float


def plan_buckets(ready, nbytes, cost):
    """Return the Fusion whose last bucket arrives earliest; of equals one with few buckets.

    ready: when each gradient is ready, in the order in which they are; nbytes: of each. cost:
    seconds that a bucket of so many bytes travels. `seconds` of the result counts from the moment
    from which `ready` does.
    Cost: O(L^2) for L gradients: 161 take some 15 ms.
    Source: the recurrence is ours; the problem is that of Shi et al., MG-WFBP (INFOCOM 2019).
    """
    sums, count = _sums(nbytes), len(nbytes)
    best = [(0.0, 0)] + [(inf, 0)] * count   # (end, buckets) of the first so many gradients
    begins = [0] * (count + 1)
    price = _remembering(cost)
    for j in range(1, count + 1):
        moment = ready[j - 1]
        for i in range(j):
            end, buckets = best[i]
            candidate = (end if end > moment else moment) + price(sums[j] - sums[i]), buckets + 1
            if candidate < best[j]:
                best[j], begins[j] = candidate, i
    return Fusion(_ends(begins, count), best[count][0])


def plan_dear(ready, nbytes, forward, backward, scatter, gather):
    """Return the Fusion with the shortest step where the all-gathers hide behind the next forward.

    ready, nbytes: as in `plan_buckets`. forward: the seconds of the next forward that need each
    gradient's parameter first, in the same order, that is from the output to the input. backward:
    when backward ends. scatter, gather: seconds for so many bytes.

    The reduce-scatters end at F as above; the all-gathers begin then, the input's bucket first, and
    forward ends D later. A bucket at the end of the order, with the forward H of itself and of all
    before it in the order, makes D = max(D, H) + gather: the same recurrence. So pairs (F, D) are
    carried along, and those that another beats in both are dropped. Beyond LABELS pairs at a place
    neighbours are thinned out, so the optimum is exact for few gradients and near for many.
    """
    sums, count = _sums(nbytes), len(nbytes)
    work = _sums(forward)
    scatters, gathers = _remembering(scatter), _remembering(gather)
    labels = [[] for _ in range(count + 1)]   # of (F, D, i, label at i)
    labels[0] = [(0.0, 0.0, 0, None)]
    for j in range(1, count + 1):
        found = []
        for i in range(j):
            size = sums[j] - sums[i]
            first, second = scatters(size), gathers(size)
            found += [(max(end, ready[j - 1]) + first, max(after, work[j]) + second, i, label)
                      for label in labels[i] for end, after in (label[:2],)]
        labels[j] = _unbeaten(found)
    if not count:
        return Fusion((), max(backward, 0.0))
    best = min(labels[count], key=lambda label: max(backward, label[0]) + label[1])
    ends, label, place = [], best, count
    while label[3] is not None:
        ends.append(place)
        place, label = label[2], label[3]
    return Fusion(tuple(reversed(ends)), max(backward, best[0]) + best[1])


def _unbeaten(labels):
    """Return the labels that no other beats in both numbers, at most LABELS of them."""
    kept, least = [], inf
    for label in sorted(labels, key=lambda label: label[:2]):
        if label[1] < least:
            kept.append(label)
            least = label[1]
    if len(kept) <= LABELS:
        return kept
    return [kept[round(place * (len(kept) - 1) / (LABELS - 1))] for place in range(LABELS)]


def coarse(nbytes, most):
    """Return at most `most` places where buckets may end: small neighbours stay together.

    >>> coarse([1, 1, 8, 1, 1], most=2)
    (3, 5)
    """
    if len(nbytes) <= most:
        return tuple(range(1, len(nbytes) + 1))
    ends, since, least = [], 0, sum(nbytes) / most
    for place, size in enumerate(nbytes, 1):
        since += size
        if since >= least or place == len(nbytes):
            ends.append(place)
            since = 0
    return tuple(ends)


def finish(ends, ready, nbytes, cost):
    """Return when the last bucket of a given cut arrives. Local."""
    now, begin = 0.0, 0
    for end in ends:
        now = max(now, ready[end - 1]) + cost(sum(nbytes[begin:end]))
        begin = end
    return now


def published_greedy(ready, nbytes, start_up, cost):
    """Return where the buckets end that MG-WFBP's own rule makes, to compare with.

    Going through the gradients, one joins the next while the link is busy or the wait for the next
    one is shorter than a start-up, if it would still be under way by then.
    Source: Shi et al., MG-WFBP (INFOCOM 2019), algorithm 1, as published with its code.
    """
    ends, free, waiting = [], 0.0, 0
    for place, nbytes_here in enumerate(nbytes):
        waiting += nbytes_here
        start = max(free, ready[place])
        if place + 1 == len(nbytes):
            ends.append(place + 1)
            break
        following = ready[place + 1]
        if following < start + cost(waiting) and (start > following
                                                  or following - start < start_up):
            continue
        ends.append(place + 1)
        free, waiting = start + cost(waiting), 0
    return tuple(ends)


def _sums(values):
    sums = [0]
    for value in values:
        sums.append(sums[-1] + value)
    return sums


def _remembering(cost):
    """Return `cost` with a memory: sizes come up again and again."""
    known = {}

    def price(size):
        found = known.get(size)
        if found is None:
            found = known[size] = cost(size)
        return found
    return price


def _ends(begins, count):
    ends = []
    while count:
        ends.append(count)
        count = begins[count]
    return tuple(reversed(ends))
