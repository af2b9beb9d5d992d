"""Frozen fallback that resumes a training loop which does not use `Sampler.epochs`.

A save after the last batch of an epoch has the same sample position whether or not the code after
the loop (scheduler step, validation) has run. `EpochIterator` tells the two apart: that code has
run if the loop got StopIteration, or fetched its batches with next(). It has not if the `for` still
runs or was left by `break`. Since zip and islice also end a loop early, a `break` is assumed only
in a `for` directly over the loader, or if the previous epoch's loop got StopIteration.

If that code has not run, the program resumes with an empty loop, so that it runs. `analyze` reads
the bytecode to check that it can do without the batches:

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
they name. Variables and attributes are matched by name. If the tail is not safe, the next epoch
starts, and `SchedulerTracker` makes up the missing scheduler step.

Do not extend this: new programs mark their loop, see `resume`.
"""

from __future__ import annotations

import dis
import inspect
import sys
import sysconfig
import traceback
import weakref
from argparse import Namespace
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from itertools import accumulate
from types import CodeType, FrameType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from mpitrain.utils import private_names, torch_compat
from mpitrain.utils.torch_compat import NEXT_DATA, NUM_YIELDED, SAMPLER_ITER

INSTALLED = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))
VARIABLES = ("FAST", "NAME", "GLOBAL", "DEREF")
PLAIN = (int, float, str, type(None))  # no call changes such a value
MUTATORS = (".add", ".insert", ".setdefault", ".update", "COPY", "DUP_TOP_TWO")  # x[key] += ...
NEED_ITEMS = {"min", "max", ".min", ".max", ".stack", ".cat", ".concatenate", ".mean", ".pop"}
NEED_ITEMS |= {".compute"}  # of torchmetrics
IMPLICIT = ("__call__", "__str__", "__repr__", "__format__", "__getitem__")
DIVISIONS = ("/", "//", "/=", "BINARY_TRUE_DIVIDE", "BINARY_FLOOR_DIVIDE", "INPLACE_TRUE_DIVIDE")
SUBSCRIPTS = ("BINARY_SUBSCR", "[]")
LOADERS = ("torch", "torchdata")  # packages whose frames lie between a loop and its Sampler
FETCHING = ("FOR_ITER", "SEND", "YIELD_FROM")  # instructions of a generator that fetches a batch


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


class ForLoop(NamedTuple):
    """A running `for` statement."""

    frame: int  # id
    code: CodeType
    offset: int  # of its FOR_ITER

    def runs(self, frame: FrameType | None) -> bool:
        """Say whether `frame`, or one that called it, is in the body of this statement."""
        own = self.find_frame(frame)
        return own is not None and self.offset < own.f_lasti < self.end

    def find_frame(self, frame: FrameType | None) -> FrameType | None:
        """Return the frame of this statement, if it is `frame` or has called it."""
        while frame is not None and not (id(frame) == self.frame and frame.f_code is self.code):
            frame = frame.f_back
        return frame

    @property
    def end(self) -> int:
        """The offset of the code after the loop."""
        return dict(_for_loops(self.code)).get(self.offset, 0)


