"""`mpitrain advise`: recommends a method for a model and a network, by simulation."""

from argparse import Namespace
from itertools import groupby
from math import inf

from mpitrain import config
from mpitrain.cli.advise import calibration, ranking, trace_profile
from mpitrain.cli.advise.ranking import BASELINE, Prediction, best, check, predict_rows
from mpitrain.cli.common import method_spec
from mpitrain.cli.common.args import Parser, add_options, check_at_least
from mpitrain.cli.common.format import format_table
from mpitrain.cli.describe.step import sizes
from mpitrain.cli.perfmodel import constants, links, network, profiles
from mpitrain.errors import UsageError
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.utils.traffic import megabytes

METHODS = (
    "bf16,int8,int4,power_sgd,top_k,gtop_k,local_sgd,local_sgd+int8,diloco,diloco+int8,"
    "cocod,gossip,stale,one_bit_diloco,one_bit_diloco(overlap=True),"
    "lean_diloco,lean_diloco(overlap=True)"
)
NODE_METHODS = ",one_bit_diloco(between='nodes'),one_bit_diloco(between='nodes',overlap=True)"
STRAGGLER_METHODS = ",backup,asp"
ALL = "all"
DESCRIPTION = "Predict which schedule, compressor or synchronizer makes a training step faster."
HELP = {
    "--profile": "layer times: the folder of a traced run, a CSV file from mpitrain simulate "
    f"measure, or one of {', '.join(profiles.names())}",
    "--links": "bandwidth and latency between nodes, such as '10 Gbit/s, 50 us'",
    "--machine": f"instead of --links: a mpitrain tune table, {', '.join(links.MACHINES)} "
    "(default: 10gbe)",
    "--ranks": "number of ranks: 4, or 2..4096 for powers of two",
    "--per-node": "ranks per node",
    "--cores": "CPU cores per node for copying, encoding and TCP while GPUs compute "
    "(default: unlimited)",
    "--slow": "make one rank a straggler that computes this many times as long; times are then "
    "for as many batches as there are ranks",
    "--methods": "all, or a list such as 'int8,local_sgd(every=16)+int8' "
    f"(default: {METHODS}; with --slow also {STRAGGLER_METHODS[1:]})",
    "--encode GB/S": "encoding speed of a core: `here` to measure it, or the column `all` of "
    "mpitrain bench codes --methods bf16, which scales all methods (default: reference machine)",
}


def main(argv: list[str]) -> int:
    args = parse(argv)
    speeds, results = args.speeds, {}
    host = network.Host(args.cores, speeds.cpu_per_byte, constants.POLLING_LOAD, 1e9 * speeds.copy)
    host = host._replace(cpu_per_message=constants.CPU_PER_MESSAGE)
    for size in args.sizes:
        cluster = network.make_cluster(args.network, size, args.per_node, host)
        results[size] = predict_rows(
            args.step, args.options, cluster, speeds, args.slow, args.ddp_bucket_bytes
        )
        if not args.methods or args.methods == ALL:
            results[size] = only_usual_synchronizers(results[size], args)
    scaling = scaling_table(results) if len(results) > 1 else []
    details = detail_table(size, results[size], shared_links=1 < args.per_node < size)
    print("\n".join([*heading(args), *scaling, *details, *advice(results)]))
    return 0


def parse(argv: list[str]) -> Namespace:
    parser = Parser(prog="mpitrain advise", allow_abbrev=False, description=DESCRIPTION)
    add_options(parser, HELP, profile="resnet50", ranks="2..64", per_node=1, cores=inf, slow=1.0)
    ddp = "the program uses DistributedDataParallel; a traced run says so itself"
    parser.add_argument("--ddp", action="store_true", help=ddp)
    return resolve(parser.parse(argv))


def resolve(args: Namespace) -> Namespace:
    """Validate the options, and add the objects that they describe."""
    args.sizes = sizes(args.ranks)
    if args.sizes[0] < 2:
        raise UsageError(f"--ranks={args.ranks!r}: one rank sends nothing; give 2 or more")
    check_at_least(args, per_node=1)
    if not args.cores > 0:
        raise UsageError(f"--cores={args.cores}: give the number of cores per node")
    if not 1 <= args.slow < 1000:
        raise UsageError(f"--slow={args.slow}: give a slowdown factor from 1 to below 1000")
    if args.links and args.machine:
        raise UsageError("--links and --machine both describe the network; give one of them")
    args.machine = args.machine or "10gbe"
    args.network = network.parse_links(args.links) if args.links else links.machine(args.machine)
    args.step = trace_profile.load_profile(args.profile.removeprefix("replay:"))
    if not args.step.forward + args.step.backward:
        hint = "measure them with mpitrain simulate measure"
        raise UsageError(f"--profile={args.profile!r}: no layer takes time; {hint}")
    args.traced = trace_profile.traced_ddp(args.profile)
    args.ddp = args.ddp or bool(args.traced)
    args.ddp_bucket_bytes = args.ddp * (args.traced.get("bucket_bytes") or ranking.DDP_BUCKET_BYTES)
    usual = METHODS + NODE_METHODS * (args.per_node > 1) + STRAGGLER_METHODS * (args.slow > 1)
    methods = args.methods or usual
    args.options, known = {}, [*constants.METHODS, "threshold", "lasg"]
    for method in constants.METHODS if methods == ALL else method_spec.split(methods):
        args.options[method] = method_spec.options(method)
        config.check_names(method_spec.part_names(method), known, what="method")
        check(method, args.options[method])
        if args.ddp and traits_of(args.options[method].get("synchronizer")).replaces_step:
            if args.methods not in (None, "", ALL):
                raise UsageError(f"method {method!r} needs mt.DistributedOptimizer in place of DDP")
            del args.options[method]
    args.speeds = calibration.parse_speeds(args.encode, args.options, args.step, args.sizes[-1])
    return args


