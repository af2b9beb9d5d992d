"""The manual's page on collective algorithms, made from the table: `mpitrain draw --docs`.

What an algorithm is for, its cost, limits and source stand in its module and its docstring, and
nowhere else; its rounds and messages are those of its proof.
"""

import importlib
import inspect
import re

from mpitrain.collectives import TABLE
from mpitrain.collectives import draw as drawing
from mpitrain.collectives.algorithm import REDUCING
from mpitrain.collectives.prove import prove

RANKS = 4
TWO_NODES = (0, 0, 1, 1)   # for what depends on nodes
SIZES = (4, 5, 16)         # of the overview

HEAD = """# Collective algorithms

`mpitrain draw --docs` generates this page from `mpitrain/collectives`. `mpitrain draw`, `prove`,
`simulate` and `bench` draw, verify, predict and time an algorithm on any number of ranks.

Costs are for P ranks and M bytes: alpha is the latency of a message, beta the transfer time per
byte, and gamma the reduction time per byte.

In the diagrams, each column is a rank and each entry a chunk of its buffer. A partial sum lists the
ranks that it includes, and `*` is a complete sum. Without a reduction, an entry names the chunk's
source rank, and `.` is not yet received. Each rank numbers its own rounds.

`algorithm="library"` calls MPI's own collective. So does `all_to_all` between nodes, except on up
to 32 ranks of MPICH or Open MPI, where all blocks are sent at once. Within a node, `auto`
selects `direct` over shared memory. It also selects `direct` for long messages among 3 to 8 nodes
with one rank each, and `recursive_doubling` for up to about 4 MiB between two such nodes.

## Overview

Each cell gives the number of rounds and the bytes that the busiest rank sends. `hierarchical` uses
two ranks per node, and a dash marks an unsupported layout.
"""


def page():
    """Return the page as text. Pure."""
    parts = [_wrapped(HEAD), _overview()]
    for module in dict.fromkeys(row.program.__module__ for row in _rows()):
        opening = inspect.getdoc(importlib.import_module(module))
        parts.append(f"## {module.rpartition('.')[2]}\n\n{_text(opening)}")
        parts += [_row(row) for row in _rows() if row.program.__module__ == module]
    return "\n\n".join(part.strip("\n") for part in parts) + "\n"


def _rows():
    return [row for rows in TABLE.values() for row in rows.values()]


def _overview():
    head = ["| collective | algorithm |", "| --- | --- |"]
    for size in SIZES:
        head[0] += f" P = {size} |"
        head[1] += " --- |"
    lines = [f"| {row.collective} | {row.name} | "
             + " | ".join(_figures(row, size) for size in SIZES) + " |" for row in _rows()]
    return "\n".join([*head, *lines])


def _figures(row, size):
    nodes = tuple(rank // 2 for rank in range(size)) if row.needs_nodes else None
    if row.refuses(size, nodes):
        return "-"
    proof = prove(row, size, nodes)
    return f"{proof.rounds}, {max(proof.sent) / row.chunks(size, nodes):.3g} M"


def _row(row):
    nodes = TWO_NODES if row.needs_nodes else None
    about, cost, source = docstring(row)
    ranks = "any number of ranks"
    if row.needs_nodes:
        refused = row.refuses(3, (0, 0, 1))
        ranks += ", the same number on every node" if refused else " on each node"
    order = ""
    if row.collective in REDUCING:
        order = ("; sums in a fixed order, so it supports `reproducible=True`"
                 if row.reproducible else "; the summation order differs between chunks")
    facts = [f"- Cost: {cost}", f"- Limits: {ranks}{order}.", f"- Source: {source}"]
    picture = drawing.draw(row, RANKS, nodes)
    return "\n\n".join([f"### {row.collective} {row.name}", about, "\n".join(facts),
                        f"```\n{picture}\n```"])


def docstring(row):
    """Return (what it does, cost, source) from the docstring of a row's program. Pure.

    A source given as that of another function of the module is that function's.
    """
    text = " ".join(inspect.getdoc(row.program).split())
    about, _, rest = re.sub(r"Cost([:,])", r"COST\1", text).partition("COST")
    cost, _, source = rest.partition("Source:")
    return about.strip(), cost.lstrip(":, ").strip(), _source(row.program, source.strip())


def _source(function, said):
    other = re.match(r"as `(\w+)`(.*)", said)
    if not other:
        return said
    named = getattr(importlib.import_module(function.__module__), other[1])
    theirs = " ".join(inspect.getdoc(named).split()).partition("Source:")[2].strip()
    rest = other[2].strip(" .,")
    return _source(named, theirs) + (f" Here: {rest}." if rest else "")


def _text(opening):
    """Return a module's docstring as Markdown: its indented parts become blocks."""
    blocks = []
    for part in opening.split("\n\n"):
        indented = all(line.startswith("  ") for line in part.splitlines())
        blocks.append(f"```\n{part}\n```" if indented else part)
    return "\n\n".join(blocks).replace("\n```\n\n```\n", "\n\n")


def _wrapped(text):
    """Return `text` with every paragraph on one line, as Markdown joins them anyway."""
    return "\n\n".join(" ".join(part.split("\n")) if not part.startswith("#") else part
                       for part in text.strip().split("\n\n"))
