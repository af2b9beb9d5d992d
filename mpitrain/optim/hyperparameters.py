"""Hyper-parameters: those of all ranks are compared in every step, for models part where they do.

A learning rate that each rank lowers by its own validation loss makes another model of each, and
nothing else would say so. What an optimizer steps with is told to the control word as a digest, so
that it costs no message; the step after the one in which it differs ends on every rank.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain
from operator import is_
from typing import Any, NamedTuple
from zlib import crc32

import numpy
import torch

from mpitrain.errors import NotInThisVersion

REMEDY = (
    "the ranks make different models from here on. Do the same to model and optimizer on all "
    "ranks; what a scheduler goes by, a validation loss say, is the same on all after "
    "comm.all_reduce(torch.tensor(loss), op='mean')"
)
SCALE, FORMAT = "the scale of the GradScaler", "the memory format of the model"


class Told(NamedTuple):
    """What a rank has stepped with."""

    digest: int
    facts: list[tuple[str, Any]]  # a subject and its value
    differ: Callable[[list[tuple[str, str]]], None]  # collective: raises what is to be said

    def explain(self) -> None:
        """Raise Disagreement, which names what differs. Collective."""
        self.differ([(subject, str(value)) for subject, value in self.facts])


class Also(NamedTuple):
    """What was told, and something else that the ranks compare with it."""

    told: Told | Also
    mark: int  # a digest of the other thing
    judge: Callable[[], None]  # collective: says what is to be said of it

    @property
    def digest(self) -> int:
        """What is compared."""
        return self.told.digest + self.mark

    def explain(self) -> None:
        """Say what differs. Collective."""
        self.told.explain()
        self.judge()


class Hyperparameters:
    """The hyper-parameters of `optimizer`; differ: see `Told`."""

    def __init__(
        self, optimizer: torch.optim.Optimizer, differ: Callable[[list[tuple[str, str]]], None]
    ) -> None:
        self._optimizer = optimizer
        self._differ = differ
        self._told = Told(0, [], differ)
        self._members = _members(optimizer)
        self._numbers = {one: number for number, one in enumerate(chain(*self._members))}
        self._begin()

    def _begin(self) -> None:
        """Look at all anew, in the groups that there are."""
        groups = self._optimizer.param_groups
        self._keys = [[key for key in group if key != "params"] for group in groups]
        self._subjects = [SCALE, FORMAT]
        for number, keys in enumerate(self._keys):
            self._subjects += [f"{key} of parameter group {number}" for key in keys]
        self._subjects.append("the list of parameters, by group,")
        self._groups = str([[self._numbers[one] for one in ids] for ids in self._members])
        self._seen: list[Any] = [self] * len(self._subjects)  # the objects
        self._values: list[Any] = [None] * len(self._subjects)
        self._hashes = [0] * len(self._subjects)
        self._changing: set[int] = set()  # those that can change and be the same object

    def tell(self, scaler: Any, memory_format: str, asked: Sequence[dict[str, Any]] = ()) -> Told:
        """Return what this rank has stepped with. Called by the optimizer's step(); local.

        scaler: the GradScaler whose scale is compared, or None. memory_format: of the model.
        asked: what the program has set, if the optimizers of the ranks may have set something else.
        """
        self._check()
        seen = [getattr(scaler, "_scale", None), memory_format]  # a disabled one has none
        for group, keys in zip(asked or self._optimizer.param_groups, self._keys, strict=True):
            seen += map(group.get, keys)
        seen.append(self._groups)
        if not self._changing and all(map(is_, seen, self._seen)):
            return self._told
        for place, (value, before) in enumerate(zip(seen, self._seen, strict=True)):
            if value is not before or place in self._changing:
                self._note(place, value)
        self._seen = seen
        self._told = Told(
            sum(self._hashes), list(zip(self._subjects, self._values, strict=True)), self._differ
        )
        return self._told

    @property
    def scale(self) -> Any:
        """The scale of the GradScaler that has called the last step, None if none has."""
        return self._seen[0] if self._seen[0] is not self else None

    def _check(self) -> None:
        """Follow a program that has put parameters into other groups, or has left some out.

        Those that came after the optimizer was wrapped are refused: nobody averages theirs.
        """
        members = _members(self._optimizer)
        if members == self._members:
            return
        if not set(chain(*members)) <= self._numbers.keys():
            raise NotInThisVersion(
                "the torch optimizer has parameters that it had not when it was "
                "wrapped, and their gradients are each rank's own: add them "
                "before, or make a DistributedOptimizer of their own for them"
            )
        self._members = members
        self._begin()

    def _note(self, place: int, value: Any) -> None:
        (self._changing.add if isinstance(value, (torch.Tensor, list)) else self._changing.discard)(
            place
        )
        self._values[place] = value = _plain(value)
        self._hashes[place] = crc32(f"{place} {value!r}".encode())


def _members(optimizer: torch.optim.Optimizer) -> list[list[int]]:
    """Return the ids of the parameters of each group."""
    return [list(map(id, group["params"])) for group in optimizer.param_groups]


def _plain(value: Any) -> Any:
    """Return a value whose repr is the same on all ranks where it is equal; None: not compared."""
    if isinstance(value, torch.Tensor):
        return value.tolist() if value.is_cpu and value.numel() <= 16 else None
    if isinstance(value, (int, float, numpy.number)):
        return float(value)
    if isinstance(value, (tuple, list)):
        return [_plain(item) for item in value]
    return value if isinstance(value, str) else None
