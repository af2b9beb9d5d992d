"""Frozen fallback: reads the bytecode of a training loop that does not use `Sampler.epochs`.

Released programs that saved at the last batch of an epoch resume with an empty loop, so that the
code after the loop still runs. That is safe only if this code reads nothing that the batches wrote:

    for epoch in ...:
        total = 0.0                     top
        for x, y in loader:
            total += loss.item()        body
            step += 1
        print(step)                     tail: safe, a counter that the program restores
        print(total / len(loader))      tail: not safe

The three parts include the callers up to the loop over epochs, and the program's own functions that
they name. Variables and attributes are matched by name. In doubt the tail counts as not safe.
Do not extend this: new programs mark their loop, see `resume`.
"""

from __future__ import annotations

import dis
import inspect
import sys
import sysconfig
from argparse import Namespace
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

INSTALLED = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))
VARIABLES = ("FAST", "NAME", "GLOBAL", "DEREF")
PLAIN = (int, float, str, type(None))  # no call changes such a value
APPENDS = (".append", ".extend")
MUTATORS = (*APPENDS, ".add", ".insert", ".setdefault")
IMPLICIT = ("__call__", "__str__", "__repr__", "__format__", "__getitem__")
RISKY = ("/", "//", "-", "BINARY_TRUE_DIVIDE", "BINARY_FLOOR_DIVIDE", "BINARY_SUBTRACT")


class Site(NamedTuple):
    """Where one frame was when the last batch was fetched."""

    frame: int  # id
    code: CodeType
    offset: int
    globals: dict[str, Any]


class Verdict(NamedTuple):
    """What the code says about a resume at the end of an epoch."""

    can_replay: bool = False    # the tail runs without a batch, and the top can run twice
    steps_before: bool = False  # the top calls some step()
    steps_inside: bool = False  # the body steps the scheduler, which thus does not count epochs


class Operation(NamedTuple):
    """An instruction. kind: LOAD, STORE, CALL (a method), LOCAL (of a called function), or ''."""

    kind: str
    name: str  # "x" for a variable, ".x" for an attribute, else the operator
    line: tuple[CodeType, int | None]


def analyze(sites: Sequence[Site], variables: Sequence[Mapping[str, Any]],
            scheduler: Any) -> Verdict:
    """Judge the loop that fetched a batch at `sites`, the innermost first.

    variables: those of the frames that still run.
    """
    program = Program(sites, variables)
    code, offset = sites[0].code, sites[0].offset
    end = dict(_for_loops(code)).get(offset)
    if end is None:  # next() fetched it, and would raise StopIteration in an empty epoch
        body = []
        for site in sites:
            loop = _innermost_loop(site.code, site.offset)
            body += program.operations(site.code, *loop or (0, len(site.code.co_code)))
            if loop:
                break
        return Verdict(steps_inside=program.steps(body, scheduler)
                       and not any(op.name == "StopIteration" for op in body))
    body, top, tail = program.operations(code, offset, end), [], []
    for site in sites:
        after = end if site is sites[0] else site.offset + 1
        outer = [loop for loop in _for_loops(site.code) if loop[0] < site.offset < loop[1]]
        first, last = outer[-1] if outer else (0, len(site.code.co_code))
        # the call that leads to the loop names the function with the loop: leave that out
        top += program.operations(site.code, first, site.offset, [one.code for one in sites])
        tail += program.operations(site.code, after, last)
        if outer:
            break
    steps_before = any(op[:2] == ("CALL", ".step") for op in top)
    sets_rate = any(op.name == ".param_groups" for op in top) and any(
        op.name == "STORE_SUBSCR" for op in top)
    return Verdict(not (steps_before or sets_rate or program.needs_batches(top, body, tail)),
                   steps_before, program.steps(body, scheduler))


