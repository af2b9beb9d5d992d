"""The command `mpitrain prove`: run collectives on symbols, for every number of ranks asked for."""

from mpitrain.cli.perfmodel import options
from mpitrain.collectives.algorithm import ROOTED
from mpitrain.collectives.prove import Refuted, prove


def main(argv):
    """Print a line for each proof; return 1 if one fails."""
    parser = options.parser("prove", "Verify collective algorithms by running them on symbols.")
    parser.add_argument("-n", "--ranks", default="1..16", help="number of ranks: 4, or 2..16")
    chosen = parser.parse(argv)
    failed = False
    for row in options.rows(chosen.collective, chosen.algorithm):
        for size in options.ranks(chosen.ranks):
            said, sound = _proved(row, size, options.nodes(chosen.nodes, size))
            print(f"{row.collective} {row.name}, {size} ranks: {said}")
            failed = failed or not sound
    return 1 if failed else 0


def _proved(row, size, nodes):
    """Return what is to be said, and whether it is well."""
    reason = row.refuses(size, nodes)
    if reason:
        return f"not applicable: {reason}", True
    try:
        proofs = [prove(row, size, nodes, root)
                  for root in (range(size) if row.collective in ROOTED else [0])]
    except Refuted as error:
        return f"REFUTED: {error}", False
    busiest = max(max(proof.sent) for proof in proofs)
    return (f"proved: {max(proof.rounds for proof in proofs)} rounds, "
            f"{max(proof.messages for proof in proofs)} messages, {busiest} of "
            f"{row.chunks(size, nodes)} chunks sent by the busiest rank"), True
