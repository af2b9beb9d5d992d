"""A step drawn as bars, `mpitrain simulate step --draw`: when each layer computes and travels.

Each layer is a bucket of its own and has a digit, 1 for the first, 0 for all without gradients;
priority cuts it into parts of 4 MiB. The step begins with backward and goes on to the end of the
next forward: that is where the schedules differ. It decides nothing; the numbers are those of
`clock`.
"""

from mpitrain.cli.perfmodel import clock
from mpitrain.errors import UsageError

COLUMNS = 78  # of the longest bar
DIGITS = "123456789abcdefghijklmnopqrstuvwxyz"
NONE = "0"    # the digit of what has no gradient


def draw(profile, schedules, price):
    """Return the drawing of a step of `profile` under each schedule, all on one scale.

    price: (collective, nbytes) -> seconds. Raises UsageError for more layers than there are digits.
    """
    if len(profile.gradients()[0]) > len(DIGITS):
        raise UsageError(f"{profile.name} has {len(profile.gradients()[0])} gradients: at most "
                         f"{len(DIGITS)} can be drawn; try --profile six")
    steps = {name: bars(profile, name, price) for name in schedules}
    longest = max(end for rows in steps.values() for row in rows.values() for _, _, end in row)
    lines = []
    for name, rows in steps.items():
        seconds = max(end for _, _, end in rows["computing"])
        lines.append(f"{name}, {1e3 * seconds:.0f} ms")
        lines += [f"  {row:<15}{_bar(spans, COLUMNS / longest)}" for row, spans in rows.items()]
    return "\n".join(lines)


def bars(profile, schedule, price):
    """Return {row: [(digit, start, end)]}: what computes, and what travels, in a step. Pure."""
    ready, nbytes, _ = profile.gradients()
    count = len(nbytes)
    sent = clock.travels(schedule, [*ready, profile.backward], [*nbytes, clock.FLAG * count],
                         profile.backward, price)
    sent = [(bucket, start, end) for bucket, start, end in sent if bucket < count]
    arrived = [max(end for bucket, _, end in sent if bucket == b) for b in range(count)]
    rows = {"computing": [], "all-reduce": _named(sent, count)}
    if schedule == "dear":
        begin = max(profile.backward, *arrived)
        arrived = clock.gathered(begin, nbytes, price)
        starts = [begin, *arrived[:0:-1]]  # the one before it in the order of travel has ended
        gathers = list(zip(reversed(range(count)), starts, reversed(arrived), strict=True))
        rows = {"computing": [], "reduce-scatter": _named(sent, count),
                "all-gather": _named(gathers, count)}
    begin = profile.backward
    if schedule not in clock.LATE:
        begin = max(begin, *arrived)
    rows["computing"] = _computing(profile, arrived, begin)
    return rows


def _computing(profile, arrived, begin):
    """Return the bars of backward, and of the next forward, which waits for what has arrived, and
    for `begin`.
    """
    digits = iter(DIGITS)
    layers = [(next(digits) if layer.nbytes else NONE, layer) for layer in profile.layers]
    due = dict(zip(DIGITS, reversed(arrived), strict=False))
    spans, now = [], 0.0
    for digit, layer in reversed(layers):
        spans.append((digit, now, now + layer.backward))
        now += layer.backward
    now = begin
    for digit, layer in layers:
        start = max(now, due.get(digit, now))
        now = start + layer.forward
        spans.append((digit, start, now))
    return spans


def _named(spans, count):
    """Name buckets by their layers: bucket 0 is the last one."""
    return [(DIGITS[count - 1 - bucket], start, end) for bucket, start, end in spans]


def _bar(spans, scale):
    """Draw spans, none of which overlap, on one line; a dot is a column in which nothing is."""
    bar = []
    for digit, start, end in spans:
        bar += "." * (round(start * scale) - len(bar))
        bar += digit * (round(end * scale) - len(bar))
    return "".join(bar)
