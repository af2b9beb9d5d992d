"""`mpitrain compare`: trains a small model with each method, and compares loss, bytes and time.

The ranks of a run are threads of one process. Step times are simulated, or given by --seconds.
"""

import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import product
from math import inf
from statistics import mean

from mpitrain import config
from mpitrain.cli.common import method_spec, optimizers
from mpitrain.cli.common.args import add_options, check_at_least
from mpitrain.cli.common.format import format_size
from mpitrain.cli.common.method_spec import DENSE
from mpitrain.cli.common.plotting import pyplot
from mpitrain.cli.compare import plots, step_time, tables, time_to_loss
from mpitrain.cli.compare.methods import check_method, default_methods, parse_method, with_optimizer
from mpitrain.cli.compare.plots import Results
from mpitrain.cli.compare.pool import RunCache, RunSpec, TrainingPool
from mpitrain.cli.compare.rate_search import Rate, best_rates
from mpitrain.cli.compare.tasks import TASKS, make_task
from mpitrain.cli.compare.train import TrainingResult, train_ranks
from mpitrain.cli.compare.worth import dense_sizes, worth_of
from mpitrain.cli.describe.step import sizes
from mpitrain.cli.perfmodel import network
from mpitrain.errors import UsageError

DESCRIPTION = "Train a small model with each method; compare loss, worth, bytes sent and time."
HELP = {
    "--task": "text: next-byte prediction on Python's language reference; digits: "
    "scikit-learn's handwritten digits, faster (default: %(default)s)",
    "--methods": "a list such as 'int8,local_sgd(every=16)+int8,sgd(lr=0.3)+top_k'; each joins a "
    f"compressor, a synchronizer and an optimizer ({', '.join(optimizers.TABLE)}) "
    "(default: %(default)s)",
    "--optimizer": "for methods without one of their own, such as 'adamw(betas=(0.6,0.95))'",
    "-n --ranks": "number of ranks: 4, or 2..32 for powers of two (default: %(default)s)",
    "--steps": "steps of each run (default: %(default)s)",
    "--batch": "samples per rank and step (default: %(default)s)",
    "--seeds": "runs of each method (default: %(default)s)",
    "--rate": "peak learning rate (default: the optimizer's usual one, which for adamw is 0.004, "
    "and 0.01 for digits)",
    "--tune": "give each method its best of 1, 3 and 9 times that rate, by the first seed; up to "
    "three more are tried while the best is the highest or lowest",
    "--width": "width of the model (default: %(default)s, which is 0.1 M parameters for text)",
    "--context": "bytes per text sample (default: %(default)s)",
    "--links LINK": "predict the time on a network such as '10 Gbit/s, 50 us'; may be repeated",
    "--profile": "with --links: use the layer times of this model (see mpitrain advise) (default: "
    "time the trained model on this machine)",
    "--per-node": "with --links: ranks per node (default: %(default)s)",
    "--slow": "make one rank a straggler whose steps take this many times as long",
    "--as-good": "with --links: also report the time to reach the loss of the first method",
    "--seconds LINK=S,S,...": "each method's measured step time on a link; implies --as-good",
    "--runs FILE": "cache the runs in this file, and train only those that are missing",
    "--plot FILE": "plot the loss against steps, bytes and, if known, time",
}
ROW = "{:<28} {:>7} {:>16} {:>13} {:>11} {:>12} {:>9} {:>6}"  # rows print as runs finish
EDGE = "*"  # marks a tuned rate that is the highest or lowest tried
Rates = dict[tuple[int, str], Rate]  # by number of ranks and method


def main(argv: Sequence[str]) -> int:
    args = parse(argv)
    try:
        with TrainingPool(RunCache(args.runs), train) as pool:
            compare(pool, args)
    except KeyboardInterrupt:
        saved = f"the finished runs are in {args.runs}: the same command resumes"
        hint = saved if args.runs else "use --runs FILE to keep finished runs"
        print(f"\nmpitrain: interrupted; {hint}", file=sys.stderr)
        return 130
    return 0


def make_parser() -> ArgumentParser:
    parser = ArgumentParser("mpitrain compare", description=DESCRIPTION)
    defaults = {"task": "text", "methods": ", ".join(default_methods()), "ranks": "4"}
    training = {"steps": 300, "batch": 8, "seeds": 3, "rate": 0.0, "width": 64, "context": 64}
    timing = {"links": [], "per_node": 1, "slow": 1.0, "as_good": False, "seconds": []}
    add_options(parser, HELP, **defaults, **training, **timing, tune=False)
    return parser