def only_usual_synchronizers(rows: list[Prediction], args: Namespace) -> list[Prediction]:
    """Return `rows`, which can recommend only lean_diloco, and the remedies for any stragglers."""
    usual = method_spec.split("lean_diloco" + STRAGGLER_METHODS * (args.slow > 1))
    others = constants.SYNCHRONIZERS.keys() - usual
    methods = (x for x in args.options if others.intersection(method_spec.part_names(x)))
    excluded = set(map(ranking.as_arguments, methods))
    return [row._replace(min_speedup=inf) if row.arguments in excluded else row for row in rows]


def heading(args: Namespace) -> list[str]:
    step, where = args.step, "on one node"
    if args.sizes[-1] > args.per_node:
        ranks = f"{args.per_node} rank{'s' * (args.per_node > 1)}"
        where = f"{args.links or args.machine} between nodes of {ranks}"
    compute = f"computes {1e3 * (step.forward + step.backward):.0f} ms per step"
    lines = [f"{step.name}: {megabytes(step.nbytes)} MB of gradients, {compute}; {where}"]
    if traced := args.traced:
        ranks = f"{traced['size']} rank{'s' * (traced['size'] > 1)}"
        lines.append(
            f"as traced, with DDP on {ranks}, a step took {1e3 * traced['seconds']:.0f} ms"
        )
        if traced["reductions"] > 1:
            lines.append(
                f"it reduced gradients {traced['reductions']} times per step; the predictions are "
                "for once, with all but the last micro-batch under model.no_sync()"
            )
    return [*lines, ""]


def _milliseconds(rows: list[Prediction]) -> list[str]:
    chosen = _recommended(rows)
    return [f"{1e3 * row.seconds:.0f}{'*' if row.arguments == chosen else ' '}" for row in rows]


def _recommended(rows: list[Prediction]) -> str | None:
    """Return the arguments of the best row, or None if a single node learns faster."""
    return best(rows).arguments if best(rows).gain > 1 else None


def scaling_table(results: dict[int, list[Prediction]]) -> list[str]:
    names = ["ms per step, by ranks", *(row.arguments for row in next(iter(results.values())))]
    columns = [[f"{size} ", *_milliseconds(rows)] for size, rows in results.items()]
    return [format_table(zip(names, *columns, strict=True)), ""]


def detail_table(size: int, rows: list[Prediction], shared_links: bool = False) -> list[str]:
    volumes = ["MB sent", "MB off a node"] if shared_links else ["MB sent"]
    table = [[f"on {size} ranks", "ms ", "waiting", *volumes, "worth", "effect on training"]]
    for row, ms in zip(rows, _milliseconds(rows), strict=True):
        waiting = f"{100 * row.waiting:.0f} %"
        sent = map(megabytes, (row.sent, row.off_node)[: len(volumes)])
        table.append([row.arguments, ms, waiting, *sent, f"{row.worth:.1f}", row.training])
    return [format_table(table, f"<>>>{'>' * len(volumes)}<"), ""]


def advice(results: dict[int, list[Prediction]]) -> list[str]:
    """Return a recommendation for each range of ranks that has the same best method."""
    lines = []
    for arguments, group in groupby(results, lambda size: _recommended(results[size])):
        span = list(group)
        low, high, rows = span[0], span[-1], results[span[-1]]
        where, at = (f"{low}", "") if low == high else (f"{low} to {high}", f" on {high}")
        ddp = rows[0].arguments == ranking.DDP_BASELINE
        if arguments is None:
            lines.append(f"On {where} ranks, no method to recommend beats a single node: use one.")
            continue
        if arguments == ranking.DDP_BASELINE:
            lines.append(f"On {where} ranks, keep plain DDP: no method gains enough over it.")
            continue
        if arguments == BASELINE:
            verdict, arguments = "use the defaults: no method gains enough over wait_free.", ""
        else:
            speedup = rows[0].seconds / best(rows).seconds
            baseline = ranking.DDP_BASELINE if ddp else "wait_free"
            verdict = f"use this, {speedup:.1f} times as fast as {baseline}{at}:"
        lines += [f"On {where} ranks, {verdict}", f"    {ranking.as_call(arguments, ddp)}"]
    return lines
