"""The command `mpitrain advise`: which method pays on a network, for a step. "None" is an answer.

    mpitrain advise --profile bert_base --links "10 Gbit/s, 50 us" --ranks 16
    mpitrain advise --profile runs/a --machine table.json --per-node 4 --ranks 2..64

No ranks are started: the steps are those of the clock behind `mpitrain simulate step`.
"""

from __future__ import annotations

from math import inf
from pathlib import Path
from typing import Any

from mpitrain import config
from mpitrain.cli.advise import speeds
from mpitrain.cli.advise.ranking import PLAIN, Row, best, check, rows
from mpitrain.cli.common.args import Parser
from mpitrain.cli.describe.step import sizes
from mpitrain.cli.perfmodel import constants, links, network, profiles
from mpitrain.errors import UsageError

METHODS = (
    "bf16,int8,int4,power_sgd,top_k,gtop_k,local_sgd,local_sgd+int8,diloco,diloco+int8,"
    "cocod,gossip,stale"
)
UNEQUAL = ",backup,asp"  # where a rank is slow
ALL = "all"


def main(argv: list[str]) -> int:
    """Print the tables and what to take; return the exit code. Raises UsageError."""
    chosen = parse(argv)
    host = network.Host(
        chosen.cores,
        chosen.speeds.carry,
        constants.POLLS,
        1e9 * chosen.speeds.copies,
        start=constants.START,
    )
    found = {
        size: rows(
            chosen.step,
            chosen.options,
            network.ranks(chosen.network, size, chosen.per_node, host),
            chosen.speeds,
            chosen.slow,
        )
        for size in chosen.sizes
    }
    print(
        "\n".join(
            [
                *head(chosen),
                *(across(found) if len(found) > 1 else []),
                *table(*list(found.items())[-1]),
                *advice(found),
            ]
        )
    )
    return 0


def parse(argv: list[str]) -> Any:
    """Return the checked options."""
    parser = Parser(
        prog="mpitrain advise",
        allow_abbrev=False,
        description="Say which schedule, "
        "compressor or synchronizer makes a training step faster, or that none does; "
        "no ranks are started.",
    )
    add = parser.add_argument
    add(
        "--profile",
        default="resnet50",
        help="what a step computes: the folder of your run, with "
        "its trace, a CSV file of mpitrain simulate measure, or one of "
        f"{', '.join(profiles.names())} (%(default)s)",
    )
    add("--links", default="", help="between the nodes: '10 Gbit/s, 50 us'")
    add(
        "--machine",
        default="",
        help=f"instead, the file of mpitrain tune, or {', '.join(links.MACHINES)} (10gbe)",
    )
    add("--ranks", default="2..64", help="4, or 2..4096: by powers of two (%(default)s)")
    add("--per-node", type=int, default=1, help="ranks on a node (%(default)s)")
    add(
        "--cores",
        type=float,
        default=inf,
        help="of a node, for all that its ranks copy, pack and "
        "send by TCP while GPUs compute (as many as it takes)",
    )
    add(
        "--slow",
        type=float,
        default=1.0,
        help="one of the ranks computes so many times as long; "
        "a step is then as many batches as there are ranks",
    )
    add(
        "--methods",
        default="",
        help="all, or as for mpitrain compare: "
        f"'int8,local_sgd(every=16)+int8' ({METHODS}; with --slow also {UNEQUAL[1:]})",
    )
    add(
        "--encode",
        default="",
        metavar="GB/S",
        help="how fast a core packs: `here` measures it "
        "on this machine; or the column `all` of mpitrain bench codes --methods bf16, other "
        "compressors in proportion (that of docs/performance.md)",
    )
    return checked(parser.parse(argv))


