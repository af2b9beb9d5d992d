"""The command `mpitrain report RUN`: what came of a run, from the files it left.

    mpitrain report runs/a                  its metrics.jsonl, and the trace that it names
    mpitrain report runs/a --run-dir DIR    and what its launcher kept: failures, last activity

RUN is the directory with metrics.jsonl, or with a trace alone, or the run directory of a launch.
Nothing is asked of the ranks.
"""

import math
import os
import statistics
import time
from itertools import compress
from pathlib import Path

from mpitrain.cli.common.args import Parser
from mpitrain.cli.common.format import format_table
from mpitrain.cli.common.shared_run import is_shared_run
from mpitrain.cli.launcher import history, why
from mpitrain.cli.reports import curve, picture, read, repeats, restarts, shared_run, step_table
from mpitrain.cli.reports.starts import describe_starts, read_starts
from mpitrain.cli.reports.steps import BOOKKEEPING, ddp_gradients, splits
from mpitrain.cli.reports.summary import stream, summarize
from mpitrain.cli.reports.traffic import traffic
from mpitrain.errors import UsageError
from mpitrain.executors.watchdog import arrivals
from mpitrain.runtime import records
from mpitrain.runtime.preemption import lifecycle, outcome
from mpitrain.runtime.progress import duration, metric
from mpitrain.utils.traffic import Traffic, megabytes

SHOWN = 6   # rows of traffic, at most
LEAST_SHARE = 0.01  # of the bytes, for a row of traffic
SETTINGS = ("start", "settings")  # kinds of rows that may have a program's options and command
VERDICTS = {outcome.STOP: "stopped", outcome.REQUEUE: "to be requeued", outcome.FAILED: "failed",
            outcome.DIVERGED: "diverged"}


def main(argv):
    """Print the report; return the exit code. Raises UsageError."""
    parser = Parser(prog="mpitrain report", allow_abbrev=False, usage="%(prog)s RUN [options]",
                    description="Summarize a run from its metrics, trace and restarts.")
    parser.add_argument("run", help="the directory with its metrics.jsonl or its trace, or its "
                        "--run-dir, or that of a shared run")
    parser.add_argument("--trace", default="", metavar="DIR", help="the trace (default: the one "
                        "that metrics.jsonl names, RUN/trace, or RUN itself)")
    parser.add_argument("--run-dir", default="", metavar="DIR", help="the --run-dir of the "
                        "launch (default: RUN)")
    parser.add_argument("--picture", default="", metavar="FILE", help="draw loss and step time, "
                        "or which job of a shared run took part in which round, as .png or .svg")
    chosen = parser.parse(argv)
    if not os.path.isdir(chosen.run):
        raise UsageError(f"{chosen.run!r} is not a directory; give the one with metrics.jsonl")
    if is_shared_run(chosen.run) and not (chosen.trace or chosen.run_dir):
        print("\n".join(shared_run.report(chosen.run, chosen.picture)))
        return 0
    path = Path(chosen.run, "metrics.jsonl")
    summary = summarize(compress(stream(path), repeats.mask(stream(path))))
    rows, run_dir = summary.rows, chosen.run_dir or chosen.run
    directory = chosen.trace or trace_directory(chosen.run, rows)
    ranks = read.ranks(directory) if directory else []
    attempts, starts = history.read(run_dir, live=True), outcome.starts(run_dir)
    if not (rows or ranks or attempts or starts):
        raise UsageError(f"{chosen.run!r} holds neither metrics.jsonl nor a trace; a program "
                         f"writes the first by mpitrain.record({chosen.run!r}, step, loss=loss), "
                         f"and the second with MPITRAIN_TRACE={os.path.join(chosen.run, 'trace')}")
    if chosen.picture:
        traced = {split.step: split.total for rank in ranks[:1] for split in splits(rank)[1:]}
        curve.draw_picture(summary, traced, chosen.picture, [entry.start for entry in attempts])
    program_starts = read_starts(stream(path))
    end = program_starts[-1].end if program_starts else None
    ended, well = ending(rows, run_dir, last_start(rows, path, ranks, directory), end)
    restarted = restarts.describe(attempts, outcome.read_saved(run_dir)[0], time.time())
    if ranks and len(attempts) > 1:
        restarted.append("the figures from the trace cover only the last traced attempt")
    if not (rows or ranks or attempts):
        restarted = [f"started {len(starts)} time{'s' * (len(starts) > 1)}; no metrics.jsonl, no "
                     "trace, and no attempts, which `mpitrain launch --max-restarts` records"]
    lines = [*progress(summary), *validation(summary), *best(rows, chosen.run),
             *not_finite(summary), *sent(rows), *curves(summary),
             *ddp(ranks), *(step_table.describe(ranks) if ranks else exposed(summary)),
             *layout(ranks), *moved(ranks), *slowest(ranks), *rollbacks(rows),
             *describe_starts(program_starts), *restarted, *ended,
             *next_command(rows, directory, well)]
    print("\n".join(lines).lstrip("\n"))
    return 0


