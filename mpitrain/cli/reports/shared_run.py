"""Shows which job took part in which round of a shared run, as a table and as a picture."""

from typing import Any

from mpitrain.cli.common import plotting, shared_run
from mpitrain.cli.common.format import format_table
from mpitrain.shared_run.decisions import join_ranges

WIDTH, MAX_LABELS = 50, 40  # columns of the table's timeline; job names in the picture
Jobs = dict[str, dict[int, int]]  # samples by job and round; 0 if the delta was left out


def report(path: str, picture: str) -> list[str]:
    """Return the report's lines, and draw into the file `picture`, if given."""
    lines, verdicts = shared_run.read(path)
    jobs, reasons = Jobs(), []
    for verdict in verdicts:
        for job, work in verdict.counted.items():
            jobs.setdefault(job, {})[verdict.round] = work["samples"]
        for job, reason in verdict.left_out.items():
            jobs.setdefault(job, {})[verdict.round] = 0
            reasons.append(f"round {verdict.round} left out the delta of {job}: {reason}")
    if not jobs:
        return lines + ["nothing to draw yet"] * bool(picture)
    rounds = verdicts[-1].round + 1
    rows = [("job", f"rounds 0 to {rounds - 1} (# counted, x left out)", "rounds", "samples")]
    for job, samples in jobs.items():
        marks = ["."] * min(rounds, WIDTH)
        for number in sorted(samples, key=lambda number: -samples[number]):  # an x covers a #
            marks[number * len(marks) // rounds] = "#" if samples[number] else "x"
        counted = [count for count in samples.values() if count]
        rows.append((job, "".join(marks), str(len(counted)), f"{sum(counted):,}"))
    if picture:
        plotting.finish(draw(jobs, plotting.pyplot("--picture", picture)), picture)
    return [*lines, "", format_table(rows, "<<"), *reasons]


def draw(jobs: Jobs, pyplot: Any) -> Any:
    """Return a matplotlib figure with one row for each job."""
    inches = 9, 1.4 + 0.22 * min(len(jobs), MAX_LABELS)
    figure, axes = pyplot.subplots(figsize=inches, layout="constrained")
    for row, samples in enumerate(jobs.values()):
        spans = join_ranges((number, number + 1) for number in samples if samples[number])
        bars = axes.broken_barh([(a - 0.5, b - a) for a, b in spans], (row - 0.35, 0.7), color="C0")
        left_out = [number for number in samples if not samples[number]]
        crosses = axes.plot(left_out, [row] * len(left_out), "C3x")
    stride = 1 + (len(jobs) - 1) // MAX_LABELS
    axes.set_yticks(range(0, len(jobs), stride), list(jobs)[::stride])
    axes.set(xlabel="round", ylabel="job", ylim=axes.get_ylim()[::-1])
    axes.locator_params("x", integer=True, min_n_ticks=1)
    figure.legend([bars, *crosses], ["counted", "left out"], loc="outside upper right", ncol=2)
    return figure
