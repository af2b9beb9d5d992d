"""What the three commands have in common: collective, algorithm, ranks, their nodes, a Machine."""

import argparse

from mpitrain import config
from mpitrain.cli.common.args import Parser
from mpitrain.collectives import TABLE
from mpitrain.collectives.machine import DEFAULT
from mpitrain.comm import table
from mpitrain.errors import UsageError


def parser(command, what):
    """Return the Parser of `mpitrain command COLLECTIVE [ALGORITHM] ...`."""
    made = Parser(prog=f"mpitrain {command}", allow_abbrev=False, description=what)
    made.add_argument(
        "collective",
        nargs="?",
        default="all",
        help="all, or one of " + ", ".join(TABLE) + "; or the name of an algorithm",
    )
    made.add_argument("algorithm", nargs="?", default="all", help="all, or one algorithm")
    made.add_argument("--nodes", default="", help="each rank's node: 0,0,1,1 (default: one node)")
    return made


def rows(collective, algorithm):
    """Return the Algorithms that the two names select; raises UsageError for an unknown one.

    An algorithm's name may stand alone.
    """
    names = {name for found in TABLE.values() for name in found}
    if collective in names and algorithm == "all":
        collective, algorithm = "all", collective
    known = ["all", *TABLE] if algorithm != "all" else ["all", *TABLE, *sorted(names)]
    config.check_names([collective], known, what="collective")
    found = [
        row
        for name in (TABLE if collective == "all" else [collective])
        for row in TABLE[name].values()
    ]
    if algorithm != "all":
        config.check_names([algorithm], [row.name for row in found], what="algorithm")
        found = [row for row in found if row.name == algorithm]
    return found


def nodes(text, size):
    """Return the node of each of `size` ranks, or None for one node; raises UsageError."""
    if not text:
        return None
    numbers = [word.strip() for word in text.split(",")]
    if not all(number.isdigit() for number in numbers) or len(numbers) != size:
        raise UsageError(f"--nodes={text!r}: give {size} numbers, one for each rank")
    return tuple(map(int, numbers))


def count(text):
    """Convert to a number of ranks; argparse says which option it was."""
    if not text.isdigit() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r}: give a number of ranks of at least 1")
    return int(text)


def ranks(text):
    """Return the numbers of ranks that "4" or "2..16" names; raises UsageError."""
    low, _, high = text.partition("..")
    if not low.isdigit() or (high and not high.isdigit()) or int(low) < 1:
        raise UsageError(f"-n {text}: give a number of ranks, or a span such as 2..16")
    return range(int(low), int(high or low) + 1)


def machine(path):
    """Return the Machine in the measured table at `path`, or the default one for ''."""
    return table.read(path).machine if path else DEFAULT