def metrics(path):
    """Return the objects in metrics.jsonl, [] without it; torn and others' lines are left out."""
    return list(stream(path))


def trace_directory(run, rows):
    """Return where the trace of the run lies, '' if it kept none."""
    named = [row.get("options", {}).get("trace") for row in rows if row["kind"] in SETTINGS]
    for place in (*reversed(named), os.path.join(run, "trace"), run):
        if place and any(Path(place).glob("rank-*.json")):
            return place
    return ""


def progress(rows):
    """Say how far it came and how fast."""
    summary = summarize(rows)
    starts = [row for row in summary.rows if row["kind"] == "start"]
    steps = [row for row in summary.rows if row["kind"] == "step"]
    lines = []
    if starts:
        last = starts[-1]
        lines.append(f"{last['ranks']} rank{'s' * (last['ranks'] != 1)} on "
                     f"{last['nodes']} node{'s' * (last['nodes'] != 1)}, "
                     f"{metric(last['parameters'])} parameters"
                     + (f"; started {len(starts)} times" if len(starts) > 1 else ""))
    if steps:
        last = f"step {steps[-1]['step']}"
        if "loss" in steps[-1]:
            last += f", loss {_number(steps[-1]['loss'])}"
        elif (shown := summary.main_metric) and shown.kind == "step":
            step, value = summary.last_point(shown)
            last += f", {shown.name} {_number(value)}"
            last += f" at step {step}" * (step != steps[-1]["step"])
        told = []
        seconds = [value for value, in summary.select("seconds_per_step") if math.isfinite(value)]
        if seconds:
            told.append(f"{1e3 * statistics.median(seconds):.1f} ms a step")
        unit = next((key for key in steps[-1] if key.endswith("_per_second")), "")
        rates = [value for value, in summary.select(unit) if math.isfinite(value)]
        if rates:
            told.append(f"{metric(statistics.median(rates))} {unit.removesuffix('_per_second')}/s")
        if told:
            last += ", median " + ", ".join(told)
        lines.append(last)
    return lines


def validation(summary):
    """Give the last value of each validation metric, in a line for each step."""
    by_step = {}
    for one in summary.metrics:
        if one.kind == "validation":
            step, value = summary.last_point(one)
            by_step.setdefault(step, []).append(f"{one.name} {_number(value)}")
    return [f"validation at step {step}: {', '.join(by_step[step])}" for step in sorted(by_step)]


def best(rows, run):
    """Say which model `Run.keep_best` has saved last. No resume or rollback takes that back."""
    found = [row for row in rows if row["kind"] == "best"]
    if not found:
        return []
    return [f"best value {_number(found[-1].get('value'))} at step {found[-1].get('step', '?')}, "
            f"saved in {os.path.join(run, 'best')}"]


def rollbacks(rows):
    """List the newest rollbacks, with their causes."""
    found = [f"back to step {row.get('step', '?')}: {row.get('why', '?')}"
             for row in rows if row["kind"] == "rollback"]
    if not found:
        return []
    lines = ["", f"{len(found)} rollback{'s' * (len(found) > 1)}", *found[-restarts.SHOWN:]]
    if len(found) > restarts.SHOWN:
        lines.append(f"and {len(found) - restarts.SHOWN} earlier: see metrics.jsonl")
    return lines


def not_finite(summary):
    """Say for each metric that was NaN or infinite when that began, and whether it lasted."""
    lines = []
    for one, steps in summary.not_finite().items():
        last_step, last_value = summary.last_point(one)
        end = f"; finite at step {last_step}" if math.isfinite(last_value) else ""
        lines.append(f"{one.label}: not finite in {len(steps)} record{'s' * (len(steps) > 1)}, "
                     f"first at step {steps[0]}{end}")
    return lines