class EpochIterator:
    """One loop over a Sampler, to the end of the epoch. `frame` has called Sampler.__iter__."""

    # Class-level defaults: pickles of earlier versions lack these attributes.
    direct = False
    tried = False  # whether next() was called
    ended = False  # whether the loop got StopIteration
    empty = False  # resumed at the end of the epoch
    last: ForLoop | None = None  # the loop that got the last batch
    sites: Sequence[Site] = ()  # the call stack at that time

    def __init__(self, sampler: Any, frame: FrameType) -> None:
        self.sampler = sampler
        self.loader = _watch_loader(frame)  # the attributes of the loader's iterator, or None
        self.direct = _is_direct(_user_frame(frame))  # a `for` over the loader itself
        self.asked = 0  # batches fetched
        self.told: int | None = None  # batches reported through `Sampler.advance`

    def begin(self, epoch: int, start: int) -> EpochIterator:
        """Start at sample `start` of `epoch`."""
        self.epoch, self.next = epoch, start
        return self

    def __iter__(self) -> Iterator[list[int]]:
        return self

    def __next__(self) -> list[int]:
        self.tried = True
        self.sampler._note_fetch(self)
        if self._is_exhausted():
            self.sampler._restore_generator()
            if self.loader is None:
                self.ended = True
            raise StopIteration
        batch: list[int] = self.sampler._batch(self.epoch, self.next)
        self.next += self.sampler.global_batch
        self.asked += 1
        if self.loader is None and self._is_exhausted():
            self.note_last_batch(sys._getframe(1))
        return batch

    def _is_exhausted(self) -> bool:
        return bool(self.sampler._end - self.next < self.sampler.global_batch)

    def batches_yielded(self) -> int:
        """Count the batches that reached the training loop, not those prefetched."""
        if self.told is not None:
            return self.told
        if self.loader is None:
            return self.asked
        return self.loader.get(NUM_YIELDED, 0) if self.is_in_use() else 0

    def replaced_by(self, other: EpochIterator) -> bool:
        """A loader with workers makes two iterators and uses only the second."""
        return not self.tried and self.loader is not None and self.loader is other.loader

    def is_in_use(self) -> bool:
        return self.loader is None or self.loader.get(SAMPLER_ITER) is self

    def has_exited(self, previous_ended: bool) -> bool:
        """After the last batch, say whether the program has reached the code after the loop."""
        if self.ended or self.last is None or self.told is not None:
            return True
        return not (self.direct or previous_ended or self.last.runs(sys._getframe(1)))

    def analyze(self, scheduler: Any) -> Verdict:
        """Return what the code of the loop says about a resume after its last batch."""
        if not self.sites:
            return Verdict(can_replay=self.empty)  # an empty loop has just been replayed
        running = {
            (id(frame), frame.f_code): frame for frame, _ in traceback.walk_stack(sys._getframe())
        }
        variables = [running[site[:2]].f_locals for site in self.sites if site[:2] in running]
        try:
            verdict = analyze(self.sites, variables, scheduler)
        except Exception:  # it walks over arbitrary objects, and must not fail a save
            return Verdict()
        return verdict if self.told is None else verdict._replace(can_replay=False)

    def note_last_batch(self, frame: FrameType | None) -> None:
        """Record which code fetches the last batch through `frame`.

        Generators in between, such as a progress bar, are passed through.
        """
        while frame is not None and _is_generator(frame) and _opname(frame) in FETCHING:
            frame = frame.f_back
        if frame is None:
            return
        self.sites = [
            Site(id(caller), caller.f_code, _offset(caller), caller.f_globals)
            for caller, _ in traceback.walk_stack(frame)
        ]
        if _opname(frame) == "FOR_ITER":
            self.last = ForLoop(id(frame), frame.f_code, _offset(frame))

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "last": None, "sites": ()}


def _watch_loader(frame: FrameType) -> dict[str, Any] | None:
    """Return the attributes of the DataLoader iterator that runs in `frame`, None if none does.

    The attributes, not the iterator: they can still be read after a loop was left by `break`, and
    holding them keeps no worker process alive. `_next_data` is wrapped to see the last batch,
    which workers have prefetched from the Sampler earlier.
    """
    loader: Any = frame.f_locals.get("self")
    if not type(loader).__name__.endswith("DataLoaderIter"):
        return None
    private_names.require(torch_compat.LOADERS)
    if hasattr(type(loader), NEXT_DATA) and NEXT_DATA not in vars(loader):
        loader_ref: Callable[[], Any] = weakref.ref(loader)

        def next_data() -> Any:
            loader = loader_ref()
            current: Any = vars(loader).get(SAMPLER_ITER)
            try:
                data = getattr(type(loader), NEXT_DATA)(loader)
            except StopIteration:
                if isinstance(current, EpochIterator):
                    current.ended = True
                    current.sampler._note_end(current)
                raise
            tracked = isinstance(current, EpochIterator) and current._is_exhausted()
            if tracked and current.batches_yielded() + 1 == current.asked:
                current.note_last_batch(sys._getframe(2))
            return data

        setattr(loader, NEXT_DATA, next_data)
    attributes: dict[str, Any] = vars(loader)
    return attributes


def _user_frame(frame: FrameType | None) -> FrameType | None:
    """Return the first of `frame` and its callers that is outside the loader."""
    while frame is not None and frame.f_globals.get("__name__", "").split(".")[0] in LOADERS:
        frame = frame.f_back
    return frame


def _is_direct(frame: FrameType | None) -> bool:
    """Say whether `frame` begins a `for` statement, outside a generator, which may be dropped."""
    return frame is not None and not _is_generator(frame) and _opname(frame) == "GET_ITER"


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def _opname(frame: FrameType) -> str:
    return dis.opname[frame.f_code.co_code[_offset(frame)]]


def _offset(frame: FrameType) -> int:
    """Return the offset of the current instruction; f_lasti may point into its inline cache."""
    offset, code = max(frame.f_lasti, 0), frame.f_code.co_code
    while offset and dis.opname[code[offset]] == "CACHE":
        offset -= 2
    return offset


