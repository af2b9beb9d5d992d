"""`mpitrain bench recovery`: the time from a killed rank to the next step, and a snapshot's cost.

This module has the options and the report. `recovery_jobs` runs the launchers, whose ranks run
`recovery_loop`. The ranks that time snapshots run `snapshot_cost`.
"""

import contextlib
import json
import random
import shlex
import signal
import sys
import tempfile
from argparse import Namespace
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from mpitrain.cli.bench import recovery_jobs
from mpitrain.cli.bench.provenance import local_provenance
from mpitrain.cli.bench.recovery_jobs import CONTENDERS, PHASES, Job, JobFailed, Kill
from mpitrain.cli.common.args import (
    BenchParser,
    check_at_least,
    check_output_file,
    check_writable_folder,
    parse_names,
)
from mpitrain.cli.common.statistics import interval, median, quartiles, ratios
from mpitrain.cli.launcher.command import find_mpi
from mpitrain.cli.launcher.ranks import in_ranks
from mpitrain.errors import UsageError
from mpitrain.runtime import launch
from mpitrain.utils import resources

Recoveries = Mapping[str, Sequence[Mapping[str, float]]]  # contender: seconds by phase, per kill


def check(argv: list[str]) -> Namespace:
    """Return the options of `mpitrain bench recovery ...`, or raise UsageError."""
    parser = BenchParser(
        "recovery",
        "Kill a rank and time the restart, on this host. Then time the snapshots of "
        "jobs/train_text.py.",
    )
    add = parser.add_option
    parser.add_argument("-n", "--ranks", type=int, default=2, help="ranks of each job")
    add(
        "--contenders",
        ",".join(CONTENDERS),
        "mpitrain restarts from snapshots; standby is the same with --standby; torchrun runs DDP "
        "over gloo with torch.distributed.checkpoint",
    )
    add("--kills", 7, "kills of each contender; 0 to time only snapshots")
    add("--every", 10, "steps between saves")
    add("--width", 128, "width of the model in the jobs that are killed, a multiple of 8")
    add("--seed", 1, "seed for the steps and ranks that are killed")
    add("--pairs", 100, "pairs of blocks with and without a snapshot; 0 to time only restarts")
    add("--block", 2, "steps in a block, which must outlast all work of a snapshot")
    add("--dir", "/dev/shm", "storage for the snapshots and for torch's checkpoints")
    add("--json", "", "file for all samples")
    options = parser.parse(argv)
    options.contenders = list(
        dict.fromkeys(parse_names("contender", options.contenders, CONTENDERS))
    )
    _check_values(options)
    return options


def _check_values(options: Namespace) -> None:
    check_at_least(options, ranks=2, kills=0, every=1, width=8, pairs=0, block=1)
    if options.width % 8:
        raise UsageError(f"--width={options.width}: give a multiple of 8")
    if not options.contenders:
        raise UsageError(f"--contenders is empty: give some of {', '.join(CONTENDERS)}")
    if not options.kills and not options.pairs:
        raise UsageError("--kills=0 and --pairs=0 leave nothing to time: raise one")
    check_writable_folder("--dir", options.dir)
    check_output_file("--json", options.json)
    if resources.example_folder() is None:
        raise UsageError("jobs/train_text.py is missing from this installation; reinstall mpitrain")
    allocation = launch.allocation()
    if in_ranks() or allocation.nodes > 1 or not allocation.here:
        raise UsageError(
            "recovery starts its own ranks on this host: run it without a launcher, and under "
            "Slurm on the node of a one-node job"
        )


