"""Make docs/api.md: every public name with its arguments, from signatures and docstrings.

    python docs/api.py --write

Without --write it prints the page. What the page says is mended in the docstrings.
"""

import inspect
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from typing import Any

from mpitrain.ending import Ending
from mpitrain.lanes import Bound
from mpitrain.traffic import Traffic

import mpitrain
from mpitrain import cli, errors
from mpitrain.executors.engine.lane import Work

PAGE = Path(__file__).with_name("api.md")
COLUMNS = 100  # of the sources, and of the page's code

# What a program calls an object of each class.
HANDLES = {mpitrain.Communicator: "comm", Work: "work", Bound: "bound", mpitrain.Sampler: "sampler",
           mpitrain.DistributedOptimizer: "optimizer", mpitrain.SyncBatchNorm: "norm",
           mpitrain.Checkpoints: "checkpoints", Traffic: "traffic", Ending: "ending",
           mpitrain.Loop: "loop"}
RETURNED = (mpitrain.Communicator, Work, Bound, Traffic)  # no program makes one itself
# What the module itself does not name, and after which of its names it stands.
BESIDE = {"Work": "Communicator", "Bound": "Communicator", "Traffic": "DistributedOptimizer",
          "Ending": "Checkpoints"}
# Methods for other parts of the package, and what the docstring of the class says.
INSIDE = {"communication_state", "load_communication_state", "note_step", "lane", "retire",
          "chosen", "fail", "check_state_dict", "follow_scheduler", "follow_state", "param_groups",
          "state", "defaults", "forward", "listen", "follow", "exchange"}

HEAD = """# API

Every public name, made from its docstring by `python docs/api.py --write`.

```python
import mpitrain as mt
```

*Collective* is what all ranks call, in the same order; *local* is what any rank may call by itself.
A wrong argument raises UsageError before any rank communicates; [`mt.errors`](#errors) lists all
exceptions."""


def page() -> str:
    """Return the page as text."""
    names = [name for name in mpitrain.__all__ if not name.startswith("__")]
    public = {name: getattr(mpitrain, name) for name in names}
    listed = [each for name in names
              for each in (name, *(other for other, place in BESIDE.items() if place == name))]
    public.update(Work=Work, Bound=Bound, Traffic=Traffic, Ending=Ending)
    contents = [(f"[`{called(name)}`](#{name.lower()})", opening(public[name])) for name in listed]
    commands = [(f"`mpitrain {name}`", about) for name, (_, about) in cli.COMMANDS.items()]
    parts = [HEAD, table("name", [*contents, ("[`mpitrain`](#commands)", "The commands.")])]
    for name in listed:
        parts += [f"## {name}", *section(name, public[name])]
    parts += ["## Commands", "`mpitrain COMMAND -h` lists the options.", table("command", commands)]
    return "\n\n".join(parts) + "\n"


def called(name: str) -> str:
    """Return what a program writes for a name."""
    return name if name in BESIDE else f"mt.{name}"


def table(title: str, rows: Iterable[tuple[str, str]]) -> str:
    """Return a table of names and what they are."""
    return "\n".join([f"| {title} | |", "| --- | --- |",
                      *(f"| {name} | {' '.join(about.split())} |" for name, about in rows)])


def opening(value: Any) -> str:
    """Return the first sentence of a docstring."""
    return re.split(r"(?<=\.)\s|\n\n", inspect.getdoc(value) or "")[0]


def section(name: str, value: Any) -> Iterator[str]:
    """Yield what stands below a name: of a class, its methods too."""
    if value is errors:
        yield from text(value, ())
        yield table("exception", [(f"`{each}`", getattr(errors, each).__doc__)
                                  for each in errors.__all__])
    elif not inspect.isclass(value):
        yield from function(f"mt.{name}", value)
    else:
        yield from methods(name, value)


def methods(name: str, kind: type) -> Iterator[str]:
    """Yield how an object of a class is made, its properties and its methods."""
    if kind not in HANDLES:  # a value: its options say it all
        yield from function(f"mt.{name}", kind)
        return
    handle = HANDLES[kind]
    attributes = re.findall(r"\bself\.([a-z]\w*)", inspect.getsource(kind))
    if kind in RETURNED:
        yield from text(kind, attributes)
    else:
        yield from function(called(name), kind, attributes)
    members = {key: member for key, member in vars(kind).items()
               if key[0] != "_" and key not in INSIDE}
    properties = [(f"`{handle}.{key}`", inspect.getdoc(member) or "")
                  for key, member in members.items() if isinstance(member, property)]
    if properties:
        yield table("property", properties)
    if "__call__" in vars(kind):
        yield from function(handle, vars(kind)["__call__"])
    for key, member in members.items():
        if inspect.isroutine(member):
            yield f"### {name}.{key}"
            owner = f"mt.{name}" if isinstance(member, classmethod) else handle
            yield from function(f"{owner}.{key}", getattr(kind, key))


def function(name: str, value: Any, attributes: Iterable[str] = ()) -> Iterator[str]:
    """Yield how `value` is called, and its docstring. A default that is a function is for tests."""
    signature = inspect.signature(value)
    own = [one.replace(annotation=one.empty) for key, one in signature.parameters.items()
           if key != "self" and not inspect.isroutine(one.default)
           and (one.kind is not one.VAR_KEYWORD or f"{key}: " in (inspect.getdoc(value) or ""))]
    signature = signature.replace(parameters=own, return_annotation=signature.empty)
    call = name + str(signature).replace("'", '"')
    yield code(textwrap.fill(call, COLUMNS, subsequent_indent=" " * (len(name) + 1)), "python")
    yield from text(value, [*signature.parameters, *attributes])


def code(lines: str, language: str = "") -> str:
    """Return `lines` as a block of code."""
    return f"```{language}\n{lines}\n```"


def text(value: Any, names: Iterable[str]) -> Iterator[str]:
    """Yield the paragraphs of a docstring as Markdown; what it says of `names` becomes a list.

    A line that ends with a sentence, and before it had to, ends a paragraph.
    """
    name = rf"(?:{'|'.join(names) or '(?!)'})(?:=\w+)?"
    told = rf"{name}(?:, {name})*"
    indent = 0 if inspect.ismodule(value) else 4 + 4 * value.__qualname__.count(".")
    for block in (inspect.getdoc(value) or "").split("\n\n"):
        if block.startswith("    "):
            yield code(textwrap.dedent(block))
            continue
        first, *lines = block.split("\n")
        joined, room = first, COLUMNS - indent
        for before, line in zip([first, *lines], lines, strict=False):
            early = len(before) + len(line.split()[0]) < room and before[-1] in ".;:)"
            joined += ("\n" if early else " ") + line
        joined = re.sub(rf"(?<=[.;)]) (?={told}: |Raises |Cost: |Source: )", "\n", joined)
        lines = re.sub(rf"^({told}): ", lambda found: f"- `{found[1].replace(', ', '`, `')}`: ",
                       joined, flags=re.MULTILINE).split("\n")
        for listed, group in groupby(lines, key=lambda line: line.startswith("- ")):
            yield ("\n" if listed else "\n\n").join(group)


if __name__ == "__main__":
    if sys.argv[1:] == ["--write"]:
        PAGE.write_text(page())
    else:
        print(page(), end="")