def checked(chosen: Any) -> Any:
    """Return the options with what they stand for. Raises UsageError."""
    from mpitrain.cli.advise import trace_profile
    from mpitrain.cli.common import method_spec  # it loads torch

    chosen.sizes = sizes(chosen.ranks)
    if chosen.sizes[0] < 2:
        raise UsageError(f"--ranks={chosen.ranks!r}: one rank sends nothing; give 2 or more")
    if chosen.per_node < 1:
        raise UsageError(f"--per-node={chosen.per_node}: give at least 1")
    if not chosen.cores > 0:
        raise UsageError(f"--cores={chosen.cores}: give how many cores a node has")
    if not 1 <= chosen.slow < 1000:
        raise UsageError(
            f"--slow={chosen.slow}: give how many times as long it takes, from 1 to below 1000"
        )
    chosen.methods = chosen.methods or METHODS + UNEQUAL * (chosen.slow > 1)
    if chosen.links and chosen.machine:
        raise UsageError("--links and --machine both say what the network is; give one of them")
    chosen.network = (
        network.given(chosen.links) if chosen.links else links.machine(chosen.machine or "10gbe")
    )
    name = chosen.profile.removeprefix("replay:")
    chosen.step = trace_profile.profile(name) if Path(name).is_dir() else profiles.read(name)
    if not chosen.step.forward + chosen.step.backward:
        raise UsageError(
            f"--profile={chosen.profile!r}: no layer takes time; measure them, with "
            "mpitrain simulate measure"
        )
    every = [*constants.COMPRESSORS, *constants.SYNCHRONIZERS]
    chosen.options = {}
    for method in every if chosen.methods == ALL else method_spec.split(chosen.methods):
        chosen.options[method] = method_spec.options(method)
        words = [part.strip().partition("(")[0] for part in method.split("+")]
        config.check_names(words, [*every, "threshold"], what="method")
        check(method, chosen.options[method])
    chosen.speeds = speeds.given(chosen.encode, chosen.options, chosen.step, chosen.sizes[-1])
    return chosen


def head(chosen: Any) -> list[str]:
    """Say what is spoken of."""
    step, where = chosen.step, "on one node"
    if chosen.sizes[-1] > chosen.per_node:
        where = (
            f"{chosen.links or chosen.machine or '10gbe'} between nodes of {chosen.per_node} "
            f"rank{'s' * (chosen.per_node > 1)}"
        )
    return [
        f"{step.name}: {step.nbytes / 1e6:.1f} MB of gradients, computes "
        f"{1e3 * (step.forward + step.backward):.0f} ms per step; {where}",
        "",
    ]


def across(found: dict[int, list[Row]]) -> list[str]:
    """Return the table of all numbers of ranks."""
    width = max(len(row.arguments) for row in next(iter(found.values())))
    lines = [f"{'ms per step, by ranks':<{width}}" + "".join(f"{size:>8}" for size in found)]
    taken = {size: best(table) for size, table in found.items()}
    for place, row in enumerate(next(iter(found.values()))):
        lines.append(
            f"{row.arguments:<{width}}"
            + "".join(
                f"{1e3 * table[place].seconds:7.0f}{'*' if table[place] is taken[size] else ' '}"
                for size, table in found.items()
            ).rstrip()
        )
    return [*lines, ""]


def table(size: int, found: list[Row]) -> list[str]:
    """Return the table of one number of ranks."""
    width = max(len(row.arguments) for row in found)
    taken = best(found)
    return [
        f"{f'on {size} ranks':<{width}} {'ms':>7}  waiting {'MB sent':>8}  effect on training",
        *(
            f"{row.arguments:<{width}} {1e3 * row.seconds:7.0f}{'*' if row is taken else ' '}"
            f"{100 * row.waiting:7.0f} % {row.sent / 1e6:8.1f}  {row.training}"
            for row in found
        ),
        "",
    ]


def advice(found: dict[int, list[Row]]) -> list[str]:
    """Say what to take, for each span of ranks on which that is the same."""
    spans: list[tuple[int, int, Row, Row]] = []
    for size, table in found.items():
        row = best(table)
        if spans and spans[-1][2].arguments == row.arguments:
            spans[-1] = spans[-1][0], size, row, table[0]
        else:
            spans.append((size, size, row, table[0]))
    lines = []
    for low, high, row, plain in spans:
        where = f"{low} ranks" if low == high else f"{low} to {high} ranks"
        if row.arguments == PLAIN:
            lines += [
                f"On {where}, use the defaults: no method gains enough over wait_free.",
                "    mt.DistributedOptimizer(optimizer, model)",
            ]
        else:
            lines += [
                f"On {where}, use this, {plain.seconds / row.seconds:.1f} times as fast as "
                f"wait_free{'' if low == high else f' on {high}'}:",
                f"    mt.DistributedOptimizer(optimizer, model, {row.arguments})",
            ]
    return lines
