"""Writes the report's lines on where the time of the traced steps went, and on the saves."""

from collections.abc import Sequence
from statistics import median

from mpitrain.cli.common.format import format_table
from mpitrain.cli.reports import steps
from mpitrain.cli.reports.read import Rank

COLUMNS = ("step", "compute", "exposed", "data", "other", "hidden")
NO_STEPS = (
    "no steps recorded: it takes two steps of a DistributedDataParallel model or a "
    "DistributedOptimizer"
)


def describe(ranks: Sequence[Rank]) -> list[str]:
    """Return a table with a row for each rank and the columns that were measured."""
    rows: list[dict[str, str]] = []
    traced: list[steps.Split] = []
    notes = []
    for rank in ranks:
        if found := steps.splits(rank)[1:]:  # the first step learns the order of the gradients
            rows.append(_row(rank, found))
            traced += found
        else:
            notes.append(f"rank {rank.rank}: {NO_STEPS}")
    if not rows:
        return ["", NO_STEPS]
    head = [name for name in ("median ms", "traced", *COLUMNS) if any(name in row for row in rows)]
    table = format_table([head, *([row.get(name, "n/a") for name in head] for row in rows)])
    return ["", table, *_legend(head, traced), *notes, *_saves(ranks)]


def _row(rank: Rank, found: Sequence[steps.Split]) -> dict[str, str]:
    row = {"median ms": f"rank {rank.rank}", "traced": str(len(found))}
    for name in set(COLUMNS) - steps.unmeasured(rank, found):
        field = "without_saves" if name == "step" else name
        row[name] = f"{1e3 * median(getattr(split, field) for split in found):.2f}"
    return row


def _legend(head: Sequence[str], traced: Sequence[steps.Split]) -> list[str]:
    if "exposed" not in head:
        return ["compute and communication were not measured: with NCCL, the host does not wait"]
    # A ratio of sums: with local steps, the median step does not communicate.
    seconds = sum(split.without_saves for split in traced)
    share = sum(split.exposed for split in traced) / seconds if seconds else 0.0
    waiting = f"exposed: waiting for communication, {100 * share:.1f} % of the traced time"
    if "hidden" in head:
        waiting += "; hidden: overlapped communication"
    if "data" in head:
        return [waiting]
    return [waiting, 'other: includes data loading, which trace.span("data") would separate']


def _saves(ranks: Sequence[Rank]) -> list[str]:
    """Describe the saves of the rank that spent the most time in them."""
    rank = max(ranks, key=lambda rank: steps.length(steps.saves(rank)))
    saves = steps.saves(rank)
    if not (seconds := steps.length(saves)):
        return []
    count = f"{len(saves)} save{'s' * (len(saves) > 1)}"
    if not rank.facts["run"].get("all_saves"):  # an older trace
        return [f"{count} in the traced steps took {seconds:.2f} s"]
    moments = [saves[0][0], saves[-1][1], *(step.end for step in rank.on("steps"))]
    share = seconds / (max(moments) - min(moments))
    return [f"{count} took {seconds:.2f} s, {100 * share:.1f} % of the time since the first step"]
