"""The command line of the collective benchmarks, checked before any rank communicates."""

from pathlib import Path

from mpitrain import config
from mpitrain.cli.bench.contenders import BOUND, MAPPED, REPRODUCIBLE
from mpitrain.cli.bench.report import baseline
from mpitrain.cli.common.args import BenchParser, check_at_least, parse_names, parse_sizes
from mpitrain.collectives import TABLE
from mpitrain.errors import UsageError

FORMATS = ("table", "osu", "nccl", "csv", "json")
DTYPES = ("float64", "float32", "float16", "bfloat16", "int64", "int32", "int16", "int8", "uint8")
PEERS = ("library", "mpi", "gloo", "torch")


def parse(argv):
    """Return the options of `mpitrain bench BENCHMARK ...`."""
    parser = BenchParser("BENCHMARK")
    add = parser.add_argument
    add("-n", "--ranks", help="ranks to start, outside a job (default: 2)")
    add("--sizes", default="8..64M", help="bytes of the whole buffer: 8..64M, with :2 after it "
        "for steps of 2 instead of 4; or a list: 1K,64K,4M")
    add("--dtype", default="float32", help=", ".join(DTYPES))
    add("--algorithms", default="auto", help="all, or names: auto,ring; bound is auto through "
        "comm.bind, mapped is auto on a tensor of comm.empty, reproducible is auto with a fixed "
        "reduction order")
    add("--device", default="cpu", help="cpu or gpu: where the buffers are")
    add("--executor", default="", help="auto, native (messages only), python")
    add("--peers", default="", help="mpi (the MPI library), library (that, also through mpitrain), "
        "gloo, torch (torch.distributed over mpitrain)")
    add("--pairs", type=int, default=30, help="repetitions; use 30 or more for published figures")
    add("--format", default="table", help=", ".join(FORMATS))
    add("--plot", help="draw the medians into this file; needs matplotlib")
    add("--baseline", help="compare with what --format json printed earlier, from this file")
    return _checked(parser.parse(argv))


def _checked(options):
    config.check_choice("--dtype", options.dtype, DTYPES)
    config.check_choice("--format", options.format, FORMATS)
    config.check_choice("--device", options.device, ("cpu", "gpu"))
    if options.device == "gpu" and options.benchmark == "p2p":
        raise UsageError("--device=gpu: p2p is of host memory only; leave one out")
    check_at_least(options, pairs=1)
    options.sizes = parse_sizes(options.sizes)
    options.peers = parse_names("peer", options.peers, PEERS)
    collective = "broadcast" if options.benchmark == "p2p" else options.benchmark
    rows = ["library", *TABLE.get(collective, ())]
    if options.algorithms == "all":
        options.algorithms = ["auto", BOUND, REPRODUCIBLE, *rows[1:]]
    options.algorithms = parse_names("algorithm", options.algorithms,
                                     ["auto", BOUND, MAPPED, REPRODUCIBLE, *rows])
    if options.executor:
        config.check_choice("--executor", options.executor, ("auto", "native", "python"))
    if options.baseline and not Path(options.baseline).is_file():
        raise UsageError(f"--baseline={options.baseline!r}: no such file")
    options.before = baseline(options.baseline) if options.baseline else {}
    return options
