"""The command `mpitrain compare`: what methods do to the loss, what they send, how long it takes.

    mpitrain compare                                       every method, on 4 ranks
    mpitrain compare --methods 'int8,local_sgd(every=32),local_sgd+int8' -n 8 --plot methods.png
    mpitrain compare --task digits -n 2..32 --links "1 Gbit/s, 50 us" --plot methods.png

All ranks of a run live in one process, and run the product's own code, with the same samples for
every method. How long a step takes on a link says the clock of `mpitrain advise`, or --seconds, if
it was measured.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import cache, partial
from statistics import mean
from typing import Any, NamedTuple

from mpitrain.cli.common import method_spec
from mpitrain.cli.common.format import format_size
from mpitrain.cli.compare import grid, plots, step_time, tables, time_to_loss
from mpitrain.cli.compare.options import TASKS, parsed
from mpitrain.cli.compare.pool import Crew
from mpitrain.cli.compare.runs import Runs
from mpitrain.cli.compare.train import Run, Task, trained


class Found(NamedTuple):
    """What came of one number of ranks."""

    runs: dict[str, list[Run]]  # by method
    seconds: dict[str, list[float]]  # by link: of a step of each method
    timed: dict[str, list[Run]]  # what is drawn against time: longer runs, if there are some


def main(argv: Sequence[str]) -> int:
    """Train with each method, print tables, and draw a picture if asked; return the exit code."""
    chosen = parsed(argv)
    runs = Runs(chosen.runs)
    try:
        with Crew(runs, train) as crew:
            compare(crew, chosen)
    except KeyboardInterrupt:
        print(
            "\nmpitrain: interrupted; "
            + (
                f"{chosen.runs} keeps what was trained: the same command goes on from there"
                if chosen.runs
                else "--runs FILE keeps what was trained, for the next time"
            ),
            file=sys.stderr,
        )
        return 130
    return 0


def compare(crew: Crew, chosen: Any) -> None:
    """Do it, for options that were checked."""
    task = TASKS[chosen.task](chosen.batch, chosen.sizes[0], chosen.width, chosen.context)
    if chosen.links:  # before the crew fills the cores: a step may be timed
        chosen.step = step_time.profile(chosen.profile, task)
    crew.begin(
        [
            asked(chosen, size, name, chosen.steps, seed)
            for size in chosen.sizes
            for name in chosen.options
            for seed in range(chosen.seeds)
        ]
    )
    found = {size: on(size, crew, chosen) for size in chosen.sizes}
    methods = {size: one.runs for size, one in found.items()}
    if len(found) > 1:
        print(tables.tables(methods, task.unit))
    if chosen.links:
        print(
            f"\n# {chosen.steps} steps; {chosen.step.name} computes "
            f"{1e3 * (chosen.step.forward + chosen.step.backward):.1f} ms in each"
        )
        print(
            tables.times(methods, {size: one.seconds for size, one in found.items()}, chosen.steps)
        )
    if chosen.plot and len(chosen.options) > plots.FEW:
        grid.draw(methods, {size: one.seconds for size, one in found.items()}, task, chosen)
    elif chosen.plot:
        plots.draw(methods, found[chosen.sizes[-1]], task, chosen)


def asked(chosen: Any, size: int, method: str, steps: int, seed: int) -> dict[str, Any]:
    """Return what a run is to be. Files of runs may be older than some options."""
    return {
        "method": method,
        "steps": steps,
        "seed": seed,
        "ranks": size,
        **{name: getattr(chosen, name) for name in ("batch", "width", "context", "rate")},
        **({"task": chosen.task} if chosen.task != "text" else {}),
        **({"slow": chosen.slow} if chosen.slow > 1 else {}),
    }


def train(run: dict[str, Any]) -> Run:
    """Make the run that was `asked` for."""
    task = made(run.get("task", "text"), run["batch"], run["ranks"], run["width"], run["context"])
    return trained(
        task,
        method_spec.options(run["method"]),
        run["ranks"],
        run["steps"],
        run["seed"],
        run["rate"],
        run.get("slow", 1.0),
    )


@cache
def made(name: str, *sizes: int) -> Task:
    """Return a task, made once in each process."""
    task: Task = TASKS[name](*sizes)
    return task


def on(size: int, crew: Crew, chosen: Any) -> Found:
    """Train each method on `size` ranks, and print its row."""
    methods = chosen.options
    task = TASKS[chosen.task]

    def runs(name: str, steps: int) -> list[Run]:
        wanted = [asked(chosen, size, name, steps, seed) for seed in range(chosen.seeds)]
        if steps != chosen.steps:
            crew.begin(wanted)
        return [crew.get(one) for one in wanted]

    seeds = f"{chosen.seeds} seed{'s' * (chosen.seeds > 1)}"
    crew.say(
        f"# {size} ranks in one process, {chosen.steps} steps of {chosen.batch} samples "
        f"each, {seeds}; {task.unit} on held-out samples, min .. max\n"
        f"{'method':<28} {'loss':>7} {'':16} {'vs. first':>13} {'accuracy':>11} "
        f"{'bytes/step':>12} {'of dense':>9}"
    )
    found: dict[str, list[Run]] = {}
    for name in methods:
        found[name] = runs(name, chosen.steps)
        crew.say(line(name, found[name], next(iter(found.values())), chosen.steps))
    for name, options in methods.items():
        if hasattr(options.get("synchronizer"), "gap"):
            gap = options["synchronizer"].gap(size)
            print(
                f"# {name}: each exchange brings the replicas {100 * gap:.0f} % closer "
                f"(spectral gap {gap:.3f})"
            )
    seconds = chosen.timed | (
        step_time.seconds(chosen.links, chosen.step, methods, size, chosen.per_node, chosen.slow)
        if chosen.links
        else {}
    )
    if not (chosen.timed or chosen.as_good):
        return Found(found, seconds, found)
    target = mean(run.quality for run in next(iter(found.values())))
    reached = {
        name: time_to_loss.until(target, chosen.steps, found[name], partial(runs, name))
        for name in methods
    }
    print(time_to_loss.table(reached, seconds))
    return Found(found, seconds, {name: one.runs for name, one in reached.items()})


def line(name: str, runs: list[Run], first: list[Run], steps: int) -> str:
    """Return a row of the table."""
    losses = [run.quality for run in runs]
    gaps = [run.quality - other.quality for run, other in zip(runs, first, strict=True)]
    sent, dense = runs[0].sent[-1], runs[0].dense
    return (
        f"{name:<28} {mean(losses):7.3f} {f'{min(losses):.3f} .. {max(losses):.3f}':>16} "
        f"{mean(gaps):+13.3f} {tables.percent([run.accuracy for run in runs]):>11} "
        f"{format_size(int(sent / steps)):>12} {f'{100 * sent / dense:.1f} %' if dense else '-':>9}"
    )
