"""The command `mpitrain draw`: what each chunk of each rank holds after each round."""

from mpitrain.cli.describe.page import page
from mpitrain.cli.perfmodel import options
from mpitrain.collectives.draw import draw
from mpitrain.errors import UsageError


def main(argv):
    """Print the drawings; return the exit code."""
    parser = options.parser("draw", "Draw what each rank's chunks hold after each round.")
    parser.add_argument("-n", "--ranks", type=options.count, default=4, help="number of ranks")
    parser.add_argument("--root", type=int, default=0, help="root of broadcast and reduce")
    parser.add_argument("--docs", action="store_true", help="print a manual of all algorithms")
    chosen = parser.parse(argv)
    if chosen.docs:
        print(page(), end="")
        return 0
    size = chosen.ranks
    nodes = options.nodes(chosen.nodes, size)
    if not 0 <= chosen.root < size:
        raise UsageError(f"--root {chosen.root}: a root is one of the ranks 0 to {size - 1}")
    drawings = []
    for row in options.rows(chosen.collective, chosen.algorithm):
        reason = row.refuses(size, nodes)
        drawings.append(f"{row.collective} {row.name}: {reason}" if reason
                        else draw(row, size, nodes, chosen.root))
    print("\n\n".join(drawings))
    return 0
