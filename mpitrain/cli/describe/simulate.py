"""The command `mpitrain simulate`: the clock, and the closed form beside it. Its other verbs are in
`step`, a training step's clock, and `measure`, which makes a profile for that.
"""

import argparse
import importlib

from mpitrain.cli.common.args import parse_sizes
from mpitrain.cli.common.format import format_size
from mpitrain.cli.perfmodel import options
from mpitrain.collectives.simulate import simulate

VERBS = {"step": "predict the step time, by schedule and number of ranks",
         "measure": "record a profile of your model for simulate step"}


def main(argv):
    """Print a line for each algorithm and size; return the exit code."""
    if argv[:1] and argv[0] in VERBS:
        return importlib.import_module(f"mpitrain.cli.describe.{argv[0]}").main(argv[1:])
    parser = options.parser("simulate", "Predict the time of collective algorithms in the "
                            "alpha-beta-gamma model. * marks the fastest.")
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.epilog = "for a whole training step:\n" + "\n".join(
        f"  mpitrain simulate {verb:<10} {what}" for verb, what in VERBS.items())
    parser.add_argument("-n", "--ranks", type=options.count, default=4, help="number of ranks")
    parser.add_argument("--sizes", default="8..64M:64", help="bytes, as for mpitrain bench")
    parser.add_argument("--table", default="", help="use the links measured by mpitrain tune")
    chosen = parser.parse(argv)
    nodes, machine = options.nodes(chosen.nodes, chosen.ranks), options.machine(chosen.table)
    rows = [row for row in options.rows(chosen.collective, chosen.algorithm)
            if row.refuses(chosen.ranks, nodes) is None]
    print(f"# {chosen.ranks} ranks, intra {tuple(machine.intra)}, inter {tuple(machine.inter)}, "
          f"gamma {machine.gamma}\n"
          f"{'size':>6} {'collective':<14} {'algorithm':<20} "
          f"{'simulated us':>12} {'formula us':>12}")
    for nbytes in parse_sizes(chosen.sizes):
        times = {row: simulate(row, chosen.ranks, nbytes, machine, nodes).seconds for row in rows}
        for row, seconds in times.items():
            least = min(times[other] for other in rows if other.collective == row.collective)
            form = row.cost(chosen.ranks, nbytes, machine, nodes)
            print(f"{format_size(nbytes):>6} {row.collective:<14} {row.name:<20} "
                  f"{seconds * 1e6:>12.2f} "
                  f"{form * 1e6:>12.2f}{'  *' if seconds <= least * (1 + 1e-9) else ''}")
    return 0