def parse(argv: Sequence[str]) -> Namespace:
    """Parse and validate the options before anything is trained."""
    args = make_parser().parse_args(argv)
    names = method_spec.split(args.methods)
    args.methods = {name: parse_method(with_optimizer(name, args.optimizer)) for name in names}
    args.options = {name: method.options for name, method in args.methods.items()}
    args.sizes = sizes(args.ranks)
    if not args.options or min(args.steps, args.seeds, args.batch, args.per_node) < 1:
        raise UsageError("give at least one method, rank, step, seed and sample")
    check_at_least(args, width=1, context=1)
    if not 0 <= args.rate < inf:
        raise UsageError(f"--rate={args.rate}: give a learning rate above 0, such as 0.004")
    config.check_choice("--task", args.task, TASKS)
    if args.plot:
        pyplot("--plot", args.plot)
    args.timed = time_to_loss.parse_seconds(args.seconds, len(args.options))
    if args.timed and len(args.sizes) > 1:
        raise UsageError(
            f"--ranks={args.ranks!r}: --seconds takes one number of ranks; try --links"
        )
    for text in args.links:
        network.parse_links(text)
    if not 1 <= args.slow < 1000:
        raise UsageError(f"--slow={args.slow}: give a slowdown factor from 1 to below 1000")
    if not args.links and (args.profile or args.per_node > 1):
        raise UsageError("--profile and --per-node need --links, such as '10 Gbit/s, 50 us'")
    if args.as_good and not (args.links or args.timed):
        raise UsageError(
            "--as-good reports a time, so it needs --links, such as '10 Gbit/s, 50 us'"
        )
    args.warnings = {name: check_method(name, method) for name, method in args.methods.items()}
    set_rates(args)
    return args


def set_rates(args: Namespace) -> None:
    """Set the rate of each run, including the dense ones that the worth is measured against."""
    args.methods.setdefault(DENSE, parse_method(with_optimizer(DENSE, args.optimizer)))
    check_method(DENSE, args.methods[DENSE])
    args.rates = {}
    for size in args.sizes:
        for key in *product(dense_sizes(size), [DENSE]), *product([size], args.options):
            method = args.methods[key[1]]
            rate = method.fixed_rate or args.rate or method.usual_rate or TASKS[args.task].rate
            args.rates[key] = Rate(rate)


def compare(pool: TrainingPool, args: Namespace) -> None:
    task = TASKS[args.task](args.batch, args.sizes[0], args.width, args.context)
    if args.links:  # time the model before the workers fill the cores
        args.step = step_time.get_profile(args.profile, task)
    if args.tune:
        args.rates |= tune_rates(pool, args)
    cases = product(args.rates, range(args.seeds))
    pool.submit([run_spec(args, size, name, args.steps, seed) for (size, name), seed in cases])
    results = {size: compare_at(size, pool, args) for size in args.sizes}
    runs = {size: result.runs for size, result in results.items()}
    seconds = {size: result.seconds for size, result in results.items()}
    if len(results) > 1:
        print(tables.result_tables(runs, task.unit))
    if args.links:
        compute = 1e3 * (args.step.forward + args.step.backward)
        print(f"\n# {args.steps} steps; {args.step.name} computes {compute:.1f} ms in each")
        print(tables.time_tables(runs, seconds, args.steps))
    if args.plot and len(args.options) > plots.COLORS:
        rows = {size: result.runs | result.references for size, result in results.items()}
        plots.draw_heat_map(rows, seconds, task, args)
    elif args.plot:
        plots.draw_curves(runs, results[args.sizes[-1]], task, args)


def tune_rates(pool: TrainingPool, args: Namespace) -> Rates:
    """Train the first seed at several peak learning rates, and return the best ones."""

    def final_losses(trials: list[tuple[tuple[int, str], float]]) -> list[float]:
        specs = [run_spec(args, *key, args.steps, 0) | {"rate": rate} for key, rate in trials]
        pool.submit(specs)
        return [pool.result(spec).final_loss for spec in specs]

    free = [key for key in args.rates if not args.methods[key[1]].fixed_rate]
    return best_rates({key: args.rates[key].value for key in free}, final_losses)


def run_spec(args: Namespace, size: int, method: str, steps: int, seed: int) -> RunSpec:
    rate, method = args.rates[size, method].value, with_optimizer(method, args.optimizer)
    spec = {"method": method, "steps": steps, "seed": seed, "ranks": size}
    spec |= {name: getattr(args, name) for name in ("batch", "width", "context")} | {"rate": rate}
    # Omitted at their defaults, so that --runs files without these keys still match.
    spec |= {"task": args.task} if args.task != "text" else {}
    return spec | ({"slow": args.slow} if args.slow > 1 else {})


def train(spec: RunSpec) -> TrainingResult:
    ranks = spec["ranks"]
    method = parse_method(spec["method"])
    slow = spec.get("slow", 1.0)
    task = make_task(spec.get("task", "text"), spec["batch"], ranks, spec["width"], spec["context"])
    steps, seed, rate = spec["steps"], spec["seed"], spec["rate"]
    return train_ranks(task, method.options, ranks, steps, seed, rate, slow, method.make_optimizer)


