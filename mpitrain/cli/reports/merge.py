"""The command `mpitrain trace`: one file of all ranks' traces, on rank 0's clock.

    mpitrain trace merge runs/a/trace                    runs/a/trace/merged.json, for Perfetto
    mpitrain trace merge runs/a/trace --picture a.png    and one step, drawn

Open the file at https://ui.perfetto.dev or in chrome://tracing. The error that is printed is the
most by which spans of two ranks may be shifted against each other.
"""

import json
from pathlib import Path

from mpitrain import config
from mpitrain.cli.common import plotting
from mpitrain.cli.common.args import Parser
from mpitrain.cli.reports import clocks, picture, read
from mpitrain.errors import UsageError
from mpitrain.utils import filesystem


def main(argv):
    """Run `mpitrain trace VERB ...`; return the exit code. Raises UsageError."""
    parser = Parser(prog="mpitrain trace", allow_abbrev=False, usage="%(prog)s merge DIR [options]",
                    description="Merge the traces of all ranks into one file, with aligned clocks.")
    parser.add_argument("verb", help="merge")
    parser.add_argument("directory", help="the directory that MPITRAIN_TRACE named")
    parser.add_argument("--out", default="", help="file to write (default: DIR/merged.json)")
    parser.add_argument("--picture", default="", metavar="FILE", help="draw one step into this "
                        "file (.png, .svg, .pdf); needs matplotlib")
    parser.add_argument("--step", type=int, default=0, help="step to draw (default: a median one)")
    chosen = parser.parse(argv)
    config.check_choice("verb", chosen.verb, ("merge",))
    if chosen.picture:
        plotting.pyplot("--picture", chosen.picture)  # before the traces are read
    ranks = read.ranks(chosen.directory)
    lines = {rank.rank: clocks.line(rank.facts) for rank in ranks}
    if not any(lines.values()):
        lines = {rank.rank: clocks.by_wall_clock(rank.facts, ranks[0].facts) for rank in ranks}
    out = Path(chosen.out or Path(chosen.directory) / "merged.json")
    try:
        count = write(out, ranks, lines, None if chosen.out else filesystem.open_regular)
    except OSError as error:
        raise UsageError(f"--out={str(out)!r}: {error.strerror}") from None
    said = [clocks.describe(rank, found) for rank, found in lines.items() if rank > 0]
    said += [f"rank {rank.rank}: its file is truncated; the complete events were merged"
             for rank in ranks if rank.torn]
    said += [f"rank {rank.rank}: its file was full at {rank.facts['full']['limit'] >> 20} MiB; "
             "later events are missing" for rank in ranks if "full" in rank.facts]
    missing = ranks[0].size - len(ranks)
    said += [f"{missing} of {ranks[0].size} ranks left no file, or an empty one"] * (missing > 0)
    print("\n".join([*said, f"{count} events of {len(ranks)} ranks in {out}; open it at "
                     "https://ui.perfetto.dev"]))
    if chosen.picture:
        picture.draw(aligned(ranks, lines), chosen.step, chosen.picture)
        print(f"one step in {chosen.picture}")
    return 0


def aligned(ranks, lines):
    """Return the Ranks with their spans on rank 0's clock."""
    for rank in ranks:
        found = lines[rank.rank]
        if found is not None:
            rank.spans = [span._replace(begin=found.moment(span.begin), end=found.moment(span.end))
                          for span in rank.spans]
    return ranks


def write(path, ranks, lines, opener=None):
    """Write all events, on rank 0's clock, from 0 on; return how many there are."""
    moved = [_moved(event, lines[rank.rank]) for rank in ranks for event in rank.events]
    origin = min((event["ts"] for event in moved if "ts" in event), default=0.0)
    errors = {f"clock of rank {rank}": clocks.describe(rank, found)
              for rank, found in lines.items()}
    with open(path, "w", encoding="utf-8", opener=opener) as file:
        file.write(f'{{"displayTimeUnit":"ms","otherData":{json.dumps(errors)},"traceEvents":[\n')
        for place, event in enumerate(moved):
            if "ts" in event:
                event["ts"] = round(event["ts"] - origin, 3)
            file.write((",\n" if place else "") + json.dumps(event, separators=(",", ":")))
        file.write("\n]}\n")
    return len(moved)


def _moved(event, line):
    """Return `event` on rank 0's clock, in microseconds."""
    if "ts" not in event or line is None:
        return dict(event)
    begin = event["ts"] * 1e-6
    moved = {**event, "ts": 1e6 * line.moment(begin)}
    if "dur" in event:
        moved["dur"] = round(1e6 * line.moment(begin + event["dur"] * 1e-6) - moved["ts"], 3)
    return moved