def sent(rows):
    """Say what its compressor or synchronizer did, if the program has recorded it."""
    told = next((row["traffic"] for row in reversed(rows)
                 if row.get("traffic") and isinstance(row["traffic"], dict)), None)
    names = *Traffic._fields, "other", "total_off_node"
    return [str(Traffic(**{name: told.get(name) or 0 for name in names}))] if told else []


def curves(rows):
    """Return a drawing of the loss, and of whatever else the program has recorded by step."""
    summary = summarize(rows)
    lines = []
    for one in summary.results:
        if drawn := curve.draw(one.label, dict(summary.points(one))):
            lines += ["", *drawn]
    return lines


def exposed(rows):
    """Say what metrics.jsonl alone tells of waiting."""
    summary = summarize(rows)
    steps = summary.select("exposed_per_step", "seconds_per_step")
    shares = [waited / seconds for waited, seconds in steps if seconds > 0 and waited >= 0]
    if not shares:
        return []
    share = statistics.median(shares)
    return ["", f"exposed communication {100 * share:.1f} % of a step on rank 0; for a full "
            "breakdown, record a trace (MPITRAIN_TRACE=DIR)"]


def ddp(ranks):
    """Describe the gradients of a DistributedDataParallel program."""
    found = ddp_gradients(ranks[0]) if ranks else {}
    if not found:
        return []
    lines = ["", f"DistributedDataParallel on {ranks[0].size} rank{'s' * (ranks[0].size > 1)}, "
             f"{megabytes(found['nbytes'], 2)} MB of gradients"]
    if "traffic" in ranks[0].facts:  # of mt.register_compression or mt.register_synchronizer
        noted = ranks[0].facts["traffic"]
        sizes = Traffic(*noted["nbytes"], 0, 0, 0, other=noted.get("other", 0))
        lines.append(f"up to its last recorded step, rank {ranks[0].rank} {sizes}")
        totals = [split.without_saves for split in splits(ranks[0])[1:]]
        if totals:  # a median hides local SGD
            lines.append(f"mean step {1e3 * statistics.fmean(totals):.2f} ms")
    elif found["reductions"] > 1:
        lines.append(f"gradients are reduced {found['reductions']} times per step; run all but "
                     "the last micro-batch under model.no_sync()")
    return lines


def layout(ranks):
    """Say how gradients travelled once the first steps had shown what is fastest."""
    found = next((rank.facts["layout"] for rank in ranks if "layout" in rank.facts), None)
    if found is None:
        return []
    tried = "; ".join(f"{schedule} in {buckets}: {1e3 * seconds:.2f} ms"
                      for schedule, buckets, seconds in found["tried"])
    return ["", f"gradients were reduced with schedule {found['schedule']} in {found['buckets']} "
            f"bucket{'s' * (found['buckets'] != 1)} ({megabytes(found['nbytes'], 2)} MB in total)"
            + (f", autotuned in the first steps ({tried})" if tried else "")]


def moved(ranks):
    """Return a row for each way in which rank 0, or the first there is, moved many bytes."""
    if not ranks:
        return []
    hosts = len({rank.host for rank in ranks})
    found = traffic(ranks[0], hosts)
    if not found:
        return ["", f"communication of rank {ranks[0].rank}: not measured; no collective "
                "used mpitrain's backend"]
    found = [one for one in found if not one.lane.endswith(BOOKKEEPING)]
    total = sum(one.nbytes for one in found)
    if not total:
        return []
    names = {f"world {lane}": name for lane, name in picture.LANES.items()}
    rows = [(names.get(one.lane, one.lane.removeprefix("world ")), one.collective, one.link,
             one.algorithm.replace(" through slots", ""), one.operations, megabytes(one.nbytes, 2),
             _rate(one.nbytes, one.seconds))
            for one in found[:SHOWN] if one.nbytes >= LEAST_SHARE * total]
    head = "channel", "collective", "through", "algorithm", "calls", "MB", "GB/s"
    return ["", f"traced communication of rank {ranks[0].rank}",
            format_table([head, *rows], "<<<<")]


def _rate(nbytes, seconds):
    """Return GB/s, with at least two significant digits."""
    if not seconds:
        return ""
    rate = nbytes / seconds / 1e9
    return f"{rate:.{max(2, 1 - math.floor(math.log10(rate)))}f}"


