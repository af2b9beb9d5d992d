"""Where the time of a step went. Pure.

A step of one rank, from the end of one `step()` to that of the next, is cut into what it did then:

    checkpoint, data          as told by the program
    exposed communication     it only waited for others, outside of those two
    compute                   forward, backward, optimizer, without the waits inside them
    other                     the rest

Hidden communication is no part of that sum: something of this rank travelled
while it did not wait. The control word, 64 bytes, does not count.
"""

from bisect import bisect
from typing import NamedTuple

PROGRAM = "program"     # the track of what the program does
COMPUTE = ("forward", "backward", "optimizer")


class Split(NamedTuple):
    """Seconds of one step of one rank; all but `hidden` add up to `total`."""

    step: int
    total: float
    compute: float
    exposed: float
    data: float
    checkpoint: float
    other: float
    hidden: float


def splits(rank):
    """Return the Split of every step in a Rank's trace."""
    program = rank.on(PROGRAM)
    named = {name: _spans(span for span in program if span.name == name)
             for name in ("wait", "data", "checkpoint", *COMPUTE)}
    travels = _spans(span for span in rank.spans if "place" in span.about
                     and span.track != PROGRAM and not span.about["lane"].endswith("control"))
    return [_split(span, named, travels) for span in rank.on("steps")]


def _split(step, named, travels):
    whole = [(step.begin, step.end)]
    inside = {name: common(whole, spans) for name, spans in named.items()}
    checkpoint = inside["checkpoint"]
    data = minus(inside["data"], checkpoint)
    exposed = minus(minus(inside["wait"], checkpoint), data)
    compute = union([span for name in COMPUTE for span in inside[name]])
    for taken in (checkpoint, data, exposed):
        compute = minus(compute, taken)
    hidden = minus(common(whole, travels), inside["wait"])
    parts = [length(spans) for spans in (compute, exposed, data, checkpoint)]
    total = step.end - step.begin
    return Split(step.about["step"], total, *parts, max(0.0, total - sum(parts)), length(hidden))


def _spans(spans):
    return union([(span.begin, span.end) for span in spans])


# -- sets of moments: sorted lists of (begin, end) that do not touch -----------------------------


def union(spans):
    """Return the moments that lie in any of `spans`."""
    joined = []
    for begin, end in sorted(spans):
        if joined and begin <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(joined[-1][1], end)
        else:
            joined.append((begin, end))
    return joined


def common(spans, others):
    """Return the moments that lie in both."""
    found = []
    for begin, end in spans:
        place = max(0, bisect(others, (begin,)) - 1)
        while place < len(others) and others[place][0] < end:
            low, high = others[place]
            if high > begin:
                found.append((max(begin, low), min(end, high)))
            place += 1
    return found


def minus(spans, others):
    """Return the moments of `spans` that do not lie in `others`."""
    left = []
    for begin, end in spans:
        for a, b in others:
            if b <= begin or a >= end:
                continue
            if a > begin:
                left.append((begin, a))
            begin = max(begin, b)
        if begin < end:
            left.append((begin, end))
    return left


def length(spans):
    """Return how long they last together."""
    return sum(end - begin for begin, end in spans)
