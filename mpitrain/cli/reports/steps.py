"""Where the time of a step went. Pure.

A step of one rank, from the end of one `step()` to that of the next, is cut into what it did then:

    checkpoint, data          as told by the program
    exposed communication     it only waited for others, outside of those two
    compute                   forward, backward, optimizer, without the waits inside them
    other                     the rest

Hidden communication is no part of that sum: something of this rank travelled
while it did not wait. The few bytes of BOOKKEEPING do not count.
"""

from bisect import bisect
from typing import NamedTuple

PROGRAM = "program"     # the track of what the program does
COMPUTE = ("forward", "backward", "optimizer", "copy")
BOOKKEEPING = ("control", "stop")  # ends of the names of channels that carry mpitrain's own flags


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

    @property
    def without_saves(self):
        """The seconds of the step, less those of its saves."""
        return self.total - self.checkpoint


def splits(rank):
    """Return the Split of every step in a Rank's trace."""
    program = rank.on(PROGRAM)
    named = {name: _spans(span for span in program if span.name == name)
             for name in ("wait", "data", "checkpoint", *COMPUTE)}
    travels = in_flight(rank)
    return [_split(span, named, travels) for span in rank.on("steps")]


def saves(rank):
    """Return the moments at which the program was saving, also between the traced steps."""
    return _spans(span for span in rank.on(PROGRAM) if span.name == "checkpoint")


def in_flight(rank):
    """Return the moments at which the engine had an operation in flight."""
    return _spans(span for span in rank.spans if "place" in span.about
                  and span.track != PROGRAM and not span.about["lane"].endswith(BOOKKEEPING))


def ddp_waits(rank):
    """Return the end of each DDP backward as spans "wait" and "copy" (from buckets to gradients).

    Only the engine's operations tell the two apart; with gloo, all of it counts as waiting.
    """
    found, travels = [], in_flight(rank)
    for span in rank.on(PROGRAM):
        if span.name == "finish reduction":
            whole = [(span.begin, span.end)]
            waits = common(whole, travels) if span.about["engine"] else whole
            found += [span._replace(name=name, begin=begin, end=end)
                      for name, parts in (("wait", waits), ("copy", minus(whole, waits)))
                      for begin, end in parts]
    return found


def ddp_gradients(rank):
    """Return the description of the gradients in the last step of a DDP program, else {}."""
    return next((span.about for span in reversed(rank.on(PROGRAM))
                 if span.name == "gradients" and "reductions" in span.about), {})


def unmeasured(rank, found):
    """Return the names of the fields in `found`, the Splits of `rank`, that were not measured."""
    names = {name for name in ("compute", "data")
             if not any(getattr(split, name) for split in found)}
    ddp = ddp_gradients(rank)
    if not ddp.get("timed", True):
        names |= {"compute", "exposed", "other"}
    if not ddp.get("engine", True) or not in_flight(rank):
        names.add("hidden")
    return names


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