def slowest(ranks):
    """Say which rank the others wait for, if there is one."""
    every = [{split.step: split for split in splits(rank)[1:]} for rank in ranks]
    common = sorted(set.intersection(*map(set, every))) if every else []
    if len(every) < 2 or len(common) < arrivals.FEWEST:
        return []
    if not ddp_gradients(ranks[0]).get("timed", True):
        return []
    waits = [[found[step].exposed for step in common] for found in every]
    typical = statistics.median(every[0][step].total for step in common)
    found = arrivals.slowest(waits, typical)
    if found is None:
        return ["", "no straggler: no rank is consistently the last to reach a collective"]
    number = ranks[found.rank].rank
    return ["", arrivals.describe(found._replace(rank=number)) + f" (on {ranks[found.rank].host})"]


def last_start(rows, path, ranks, directory):
    """Return a time by which the program's last start had begun, 0 if nothing tells.

    `rows` are from the file `path`, and `ranks` from `directory`. A file's own time is a bound, in
    case the clock of a rank is ahead of the file server's.
    """
    times = [0]
    if rows:
        recorded = rows[-1].get("first_record_time", rows[-1].get("time"))
        if type(recorded) in (int, float):
            times.append(min(recorded, _modified(path)))
    if ranks:
        file = Path(directory, f"rank-{ranks[0].rank}.json")
        times.append(min(ranks[0].facts["run"].get("time", 0), _modified(file)))
    return max(times)


def _modified(path):
    try:
        return os.path.getmtime(path)
    except OSError:
        return 0


def ending(rows, run_dir, started=0, end=None):
    """Return lines on how it ended, and whether it did so in order.

    `started`: see `last_start`. `end`: the row that has ended the last start; others may follow it.
    """
    failures = sorted(records.failures(run_dir).values(), key=lambda failure: failure.time)
    last = end or (rows[-1] if rows else {"kind": "none"})
    left = outcome.read(run_dir)
    is_stale = left is not None and started > _modified(Path(run_dir, outcome.OUTCOME))
    if is_stale:  # a launch with another run directory has continued the run
        left, failures = None, []
    if left is not None and left.verdict == outcome.STOP and left.why == lifecycle.STOPPING:
        return ["", "ended: stopped on request"], False
    if left is not None and left.verdict != outcome.DONE:
        return ["", f"ended: {VERDICTS[left.verdict]}" + f"; {left.why}" * bool(left.why)], False
    if failures:
        return ["", *(f"failed: rank {f.rank} on {f.host}: {f.kind}: {f.message}"
                      for f in failures[:3])], False
    if last["kind"] == "summary" and "launch" in last:  # it counts the last attempt only
        return ["", f"ended: done at step {last.get('step', '?')}"], True
    if last["kind"] == "summary":
        return ["", f"ended: done, {last['steps']} steps in {duration(last['seconds'])}"], True
    if last["kind"] == "stopped":
        return ["", f"ended: stopped on request and saved, after step {last['step']}"], False
    if last["kind"] == "finished":
        return ["", f"ended: finished at step {last.get('step', '?')}"], True
    if last["kind"] == "diverged":
        return ["", f"ended: diverged; {last.get('why', '?')}"], False
    if left is not None:
        return ["", "ended: done"], True
    if not any(row["kind"] == "start" for row in rows):  # by `mpitrain.record`, which says no more
        return [], True
    lines = ["", f"ended: unknown; the last record is of kind {last['kind']!r}, step "
             f"{last.get('step', '?')}: the run is still going or was killed"]
    if os.path.isdir(os.path.join(run_dir, "pages")) and not is_stale:
        lines += why.report(run_dir)
    return lines, False


def next_command(rows, directory, well):
    """Say what to do next: go on, or look closer."""
    commands = [row["command"] for row in rows if row["kind"] in SETTINGS and "command" in row]
    if not well and commands:
        return [f"to resume: {commands[-1]}"]
    if directory:
        return [f"for a timeline: mpitrain trace merge {directory}"]
    return []


def _number(value):
    if value is None:
        return "not finite"
    if type(value) not in (int, float):
        return str(value)
    return f"{value:.3g}" if 0 < abs(value) < 0.01 else f"{value:.3f}"
