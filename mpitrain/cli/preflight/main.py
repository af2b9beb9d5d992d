"""The command `mpitrain preflight`: measure, tell, write the list of nodes to leave out."""

from mpitrain import config
from mpitrain.cli.common.args import Parser
from mpitrain.cli.launcher.main import parse_options
from mpitrain.cli.launcher.ranks import with_ranks
from mpitrain.cli.preflight import transport
from mpitrain.cli.preflight.judge import best, judge
from mpitrain.errors import UsageError
from mpitrain.runtime import granted_gpus
from mpitrain.runtime.preemption import outcome
from mpitrain.utils import filesystem

MEASUREMENTS = 3  # a node is bad if it is slow in each: one that something disturbed is good


def main(argv):
    """Start ranks that measure, or measure in a rank; return the exit code: 1 for a bad node."""
    if not any(word.partition("=")[0] == "--transports" for word in argv):
        return with_ranks("mpitrain.preflight", argv, check, run)
    chosen, options = make_parser().parse_known_args(argv)
    if not (ranks := chosen.ranks or "2").isdecimal():
        raise UsageError(f"-n {ranks}: give a number of ranks")
    parse_options(options)  # or a wrong one would look like a crash of each transport
    exclude = ["--exclude", chosen.exclude] if chosen.exclude else []
    transport.choose(chosen.transports, int(ranks), [*options, *exclude])
    return 0


def check(argv):
    """Return the options; raises UsageError."""
    return make_parser().parse_args(argv)


def make_parser():
    parser = Parser(prog="mpitrain preflight", allow_abbrev=False, description="Compare the nodes "
                    "of a job with each other, in under a minute, and list the bad ones.")
    parser.add_argument("-n", "--ranks", help="ranks to start, outside a job (default: 2)")
    parser.add_argument("--exclude", metavar="FILE", help="list the bad nodes in this file, "
                        "for mpitrain launch --exclude and sbatch --exclude")
    parser.add_argument("--transports", metavar="RUN_DIR", help="instead, find the fastest GPU "
                        "transport for a launch with this --run-dir, unless it gets NCCL; all "
                        "other options go to mpitrain launch")
    return parser


def run(argv):
    """Measure, and tell what was found. Collective; returns 0: the outcome tells of bad nodes."""
    chosen = check(argv)
    import mpitrain
    from mpitrain.cli.preflight.measure import measure

    allows_cpu = config.allows_cpu()
    config.prefer("ALLOW_CPU", "1")  # one node without its GPUs is a bad node, and no error
    comm = mpitrain.init(device_backend="mpi")
    if all(comm.all_gather_object(comm.device.type == "cpu")) and not allows_cpu:
        config.prefer("ALLOW_CPU", "0")
        granted_gpus.check(comm.device)
    nodes = measure(comm)
    for _ in range(MEASUREMENTS - 1):
        if any(judge(nodes)):  # every rank has the same figures, and so the same answer
            nodes = best(nodes, measure(comm))
    bad, slow = judge(nodes)
    if comm.rank == 0:
        print("\n".join(report(nodes, bad, slow)), flush=True)
        if chosen.exclude:
            write(chosen.exclude, bad)
        leave(bad)
    mpitrain.shutdown()
    return 0


def report(nodes, bad, slow):
    """Return the lines that tell what was found. Pure."""
    why = {entry.host: entry.why for entry in bad}
    lines = [f"{'BAD ' if node.host in why else 'good'} {node.host:<16} "
             f"{node.flops / 1e9:8.1f} Gflop/s per rank"
             + (f"  {max(node.links.values()) / 1e6:8.0f} MB/s" if node.links else "")
             + (f"  {node.gpus} GPU(s)" if node.gpus else "")
             + (f"  {why[node.host]}" if node.host in why else "") for node in nodes]
    lines += [f"slow link between two good nodes: {text}" for text in slow]
    return [*lines, f"preflight: {len(bad)} of {len(nodes)} nodes are bad"]


def write(path, bad):
    """Write the names of the bad nodes, by rename: the batch script may look at any time."""
    try:
        filesystem.replace_file(path, "".join(f"{entry.host}\n" for entry in bad).encode())
    except OSError as error:
        raise UsageError(f"--exclude={path!r}: {error.strerror}") from None


def leave(bad):
    """Leave the outcome: the launcher turns it into its exit code."""
    run_dir = config.environment().run_dir
    if run_dir:
        names = ", ".join(entry.host for entry in bad)
        outcome.record(run_dir, outcome.Outcome(outcome.FAILED, f"bad nodes: {names}") if bad
                       else outcome.Outcome(outcome.DONE, "no bad node"))
