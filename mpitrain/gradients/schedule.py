"""Schedules: when a part of a bucket leaves. Pure: they see numbers, not gradients or time.

A bucket travels in one part, or, where one part must be able to overtake another, in several. A
schedule is told that bucket i is full (all its gradients are there) and answers with the parts to
start now; told that backward has ended, it answers with those that remain. In every pass each part
starts exactly once and in the same order on every rank, whatever the order in which the buckets got
full: that is what lets ranks agree without a word.

The same object serves the hooks (`exchange`) and the simulator (`cli.perfmodel.timeline`).
"""

from heapq import heappop, heappush


class AtEnd:
    """Nothing starts before backward has ended: no overlap, and nothing beside the computation.

    The right choice where ranks fill all cores, for there communication has nowhere to hide.
    owners: the bucket of each part. order: of the parts, default by number.
    """

    def __init__(self, owners, order=None):
        self._order = tuple(order or range(len(owners)))

    def full(self, bucket):
        """Return the parts to start now that `bucket` is full: none."""
        return ()

    def end(self):
        """Return the parts to start now that backward has ended: all."""
        return self._order


class InOrder:
    """Wait-free backpropagation: a part starts once its bucket and all before it are full.

    The bucket that carries the flags of all parameters, the last one, starts when backward has
    ended. owners: the bucket of each part. order: of the parts, default by number.

    Source: Zhang et al., Poseidon (USENIX ATC 2017), section 3; Li et al., PyTorch Distributed
    (VLDB 2020), section 3.2.
    """

    def __init__(self, owners, order=None):
        self._owners = owners
        self._order = tuple(order or range(len(owners)))
        self._full = [False] * len(set(owners))
        self._next = 0

    def full(self, bucket):
        """Return the parts to start now that `bucket` is full."""
        full, order, owners = self._full, self._order, self._owners
        full[bucket] = True
        first = following = self._next
        last = len(full) - 1
        while following < len(order):
            owner = owners[order[following]]
            if owner == last or not full[owner]:
                break
            following += 1
        self._next = following
        return order[first:following]

    def end(self):
        """Return the parts to start now that backward has ended; the next pass begins anew."""
        first, self._next = self._next, 0
        self._full = [False] * len(self._full)
        return self._order[first:]


TABLE = {"at_end": AtEnd, "wait_free": InOrder, "priority": InOrder, "dear": InOrder}
AUTO = "wait_free"
WINDOW = 2  # parts under way at once in the lane of the buckets
PART_BYTES = 4 << 20  # of what can be overtaken in priority


def priority_order(owners, ready, seconds, backward, window=WINDOW):
    """Return the order of parts in which the next forward can start earliest: low layers first.

    Whenever fewer than `window` parts are under way, the one of the highest bucket that is full
    leaves: it belongs to the layers that the next forward needs first. A window of one overtakes
    best, a larger one keeps the link busy. The last part carries the flags; it leaves as backward
    ends, before all that wait then. Decided once on the clock, so that all ranks have one order.

    owners: the bucket of each part. ready: when each bucket gets full. seconds: how long each part
    takes. backward: when backward ends.
    Source: Peng et al., ByteScheduler (SOSP 2019), section 4; Hashemi et al., TicTac (MLSys 2019).
    """
    flags = len(owners) - 1
    coming = sorted(range(flags), key=lambda part: ready[owners[part]], reverse=True)
    here = []   # a heap of those that are full, the highest bucket first
    order, under_way, now, flagged = [], [], 0.0, False
    while coming or here:
        while coming and ready[owners[coming[-1]]] <= now:
            part = coming.pop()
            heappush(here, (-owners[part], part))
        due = now >= backward and not flagged
        under_way = [end for end in under_way if end > now]
        if (here or due) and len(under_way) < window:
            part = flags if due else heappop(here)[1]
            flagged = flagged or due
            order.append(part)
            under_way.append(max([now, *under_way]) + seconds[part])
        elif under_way and (here or due or len(under_way) >= window):
            now = min(under_way)
        else:
            now = min(t for t in (ready[owners[coming[-1]]], backward) if t > now)
    return order if flagged else [*order, flags]
