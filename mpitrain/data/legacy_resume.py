"""Frozen fallback: reads the bytecode of a training loop that does not use `Sampler.epochs`.

Released programs that saved at the last batch of an epoch resume with an empty loop, so that the
code after the loop still runs. That is safe only if this code can do without the batches:

    for epoch in ...:
        total = 0.0                     top
        for x, y in loader:
            total += loss.item()        body
            step += 1
        print(step)                     tail: safe
        print(loss)                     not safe: undefined
        print(total)                    not safe: reset at the top
        print(seconds / step)           not safe: may be zero or empty, which fails here

The three parts include the callers up to the loop over epochs, and the program's own functions that
they name. Variables and attributes are matched by name.
Do not extend this: new programs mark their loop, see `resume`.
"""

from __future__ import annotations

import dis
import inspect
import sys
import sysconfig
from argparse import Namespace
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence, Sized
from itertools import accumulate
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

INSTALLED = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))
VARIABLES = ("FAST", "NAME", "GLOBAL", "DEREF")
PLAIN = (int, float, str, type(None))  # no call changes such a value
MUTATORS = (".add", ".insert", ".setdefault", ".update", "COPY", "DUP_TOP_TWO")  # x[key] += ...
NEED_ITEMS = (
    "min",
    "max",
    ".min",
    ".max",
    ".stack",
    ".cat",
    ".concatenate",
    ".mean",
    ".pop",
    ".compute",
)
IMPLICIT = ("__call__", "__str__", "__repr__", "__format__", "__getitem__")
DIVISIONS = ("/", "//", "/=", "BINARY_TRUE_DIVIDE", "BINARY_FLOOR_DIVIDE", "INPLACE_TRUE_DIVIDE")
SUBSCRIPTS = ("BINARY_SUBSCR", "[]")


class Site(NamedTuple):
    """Where one frame was when the last batch was fetched."""

    frame: int  # id
    code: CodeType
    offset: int
    globals: dict[str, Any]


class Verdict(NamedTuple):
    """What the code says about a resume at the end of an epoch."""

    can_replay: bool = False  # the tail runs without a batch, and the top can run twice
    steps_before: bool = False  # the top calls some step()
    steps_inside: bool = False  # the body steps the scheduler, which thus does not count epochs


class Operation(NamedTuple):
    """An instruction. kind: LOAD, STORE, CALL (a method), LOCAL (of a called function), or ''."""

    kind: str
    name: str  # "x" for a variable, ".x" for an attribute, else the operator
    line: tuple[CodeType, int | None]
    effect: int  # on the depth of the stack


def analyze(
    sites: Sequence[Site], variables: Sequence[Mapping[str, Any]], scheduler: Any
) -> Verdict:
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
        return Verdict(
            steps_inside=program.steps(body, scheduler)
            and not any(op.name == "StopIteration" for op in body)
        )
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
    scales_rate = any(op.name == ".param_groups" for op in top) and (
        {op.line for op in top if op.name == "STORE_SUBSCR"}
        & {
            key.line
            for key, op in zip(top, top[1:], strict=False)
            if key.name == "'lr'" and op.name != "STORE_SUBSCR"
        }
    )
    return Verdict(
        not (steps_before or scales_rate or program.needs_batches(top, body, tail)),
        steps_before,
        program.steps(body, scheduler) and not program.steps(tail, scheduler),
    )