class Program:
    """The values that the names of a program may have, found from its running frames."""

    def __init__(self, sites: Sequence[Site], variables: Sequence[Mapping[str, Any]]) -> None:
        self._package = str(sites[0].globals.get("__name__")).partition(".")[0]
        self._values: dict[str, list[Any]] = defaultdict(list)
        scopes = [*variables, *(site.globals for site in sites)]
        queue = deque(item for scope in scopes for item in scope.items())
        seen = set()
        while queue:
            name, value = queue.popleft()
            self._values[name].append(value)
            if id(value) not in seen:
                seen.add(id(value))
                queue += self._members(name, value)

    def _members(self, name: str, value: Any) -> list[tuple[str, Any]]:
        kind = type(value)
        if kind in (property, staticmethod, classmethod, MethodType):
            return [(name, value.fget if kind is property else value.__func__)]
        if kind is FunctionType and "__wrapped__" in vars(value):
            return [(name, vars(value)["__wrapped__"])]
        if kind is FunctionType:
            if not self._is_own(value.__module__):
                return []
            return [*value.__globals__.items(), *inspect.getclosurevars(value).nonlocals.items()]
        owners = [value] if kind in (SimpleNamespace, Namespace) or (
            kind is ModuleType and self._is_own(value.__name__)) else []
        classes = [base for base in kind.__mro__ if self._is_own(base.__module__)]
        owners += [value, *classes] if classes else []
        return [(name if key in IMPLICIT else f".{key}", member) for owner in owners
                for key, member in getattr(owner, "__dict__", {}).items()]

    def _is_own(self, module: Any) -> bool:
        package = str(module).partition(".")[0]
        file = getattr(sys.modules.get(module), "__file__", None)
        return package == self._package or (
            package != "mpitrain" and file is not None and not file.startswith(INSTALLED))

    def operations(self, code: CodeType, begin: int, end: int,
                   skip: Sequence[CodeType] = ()) -> list[Operation]:
        """Return the operations in a range of `code`, then those of the functions it names."""
        found, seen = _operations(code, begin, end, False), {code, *skip}
        for op in found:  # it grows
            for value in self._values.get(op.name, ()) if op.kind in ("LOAD", "CALL") else ():
                if type(value) is FunctionType and value.__code__ not in seen and self._is_own(
                        value.__globals__.get("__name__")):
                    seen.add(value.__code__)
                    found += _operations(value.__code__, 0, len(value.__code__.co_code), True)
        return found

    def steps(self, operations: list[Operation], scheduler: Any) -> bool:
        """Say whether `operations` call scheduler.step()."""
        return any(call.name == ".step" and ("sched" in owner.name or any(
            value is scheduler for value in self._values.get(owner.name, ())))
            for owner, call in zip(operations, operations[1:], strict=False))

    def needs_batches(self, top: list[Operation], body: list[Operation],
                      tail: list[Operation]) -> bool:
        """Say whether `tail` may read something that `body` has written."""
        reset = {op.name for op in top if op.kind == "STORE"}
        assigned = {op.name for op in body if op.kind == "STORE"}
        counters = {name for name in assigned - reset if self._is_counter(name, body)}
        mutated = self._mutated(body, reset)
        aliases = {id(value) for name in mutated for value in self._values.get(name, ())}
        risky = {op.line for op in tail if op.name in RISKY}
        stores = {op.line for op in tail if op.kind == "STORE"}
        fresh = set()  # variables that the tail has assigned itself
        for number, op in enumerate(tail):
            if op.kind == "STORE" and op.name[0] != ".":
                fresh.add(op.name)
            if op.kind != "LOAD" or op.name in fresh or not (
                    op.name in assigned | mutated
                    or any(id(value) in aliases for value in self._values.get(op.name, ()))):
                continue
            appends = op.name not in assigned and any(
                later.name in APPENDS and later.line == op.line for later in tail[number:][:4])
            counts = op.name in counters or (
                tail[number - 1].name == "len" and op.name in reset and op.line not in stores)
            if not (appends or counts and op.line not in risky):
                return True
        return False

    def _is_counter(self, name: str, body: list[Operation]) -> bool:
        first = next(op for op in body if op.name == name and op.kind in ("LOAD", "STORE"))
        return first.kind == "LOAD" and any(
            type(value) is int for value in self._values.get(name, ()))

    def _mutated(self, body: list[Operation], reset: set[str]) -> set[str]:
        """Return the names of what `body` may change in place."""
        item_stores = {op.line for op in body if op.name == "STORE_SUBSCR"}
        names = set()
        for number, op in enumerate(body):
            values = self._values.get(op.name, ()) if op.kind == "LOAD" else ()
            if op.kind == "LOAD" and any(later.name in MUTATORS for later in body[number:][:2]):
                names.add(op.name)
            changes = op.name in reset or op.line in item_stores or any(
                later.kind == "CALL" and (later.name in (*MUTATORS, ".update")
                                          or later.name.endswith("_"))
                for later in body[number:][:4])
            if any(type(value) in (list, deque, set) or (op.name in reset and not issubclass(
                    type(value), PLAIN)) or changes and hasattr(type(value), "__setitem__")
                   for value in values):
                names.add(op.name)
        return names


def _operations(code: CodeType, begin: int, end: int, called: bool) -> list[Operation]:
    """Return the operations in a range of `code`. called: its local variables are not ours."""
    lines = {offset: line for first, last, line in code.co_lines()
             for offset in range(first, last, 2)}
    found = []
    for instruction in dis.get_instructions(code):
        if not begin <= instruction.offset < end or instruction.opname == "EXTENDED_ARG":
            continue
        opname, line = instruction.opname, (code, lines.get(instruction.offset))
        words = opname.split("_")  # as LOAD_FAST, or STORE_FAST_LOAD_FAST of two variables
        uses = ["LOCAL" if called and place == "FAST" else kind
                for kind, place in zip(words, words[1:], strict=False)
                if kind in ("LOAD", "STORE") and place in VARIABLES]
        if uses:
            names = instruction.argval if len(uses) > 1 else [instruction.argval]
            found += [Operation(kind, name, line) for kind, name in zip(uses, names, strict=True)]
        elif opname in ("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR"):
            method = opname == "LOAD_METHOD" or "NULL|self" in instruction.argrepr
            found.append(Operation("CALL" if method else words[0], f".{instruction.argval}", line))
        else:
            found.append(Operation("", instruction.argrepr if opname == "BINARY_OP" else opname,
                                   line))
    return found


def _for_loops(code: CodeType) -> list[tuple[int, int]]:
    """Return where each `for` statement begins and ends, outer ones first."""
    return [(instruction.offset, instruction.argval) for instruction in dis.get_instructions(code)
            if instruction.opname == "FOR_ITER"]


def _innermost_loop(code: CodeType, offset: int) -> tuple[int, int] | None:
    """Return the range of the innermost `for` or `while` around `offset`."""
    ends = {jump.argval: jump.offset for jump in dis.get_instructions(code)
            if "JUMP" in jump.opname and jump.argval <= offset < jump.offset}
    return max(ends.items(), default=None)
