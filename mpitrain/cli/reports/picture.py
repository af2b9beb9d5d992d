"""A picture of one step: what every rank computed, what travelled meanwhile, who waited."""

from mpitrain.cli.common.plotting import finish, pyplot
from mpitrain.cli.reports import steps
from mpitrain.errors import UsageError

COLORS = {"data": "tab:olive", "forward": "tab:green", "backward": "tab:blue",
          "optimizer": "tab:purple", "checkpoint": "tab:brown", "wait": "tab:red",
          "copy": "tab:cyan"}
TRAVELS, AWAITS = "tab:orange", "moccasin"
MEANING = {"data": "data loading", "wait": "program waits for a collective",
           "copy": "copying gradients", TRAVELS: "collective transfers data",
           AWAITS: "collective waits for other ranks"}
LANES = {"buckets": "gradients", "verbs": "program's collectives", "torch": "torch.distributed"}


def draw(ranks, number, path):
    """Draw step `number` (0: one of median length) of `ranks`, on one clock, into `path`.

    Raises UsageError if no such step was recorded.
    """
    plots = pyplot("--picture")
    from matplotlib import patches

    begin, end, number = window(ranks, number)
    complete = all_have_come(ranks)
    bars = [row for rank in ranks for row in rows(rank, begin, end)]
    figure, axes = plots.subplots(figsize=(11, 2 + 0.35 * len(bars)), layout="constrained")
    for height, (_, spans) in enumerate(bars):
        for span in sorted(spans, key=lambda span: span.begin):  # a closure runs inside `step`
            for left, right, color in pieces(span, complete):
                left, right = max(left, begin), min(right, end)
                waits = span.name == "wait"
                if right > left:
                    axes.barh(height, 1e3 * (right - left), left=1e3 * (left - begin),
                              height=0.45 if waits else 0.8, edgecolor="white", linewidth=0.3,
                              color=color, zorder=3 if waits else 2)
    axes.set_yticks(range(len(bars)), [name for name, _ in bars])
    axes.invert_yaxis()
    hosts = list(dict.fromkeys(rank.host for rank in ranks))
    where = ", ".join(hosts[:4]) + (", ..." if len(hosts) > 4 else "")
    axes.set(xlabel="milliseconds", xlim=(0, 1e3 * (end - begin)), title=f"Step {number} since "
             f"the program last started, on {ranks[0].size} ranks ({where})")
    figure.legend(handles=[patches.Patch(color=color, label=MEANING.get(name, name))
                           for name, color in {**COLORS, TRAVELS: TRAVELS, AWAITS: AWAITS}.items()],
                  loc="outside lower center", ncol=5, fontsize="small")
    finish(figure, path)


def all_have_come(ranks):
    """Return {(lane, place): when the last rank began} of all that travels."""
    found = {}
    for rank in ranks:
        for span in rank.spans:
            if "place" in span.about and span.track != steps.PROGRAM:
                which = span.about["lane"], span.about["place"]
                found[which] = max(found.get(which, span.begin), span.begin)
    return found


def pieces(span, complete):
    """Return [(begin, end, color)]: nothing travels before the last rank has begun. Pure."""
    if span.name in COLORS:
        return [(span.begin, span.end, COLORS[span.name])]
    come = complete.get((span.about.get("lane"), span.about.get("place")), span.begin)
    come = min(come, span.end)
    return [(span.begin, come, AWAITS), (come, span.end, TRAVELS)]


def window(ranks, number):
    """Return (begin, end, number) of the step: from the first rank's begin to the last's end."""
    by_number = [{span.about["step"]: span for span in rank.on("steps")} for rank in ranks]
    common = sorted(set.intersection(*map(set, by_number)))
    if number and number not in common:
        raise UsageError(f"--step={number}: not recorded on all ranks; "
                         + (f"{common[0]} to {common[-1]} are, with gaps" if common
                            else "no step is"))
    if not common:
        raise UsageError("no step was recorded on all ranks: steps are recorded for a "
                         "DistributedDataParallel model and for a DistributedOptimizer")
    if not number:
        ordered = sorted(common[1:] or common,
                         key=lambda step: by_number[0][step].end - by_number[0][step].begin)
        number = ordered[len(ordered) // 2]
    spans = [found[number] for found in by_number]
    return min(span.begin for span in spans), max(span.end for span in spans), number


def rows(rank, begin, end):
    """Return [(label, spans)] of one rank: the program, then each track on which things travel.

    Not mpitrain's own flags, a few bytes a step.
    """
    found = []
    for track in dict.fromkeys(span.track for span in rank.spans):
        spans = [span for span in rank.on(track) if span.end > begin and span.begin < end
                 and (track != steps.PROGRAM or span.name in COLORS)]
        lane, _, place = track.removeprefix("world ").partition(": ")
        if spans and track != "steps" and not lane.endswith(steps.BOOKKEEPING):
            beside = " (concurrent)" if place not in ("", "0") else ""
            found.append((f"rank {rank.rank}: {LANES.get(lane, lane)}{beside}", spans))
    return found
