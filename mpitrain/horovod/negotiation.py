"""Rounds: how the ranks of a set find out what all of them want to be done, and then do it.

In Horovod an operation has a name, and ranks may ask for several in any order. So what is asked for
waits until somebody waits for it. Then the ranks compare: mostly all want the same, of which one
short all-reduce tells. Else they tell each other the names, and do what all have asked for. A rank
that has joined takes part with zeros.
"""

from __future__ import annotations

import zlib
from collections import Counter
from typing import Any, NamedTuple

import torch
from torch.distributed import AllreduceOptions, ReduceOp

from mpitrain.errors import Disagreement
from mpitrain.horovod.calls import TABLE
from mpitrain.horovod.exceptions import translate_errors

JOINED = -(1 << 40)  # below every digest, and below its negative


class Request(NamedTuple):
    """What is to be done, as the ranks must agree on it."""

    kind: str  # of `calls.TABLE`
    dtype: torch.dtype | None
    shapes: tuple[tuple[int, ...], ...]  # of the tensors; of one that is gathered, without its rows
    options: tuple[Any, ...]  # what that kind needs to know

    def __str__(self) -> str:
        shapes = ", ".join(str(shape) for shape in self.shapes[:3])
        more = ", ..." if len(self.shapes) > 3 else ""
        return f"{self.kind}{self.options} of {self.dtype}, {shapes}{more}"


class Handle:
    """Something asked for: its result, once it is done."""

    def __init__(self, request: Request, tensors: list[torch.Tensor]) -> None:
        self.request, self.tensors = request, tensors
        self.done = False
        self.result: Any = None
        self.finish: Any = None  # result -> what the program gets
        self.rounds: Any = None  # that it is done in


class Rounds:
    """Those of the ranks of a process group."""

    def __init__(self, group: Any) -> None:
        self.group = group
        self._pending: dict[str, Handle] = {}
        self._counts: Counter[str] = Counter()
        self._joined: set[int] = set()
        self._last: set[int] = set()
        most: Any = AllreduceOptions()
        most.reduceOp, most.asyncOp = ReduceOp.MAX, False
        self._most = most

    def put(self, name: str | None, request: Request, tensors: list[torch.Tensor]) -> Handle:
        """Ask for `request` on `tensors`; return its Handle at once."""
        if name is None:
            name = f"{request.kind}.noname.{self._counts[request.kind]}"
            self._counts[request.kind] += 1
        if name in self._pending:
            raise Disagreement(
                f"{name!r} was asked for already, and is not done: give every "
                "operation a name of its own, or none"
            )
        handle = self._pending[name] = Handle(request, tensors)
        return handle

    def finish(self, handle: Handle) -> Any:
        """Return the result of `handle`, once all ranks have asked for the same."""
        while not handle.done:
            self._round()
        if handle.finish is not None:
            handle.result, handle.finish = handle.finish(handle.result), None
        return handle.result

    def look(self, handle: Handle) -> bool:
        """Say whether `handle` is done, after one more round if it was not."""
        if not handle.done:
            self._round()
        return handle.done

    def join(self) -> int:
        """Take part with zeros until all have joined; return who did so last."""
        while self._pending:
            self._round()
        while self._round(joined=True):
            pass
        last, self._joined = max(self._last), set()
        self._counts.clear()  # ranks that joined early have asked less often
        return last

    def _round(self, joined: bool = False) -> bool:
        """Do what all have asked for; return whether some rank has not joined yet."""
        wants = sorted((name, handle.request) for name, handle in self._pending.items())
        digest = zlib.crc32(repr(wants).encode())
        word = torch.tensor([JOINED, JOINED, 1] if joined else [digest, -digest, 0])
        self.group.allreduce([word], self._most).wait()
        most, least, anyone = word.tolist()
        ready = wants if most == -least and not anyone else self._common(joined, dict(wants))
        for name, request in ready or ():
            handle = self._pending.pop(name, None) or Handle(
                request, [torch.zeros(shape, dtype=request.dtype) for shape in request.shapes]
            )
            handle.result = TABLE[request.kind](self.group, handle.tensors, *request.options)
            handle.done = True
        return ready is not None

    @translate_errors()
    def _common(self, joined: bool, wants: dict[str, Request]) -> list[tuple[str, Request]] | None:
        """Return what all ranks that have not joined ask for, in one order; None if all have."""
        told = self.group.rank_set.comm.all_gather_object(None if joined else wants)
        active = {rank: wants for rank, wants in enumerate(told) if wants is not None}
        now = set(range(len(told))) - set(active)
        self._last, self._joined = now - self._joined or now, now
        if not active:
            return None
        first, *others = active
        names = sorted(set(active[first]).intersection(*(active[rank] for rank in others)))
        for name in names:
            for rank in others:
                if active[rank][name] != active[first][name]:
                    raise Disagreement(
                        f"{name!r} is {active[first][name]} on rank {first} and "
                        f"{active[rank][name]} on rank {rank}"
                    )
        if not names:
            waits = "; ".join(
                f"rank {rank} for {sorted(wants)[:3]}" for rank, wants in list(active.items())[:8]
            )
            raise Disagreement(f"every rank waits for what another one has not asked for: {waits}")
        return [(name, active[first][name]) for name in names]
