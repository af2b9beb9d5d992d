"""`mpitrain bench matrix`: every collective through every interface, beside MPI and gloo."""

from __future__ import annotations

import json
from argparse import Namespace
from itertools import product
from typing import TYPE_CHECKING, Any

from mpitrain import config
from mpitrain.cli.bench import measure, peers
from mpitrain.cli.common.args import BenchParser, check_at_least, parse_names, parse_sizes
from mpitrain.cli.common.statistics import interval, median, ratios
from mpitrain.errors import UsageError

if TYPE_CHECKING:
    from mpitrain.cli.bench.matrix_calls import Cell

COLLECTIVES = ("all_reduce", "broadcast", "all_gather", "reduce_scatter", "all_to_all")
WITH_BLOCKS = COLLECTIVES[2:]
BLOCKS = ("equal", "unequal")
MODES = ("blocking", "async")
PEERS = ("mpi", "gloo")
INTERFACES = ("comm", "backend", "horovod")


def check(argv: list[str]) -> Namespace:
    """Return the options, or raise UsageError. No rank is needed."""
    parser = BenchParser("matrix")
    add = parser.add_argument
    add("-n", "--ranks", help="ranks to start, outside a job (default: 2)")
    add("--collectives", default=",".join(COLLECTIVES), help="the collectives to time")
    add("--sizes", default="5000,300000,6000000", help="bytes of a block (default: %(default)s)")
    add("--blocks", default=",".join(BLOCKS), help="equal, unequal: rank 0's is twice as long")
    add("--modes", default=",".join(MODES), help="blocking, async: started and then awaited")
    add("--pairs", type=int, default=15, help="repetitions (default: %(default)s)")
    add("--format", default="table", help="table, json")
    options: Namespace = parser.parse(argv)
    config.check_choice("--format", options.format, ("table", "json"))
    check_at_least(options, pairs=1)
    options.sizes = parse_sizes(options.sizes)
    options.collectives = parse_names("collective", options.collectives, COLLECTIVES)
    options.blocks = parse_names("blocks", options.blocks, BLOCKS)
    options.modes = parse_names("mode", options.modes, MODES)
    return options


def main(argv: list[str]) -> int:
    """Time each cell in all ranks; rank 0 prints. Return the exit code."""
    options = check(argv)
    import mpitrain
    from mpitrain import horovod
    from mpitrain.cli.bench.matrix_calls import Cell

    comm = mpitrain.init()
    if comm.size < 2:
        raise UsageError("a benchmark of communication takes at least 2 ranks: give -n 2")
    prints_table = comm.rank == 0 and options.format == "table"
    if prints_table:
        print(_heading(comm), flush=True)
    rows = []
    for nbytes, collective, blocks, mode in product(
        options.sizes, options.collectives, options.blocks, options.modes
    ):
        if blocks == "equal" or collective in WITH_BLOCKS:
            cell = Cell(comm, collective, nbytes, blocks == "equal", mode == "async")
            rows.append({"blocks": blocks, "mode": mode, **_measure(cell, options.pairs)})
            if prints_table:
                print(_line(rows[-1]), flush=True)
    if comm.rank == 0 and options.format == "json":
        print(json.dumps({"rows": rows}, indent=1))
    peers.end(comm)
    horovod.global_process_set.close()
    mpitrain.shutdown()
    return 0


def _measure(cell: Cell, pairs: int) -> dict[str, Any]:
    """Return the median seconds of each way, and the speed of ours over the faster peer's."""
    samples = measure.interleaved(cell.comm, cell.contenders(), pairs)
    faster = min((samples[name] for name in PEERS if name in samples), key=median)
    speeds = {name: ratios(faster, samples[name]) for name in INTERFACES}
    return {
        "collective": cell.collective,
        "nbytes": cell.nbytes,
        "seconds": {name: median(seconds) for name, seconds in samples.items()},
        "speed": {name: [median(paired), *interval(paired)] for name, paired in speeds.items()},
    }


def _heading(comm: Any) -> str:
    from mpi4py import MPI

    times = "".join(f"{name:>10}" for name in (*PEERS, *INTERFACES))
    speeds = "".join(f"{name:>19}" for name in INTERFACES)
    return (
        f"# {comm.size} ranks on {comm.node_count} node(s), {MPI.get_vendor()[0]}, float32; every "
        "result checked\n# median us of the slowest rank; then the speed over the faster of mpi "
        f"and gloo, with its 95 % interval\n{'collective':<15}{'block':>9} {'':<16}{times}{speeds}"
    )


def _line(row: dict[str, Any]) -> str:
    seconds = [row["seconds"].get(name) for name in (*PEERS, *INTERFACES)]
    times = "".join(f"{'-' if x is None else f'{x * 1e6:.1f}':>10}" for x in seconds)
    speeds = ("{:.2f} ({:.2f}-{:.2f})".format(*row["speed"][name]) for name in INTERFACES)
    what = f"{row['collective']:<15}{row['nbytes']:>9} {row['blocks']:<8}{row['mode']:<8}"
    return what + times + "".join(f"{speed:>19}" for speed in speeds)