class SchedulerTracker:
    """Uses a scheduler that steps once per epoch (or None) to tell how far the program got."""

    _loaded: Sequence[float] = ()  # the learning rates at the resume

    def __init__(self, scheduler: Any = None) -> None:
        # A ChainedScheduler has no counter; its first scheduler does.
        self._scheduler = scheduler
        self._counts = (
            scheduler
            if hasattr(scheduler, "last_epoch")
            else next(iter(torch_compat.chained_schedulers(scheduler)), None)
        )
        self._began: list[Any] | None = None  # its counters when the last loop began

    @property
    def scheduler(self) -> Any:
        return self._scheduler

    def begin(self) -> None:
        """Note the start of a loop over an epoch."""
        self._began = self._counters()

    def is_unchanged(self) -> bool:
        """Say whether it has made no step since the last loop began."""
        return self._began == self._counters()

    def is_at(self, epoch: int) -> bool:
        """Say whether it has made a step after each epoch before `epoch`."""
        return getattr(self._counts, "last_epoch", None) == epoch

    def lacks_a_step(self, epoch: int) -> bool:
        """Say whether it has made a step after each epoch before `epoch` but the last.

        One that steps with every batch has made more, or has a fractional T_cur.
        """
        return epoch > 0 and self.is_at(epoch - 1) and getattr(self._counts, "T_cur", 0) % 1 == 0

    def resume(self) -> None:
        """Silence torch's step-order warning: the optimizer stepped before the save."""
        optimizer = getattr(self._counts, "optimizer", None)
        if optimizer is not None:
            torch_compat.mark_stepped(optimizer)
        self._loaded = [float(group["lr"]) for group in self._groups()]

    def catch_up(self) -> None:
        """Make the missing step, unless it needs a metric.

        A learning rate that the program has set since `resume` stays.
        """
        changed = [
            (group, group["lr"])
            for group, rate in zip(self._groups(), self._loaded, strict=False)
            if float(group["lr"]) != rate
        ]
        try:
            inspect.signature(self._scheduler.step).bind()
        except TypeError:
            return
        self._scheduler.step()
        for group, rate in changed:
            group["lr"] = rate

    def _groups(self) -> list[dict[str, Any]]:
        return getattr(getattr(self._counts, "optimizer", None), "param_groups", [])

    def _counters(self) -> list[Any]:
        names = ("last_epoch", "T_cur", "_step_count")
        return [getattr(self._counts, name, None) for name in names]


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
    body = program.operations(code, offset, end)
    top = []
    tail = []
    for site in sites:
        after = end if site is sites[0] else site.offset + 1
        outer = [loop for loop in _for_loops(site.code) if loop[0] < site.offset < loop[1]]
        first, last = outer[-1] if outer else (0, len(site.code.co_code))
        # the call that leads to the loop names the function with the loop: leave that out
        top += program.operations(site.code, first, site.offset, [call.code for call in sites])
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
        own_module = kind is ModuleType and self._is_own(value.__name__)
        owners = [value] if own_module or kind in (SimpleNamespace, Namespace) else []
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
        for op in found:  # the loop appends to it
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
            (op.name in DIVISIONS and _slot(line, number, later) == 0)
            or (op.name in SUBSCRIPTS and _slot(line, number, later) == 1)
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
        constructors = self._functions(".__init__")
        ops = [op for code in constructors for op in self.operations(code, 0, len(code.co_code))]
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
                    (later.name == "STORE_SUBSCR" and _slot(line, number, place) == 1)
                    or (place - number < 4 and _mutates(later))
                    for place, later in enumerate(line)
                    if place > number
                )
                mutable = any(
                    type(value) in (list, deque)
                    or (changed and _is_container(value))
                    or (op.name in reset and not issubclass(type(value), PLAIN))
                    for value in values
                )
                if mutable or (op.kind == "LOAD" and not values and changed):
                    names.add(op.name)
        found = (value for name in names for value in self._values.get(name, ()))
        ids = set(map(id, filter(_is_container, found)))
        return names | {name for name, values in self._values.items() if ids & set(map(id, values))}


def _statements(operations: list[Operation]) -> list[list[Operation]]:
    """Split `operations` at each new line, and after assignments."""
    statements: list[list[Operation]] = []
    for before, op in zip([None, *operations], operations, strict=False):
        if before is None or before.line != op.line or before.kind == "STORE" != op.kind:
            statements.append([])
        statements[-1].append(op)
    return statements


def _mutates(op: Operation) -> bool:
    return op.name in MUTATORS or (op.kind == "CALL" and op.name.endswith("_"))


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
    return [(op.offset, op.argval) for op in dis.get_instructions(code) if op.opname == "FOR_ITER"]


def _innermost_loop(code: CodeType, offset: int) -> tuple[int, int] | None:
    """Return the range of the innermost `for` or `while` around `offset`."""
    ends = {
        jump.argval: jump.offset
        for jump in dis.get_instructions(code)
        if "JUMP" in jump.opname and jump.argval <= offset < jump.offset
    }
    return max(ends.items(), default=None)