class Program:
    """The values that the names of a program may have, found from its running frames."""

    def __init__(self, sites: Sequence[Site], variables: Sequence[Mapping[str, Any]]) -> None:
        self._package = str(sites[0].globals.get("__name__")).partition(".")[0]
        self._values: dict[str, list[Any]] = defaultdict(list)
        self._owners: dict[str, set[int]] = {}  # ids of the objects that have an attribute
        scopes = [*variables, *(site.globals for site in sites)]
        queue = deque(item for scope in scopes for item in scope.items())
        seen = set()
        while queue:
            name, value = queue.popleft()
            self._values[name].append(value)
            if id(value) not in seen:
                seen.add(id(value))
                members = self._members(name, value)
                queue += members
                for key, _ in members:
                    if key[0] == ".":
                        self._owners.setdefault(key, set()).add(id(value))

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
        owners = (
            [value]
            if kind in (SimpleNamespace, Namespace)
            or (kind is ModuleType and self._is_own(value.__name__))
            else []
        )
        classes = [base for base in kind.__mro__ if self._is_own(base.__module__)]
        owners += [value, *classes] if classes else []
        return [
            (name if key in IMPLICIT else f".{key}", member)
            for owner in owners
            for key, member in getattr(owner, "__dict__", {}).items()
        ]

    def _is_own(self, module: Any) -> bool:
        package = str(module).partition(".")[0]
        file = getattr(sys.modules.get(module), "__file__", None)
        return package == self._package or (
            package != "mpitrain" and file is not None and not file.startswith(INSTALLED)
        )

    def operations(
        self, code: CodeType, begin: int, end: int, skip: Sequence[CodeType] = ()
    ) -> list[Operation]:
        """Return the operations in a range of `code`, then those of the functions it names."""
        found, seen = _operations(code, begin, end, False), {code, *skip}
        for op in found:  # it grows
            for called in self._functions(op.name) if op.kind in ("LOAD", "CALL") else ():
                if called not in seen:
                    seen.add(called)
                    found += _operations(called, 0, len(called.co_code), True)
        return found

    def steps(self, operations: list[Operation], scheduler: Any) -> bool:
        """Say whether `operations` call scheduler.step()."""
        return any(
            call.name == ".step"
            and (
                "sched" in owner.name
                or any(value is scheduler for value in self._values.get(owner.name, ()))
            )
            for owner, call in zip(operations, operations[1:], strict=False)
        )

    def needs_batches(
        self, top: list[Operation], body: list[Operation], tail: list[Operation]
    ) -> bool:
        """Say whether `tail` may fail if `body` has not run."""
        first_use = {op.name: op.kind for op in reversed(body) if op.kind in ("LOAD", "STORE")}
        assigned = {op.name for op in body if op.kind == "STORE"}
        reset = {op.name for op in top if op.kind == "STORE" and op.name[0] != "."}
        written = assigned | self._mutated(body, reset)
        shared = self._objects(body) & self._objects(tail)
        written = {
            name for name in written if name not in self._owners or self._owners[name] & shared
        }
        initialized = self._initialized()
        undefined = {name for name in assigned - initialized if first_use[name] == "STORE"}
        for line in _statements(tail):
            reads = [
                number
                for number, op in enumerate(line)
                if op.kind == "LOAD" and op.name in written and not _is_appended(line, number)
            ]
            for number in reads:
                name, counted = line[number].name, line[number - 1].name == "len"
                if name in undefined or name in reset and not counted or self._fails(line, number):
                    return True
            for op in line:  # what is computed from them fails alike; an attribute stays suspect
                if op.kind == "STORE" and op.name[0] != ".":
                    (written.add if reads else written.discard)(op.name)
                    undefined.discard(op.name)
                    reset.discard(op.name)
        return False

    def _fails(self, line: list[Operation], number: int) -> bool:
        """Say whether `line` may raise if what it loads at `number` is zero or empty."""
        counter = any(type(value) is int for value in self._values.get(line[number].name, ()))
        if any(op.name in NEED_ITEMS and not counter or self._divides(op.name) for op in line):
            return True
        return any(
            op.name in DIVISIONS
            and _slot(line, number, later) == 0
            or op.name in SUBSCRIPTS
            and _slot(line, number, later) == 1
            for later, op in enumerate(line)
            if later > number
        )

    def _divides(self, name: str) -> bool:
        """Say whether `name` is a function of the program that divides by one of its arguments."""
        for code in self._functions(name):
            ops = _operations(code, 0, len(code.co_code), True)
            arguments = set(code.co_varnames[: code.co_argcount]) - {"self"}
            if any(
                op.name in DIVISIONS
                and ops[number].line == op.line
                and ops[number].name in arguments
                and _slot(ops, number, later) == 0
                for later, op in enumerate(ops)
                for number in range(max(later - 6, 0), later)
            ):
                return True
        return False

    def _functions(self, name: str) -> list[CodeType]:
        return [
            value.__code__
            for value in self._values.get(name, ())
            if type(value) is FunctionType and self._is_own(value.__globals__.get("__name__"))
        ]

    def _objects(self, operations: list[Operation]) -> set[int]:
        return {id(value) for op in operations for value in self._values.get(op.name, ())}

    def _initialized(self) -> set[str]:
        """Return the attributes that a constructor sets to a value other than None."""
        ops = [
            op
            for code in self._functions(".__init__")
            for op in self.operations(code, 0, len(code.co_code))
        ]
        return {
            op.name
            for number, op in enumerate(ops)
            if op.kind == "STORE" and op.name[0] == "." and ops[number - 2].name != "None"
        }

    def _mutated(self, body: list[Operation], reset: set[str]) -> set[str]:
        """Return the names of what `body` may change in place, and their aliases."""
        names = set()
        for line in _statements(body):
            for number, op in enumerate(line):
                values = self._values.get(op.name, ()) if op.kind == "LOAD" else ()
                changed = _is_appended(line, number) or any(
                    later.name == "STORE_SUBSCR"
                    and _slot(line, number, place) == 1
                    or place - number < 4
                    and (
                        later.name in MUTATORS or later.kind == "CALL" and later.name.endswith("_")
                    )
                    for place, later in enumerate(line)
                    if place > number
                )
                if (
                    op.kind == "LOAD"
                    and not values
                    and changed
                    or any(
                        type(value) in (list, deque)
                        or changed
                        and _is_container(value)
                        or op.name in reset
                        and not issubclass(type(value), PLAIN)
                        for value in values
                    )
                ):
                    names.add(op.name)
        ids = {
            id(value)
            for name in names
            for value in self._values.get(name, ())
            if _is_container(value)
        }
        return names | {name for name, values in self._values.items() if ids & set(map(id, values))}