def compare_at(size: int, pool: TrainingPool, args: Namespace) -> Results:
    """Train each method on `size` ranks, and print its row."""
    _print_header(size, pool, args)
    dense = {ranks: _get_runs(pool, args, ranks, DENSE, args.steps) for ranks in dense_sizes(size)}
    references = {DENSE: dense[size], plots.ALONE: dense[1]}
    dense_losses = {ranks: mean(run.final_loss for run in dense[ranks]) for ranks in dense}
    runs = _print_rows(size, pool, args, dense_losses)
    _print_legend(size, pool, args, dense_losses)
    for name in args.options:
        for remark in _remarks(size, args, name, runs[name]):
            print(f"# {name}: {remark}")

    seconds = dict(args.timed)
    if args.links:
        seconds |= step_time.predict(
            args.links, args.step, args.options, size, args.per_node, args.slow
        )
    timed = runs
    if args.timed or args.as_good:
        reached = _train_to_first_loss(size, pool, args, runs)
        print(time_to_loss.table(reached, seconds))
        timed = {name: result.runs for name, result in reached.items()}
    return Results(runs=runs, seconds=seconds, timed=timed, references=references)


def _get_runs(
    pool: TrainingPool, args: Namespace, size: int, name: str, steps: int
) -> list[TrainingResult]:
    """Wait for one run per seed. `compare` has submitted those of `args.steps` steps."""
    specs = [run_spec(args, size, name, steps, seed) for seed in range(args.seeds)]
    if steps != args.steps:
        pool.submit(specs)
    return [pool.result(spec) for spec in specs]


def _name_width(args: Namespace) -> int:
    return max(map(len, args.methods))


def _print_header(size: int, pool: TrainingPool, args: Namespace) -> None:
    seeds = f"{args.seeds} seeds" if args.seeds > 1 else f"{args.seeds} seed"
    setup = f"{size} ranks in one process, {args.steps} steps of {args.batch} samples each, {seeds}"
    pool.print(f"# {setup}; {TASKS[args.task].unit} on held-out samples, min .. max")
    columns = "loss", "", "vs. first", "accuracy", "bytes/step", "of dense", "worth"
    header = ROW.format("method".ljust(_name_width(args)), *columns)
    if args.tune:
        header += "  rate"
    pool.print(header)


def _print_rows(
    size: int, pool: TrainingPool, args: Namespace, dense_losses: dict[int, float]
) -> dict[str, list[TrainingResult]]:
    """Print the row of each method as soon as its runs have finished; return those by method."""
    runs = {}
    first = next(iter(args.options))
    for name in args.options:
        runs[name] = _get_runs(pool, args, size, name, args.steps)
        label = name.ljust(_name_width(args))
        row = format_row(label, runs[name], runs[first], args.steps, dense_losses)
        if args.tune:
            rate = args.rates[size, name]
            row += f"  {rate.value:g}{EDGE if rate.at_edge else ''}"
        pool.print(row)
    return runs


def _print_legend(
    size: int, pool: TrainingPool, args: Namespace, dense_losses: dict[int, float]
) -> None:
    scale = ", ".join(f"{loss:.3f} on {ranks}" for ranks, loss in dense_losses.items())
    pool.print(f"# worth: the ranks that dense training needs for the same loss; it has {scale}")
    if any(args.rates[size, name].at_edge for name in args.options):
        pool.print(
            f"# {EDGE} the highest or lowest rate tried; to search further, give it as --rate"
        )


def _remarks(size: int, args: Namespace, name: str, runs: list[TrainingResult]) -> Iterator[str]:
    """Yield what a reader must know to judge the row of the method `name`."""
    if args.warnings[name]:
        yield args.warnings[name]
    synchronizer = args.options[name].get("synchronizer")
    start = getattr(synchronizer, "start", 0)
    if start >= args.steps:
        yield f"all steps are in its dense warm-up; lower start={start}"
    if size > 1 and not runs[0].sent[-1]:
        yield "no round ended before the final, uncounted exchange; raise --steps"
    if hasattr(synchronizer, "gap"):
        gap = synchronizer.gap(size)
        yield f"each exchange brings the replicas {100 * gap:.0f} % closer (spectral gap {gap:.3f})"


def _train_to_first_loss(
    size: int, pool: TrainingPool, args: Namespace, runs: dict[str, list[TrainingResult]]
) -> dict[str, time_to_loss.Reached]:
    """Find out, with longer runs if needed, when each method reaches the loss of the first."""
    first = next(iter(runs))
    target = mean(run.final_loss for run in runs[first])
    reached = {}
    for name in runs:
        get_runs = partial(_get_runs, pool, args, size, name)
        reached[name] = time_to_loss.train_until(target, args.steps, runs[name], get_runs)
    return reached


def format_row(
    name: str,
    runs: list[TrainingResult],
    baseline: list[TrainingResult],
    steps: int,
    dense_losses: dict[int, float],
) -> str:
    losses = [run.final_loss for run in runs]
    gap = mean(run.final_loss - other.final_loss for run, other in zip(runs, baseline, strict=True))
    loss = f"{mean(losses):.3f}", f"{min(losses):.3f} .. {max(losses):.3f}", f"{gap:+.3f}"
    sent, dense = runs[0].sent[-1], runs[0].dense
    traffic = format_size(int(sent / steps)), f"{100 * sent / dense:.1f} %" if dense else "-"
    accuracy = tables.percent([run.accuracy for run in runs])
    return ROW.format(name, *loss, accuracy, *traffic, worth_of(mean(losses), dense_losses))
