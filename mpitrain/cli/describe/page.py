"""docs/collectives.md, made from the table: `mpitrain draw --docs > docs/collectives.md`.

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

Made from the table in `mpitrain/collectives` by `mpitrain draw --docs`; a test holds it to that.

P ranks, a message of M bytes; alpha seconds a message, beta seconds a byte, gamma seconds a byte
combined. In a drawing each column is a rank and each entry one chunk of its buffer. {reading}
`mpitrain draw` draws any row for any ranks, `mpitrain prove` proves it, `mpitrain simulate` lets
the clock run, and `mpitrain bench` measures it.

The MPI library's own call is `algorithm="library"`. `all_to_all` is that, except with MPICH on 3 to
32 ranks of several nodes: there blocks from 64 KiB on travel all at once. Among the ranks of
one node `direct` runs through shared slots instead of messages, and is what `auto` takes there, as
it does for long messages among 3 to 8 nodes of a rank each.

## Overview

Rounds, and bytes sent by the busiest rank in units of M, for {sizes} ranks (hierarchical: on nodes
of two ranks; a dash: these ranks are refused).
"""


def page():
    """Return the page as text. Pure."""
    reading = inspect.getdoc(drawing).split("\n\n")[-1]
    reading = " ".join(reading.split()).partition("A cell lists the chunks. ")[2]
    sizes = ", ".join(map(str, SIZES[:-1])) + f" and {SIZES[-1]}"
    parts = [_wrapped(HEAD.format(reading=reading, sizes=sizes)), _overview()]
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
        ranks += ", if every node has as many" if refused else " on nodes of any shape"
    order = ""
    if row.collective in REDUCING:
        order = ("; sums over the fixed tree, so allowed with `reproducible=True`"
                 if row.reproducible else "; each chunk is summed in an order of its own")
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
    return _source(named, theirs) + (f" For this one: {rest}." if rest else "")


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