def _statements(operations: list[Operation]) -> list[list[Operation]]:
    """Split `operations` at each new line, and after assignments."""
    statements: list[list[Operation]] = []
    for before, op in zip([None, *operations], operations, strict=False):
        if before is None or before.line != op.line or before.kind == "STORE" != op.kind:
            statements.append([])
        statements[-1].append(op)
    return statements


def _is_container(value: Any) -> bool:
    kind = type(value)
    return hasattr(kind, "compute") or (  # a metric of torchmetrics
        issubclass(kind, Sized) and not issubclass(kind, PLAIN) and not hasattr(kind, "forward")
    )


def _is_appended(line: list[Operation], number: int) -> bool:
    return any(
        op.name in (".append", ".extend") and _slot(line, number, later) == 0
        for later, op in enumerate(line)
        if later > number
    )


def _slot(operations: list[Operation], number: int, later: int) -> int:
    """Return how far below the top of the stack the result of `number` has gone before `later`."""
    depths = list(accumulate((op.effect for op in operations[number + 1 : later]), initial=0))
    return depths[-1] - min(depths)


def _operations(code: CodeType, begin: int, end: int, called: bool) -> list[Operation]:
    """Return the operations in a range of `code`. called: its local variables are not ours."""
    lines = {
        offset: line for first, last, line in code.co_lines() for offset in range(first, last, 2)
    }
    found = []
    for instruction in dis.get_instructions(code):
        if not begin <= instruction.offset < end or instruction.opname == "EXTENDED_ARG":
            continue
        opname, line = instruction.opname, (code, lines.get(instruction.offset))
        effect = dis.stack_effect(instruction.opcode, instruction.arg)
        words = opname.split("_")  # as LOAD_FAST, or STORE_FAST_LOAD_FAST of two variables
        uses = [
            "LOCAL" if called and place == "FAST" else kind
            for kind, place in zip(words, words[1:], strict=False)
            if kind in ("LOAD", "STORE") and place in VARIABLES
        ]
        if uses:
            names = instruction.argval if len(uses) > 1 else [instruction.argval]
            found += [
                Operation(kind, name, line, effect // len(uses))
                for kind, name in zip(uses, names, strict=True)
            ]
        elif opname in ("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR"):
            method = opname == "LOAD_METHOD" or "NULL|self" in instruction.argrepr
            found.append(
                Operation("CALL" if method else words[0], f".{instruction.argval}", line, effect)
            )
        else:
            named = opname == "BINARY_OP" or instruction.argrepr in ("None", "'lr'")
            found.append(Operation("", instruction.argrepr if named else opname, line, effect))
    return found


def _for_loops(code: CodeType) -> list[tuple[int, int]]:
    """Return where each `for` statement begins and ends, outer ones first."""
    return [
        (instruction.offset, instruction.argval)
        for instruction in dis.get_instructions(code)
        if instruction.opname == "FOR_ITER"
    ]


def _innermost_loop(code: CodeType, offset: int) -> tuple[int, int] | None:
    """Return the range of the innermost `for` or `while` around `offset`."""
    ends = {
        jump.argval: jump.offset
        for jump in dis.get_instructions(code)
        if "JUMP" in jump.opname and jump.argval <= offset < jump.offset
    }
    return max(ends.items(), default=None)