def main(argv: list[str]) -> int:
    """Run the jobs and print the report; return the exit code."""
    options = check(argv)
    find_mpi()  # loads MPI without initializing it
    measured = local_provenance(options.ranks, ["mpitrain", "bench", *map(shlex.quote, argv)])
    print(f"{measured['when']}: {measured['how']}\non {measured['where']}", flush=True)
    report: dict[str, Any] = {"measured": measured, "options": vars(options)}
    # The storage is memory by default, so it must be removed at a time limit too.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        with tempfile.TemporaryDirectory(prefix="mpitrain-bench-", dir=options.dir) as name:
            storage = Path(name).absolute()
            if options.kills:
                report["recoveries"], report["losses"] = _time_recoveries(options, storage)
                print(f"\n{format_recoveries(report['recoveries'])}", flush=True)
            if options.pairs:
                report["snapshots"] = recovery_jobs.time_snapshots(options, storage)
                print(f"\n{format_snapshots(report['snapshots'], options.block, options.every)}")
    except JobFailed as error:
        print(f"mpitrain bench recovery: {error}", file=sys.stderr)
        return 1
    if options.json:
        Path(options.json).write_text(json.dumps(report) + "\n")
    return 0


def plan_kills(count: int, every: int, size: int, seed: int) -> list[Kill]:
    """Return `count` kills, one in each interval between saves but the first."""
    rng = random.Random(seed)
    return [
        Kill(step=saved + rng.randint(1, every), rank=rng.randrange(size), saved=saved)
        for saved in range(every, every * count + 1, every)
    ]


def _time_recoveries(options: Namespace, storage: Path) -> tuple[Recoveries, dict[str, Any]]:
    """Return the recoveries, and rank 0's loss in the first step after each."""
    with contextlib.ExitStack() as stack:
        jobs = [stack.enter_context(Job(name, options, storage)) for name in options.contenders]
        for job in jobs:
            job.wait_until_idle()
        kills = plan_kills(options.kills, options.every, options.ranks, options.seed)
        for turn, kill in enumerate(kills):
            first = turn % len(jobs)
            for job in jobs[first:] + jobs[:first]:
                job.recover_from(kill)
    return {job.name: job.recoveries for job in jobs}, {job.name: job.losses for job in jobs}


def format_recoveries(recoveries: Recoveries) -> str:
    """Return the table of medians. A ratio is the median over the kills, which all share."""
    totals = {name: [sum(kill.values()) for kill in kills] for name, kills in recoveries.items()}
    columns = "{:<9} {:>7} {:>11} {:>11} {:>11}" + " {:>10}" * len(PHASES)
    lines = [
        "seconds from SIGKILL of a rank to the next step completed on all ranks, median of "
        f"{len(next(iter(totals.values())))} kills",
        columns.format("", "seconds", "quartiles", "/ torchrun", "95 %", *PHASES),
    ]
    for name, kills in recoveries.items():
        ratio = ["-", "-"]
        if name != "torchrun" and "torchrun" in totals:
            paired = ratios(totals[name], totals["torchrun"])
            ratio = [f"{median(paired):.2f}", "{:.2f} {:.2f}".format(*interval(paired))]
        spread = "{:.2f} {:.2f}".format(*quartiles(totals[name]))
        phases = [f"{median(kill[phase] for kill in kills):.2f}" for phase in PHASES]
        lines.append(columns.format(name, f"{median(totals[name]):.2f}", spread, *ratio, *phases))
    return "\n".join(lines)


def format_snapshots(seconds: Mapping[str, Sequence[float]], block: int, every: int) -> str:
    """Return what a snapshot adds to `every` steps, from blocks of `block` steps."""
    step = median(seconds["without"]) / block
    added = [a - b for a, b in zip(seconds["with"], seconds["without"], strict=True)]
    percent = [100 * more / (every * step) for more in added]
    low, high = interval(percent)
    return (
        f"a snapshot every {every} steps costs jobs/train_text.py {median(percent):.2f} % "
        f"(95 %: {low:.2f} .. {high:.2f}; mean {fmean(percent):.2f}; {len(added)} pairs)\n"
        f"a step takes {1e3 * step:.1f} ms; a snapshot adds {1e3 * median(added):.1f} ms, and "
        f"its call takes {1e3 * median(seconds['call']):.1f} ms"
    )
