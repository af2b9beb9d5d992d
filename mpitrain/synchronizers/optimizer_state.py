"""Moments: what the optimizers of local ranks hold, made equal for a checkpoint.

A checkpoint has one copy of everything, and the run goes on from the same as a resumed one.

Rates: the numbers that an optimizer steps with, which schedules change: learning rates, betas.

Ranks that make other numbers of steps stand at other places of their schedules, and must step with
the same numbers all the same.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import torch

from mpitrain.comm.replicas import broadcast_tree
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils import flatten
from mpitrain.utils.torch_compat import tree_map


def average_optimizer_state(optimizer: torch.optim.Optimizer, comm: Any) -> int:
    """Let every rank's state be the mean of all, where it is numbers; return its bytes. Collective.

    Of a parameter of which the ranks do not hold the same (some have not trained it), or what has
    no mean (a list, a table of whole numbers), all take what the first rank has that holds any.
    """
    params = [param for group in optimizer.param_groups for param in group["params"]]
    states = {
        number: optimizer.state[param]
        for number, param in enumerate(params)
        if optimizer.state.get(param)
    }
    everywhere = comm.all_gather_object({number: _form(held) for number, held in states.items()})
    first = {
        number: rank for rank, forms in reversed(list(enumerate(everywhere))) for number in forms
    }
    alike = {
        number
        for number, form in everywhere[0].items()
        if form and all(forms.get(number) == form for forms in everywhere)
    }
    for root in sorted({rank for number, rank in first.items() if number not in alike}):
        theirs = broadcast_tree(
            {
                number: held
                for number, held in states.items()
                if number not in alike and first[number] == root
            },
            comm,
            root,
        )
        for number, held in theirs.items() if comm.rank != root else ():
            optimizer.state[params[number]] = tree_map(partial(_beside, params[number]), held)
    return level(
        [
            value
            for number in sorted(alike)
            for _, value in sorted(states[number].items(), key=_first)
            if _has_mean(value)
        ],
        comm,
    )


@torch.no_grad()
def level(tensors: Sequence[torch.Tensor], comm: Any) -> int:
    """Let every rank's tensors be the mean of all; return their bytes. Collective."""
    for part in flatten.buckets(tensors):
        flat = flatten.join(part)
        comm.all_reduce(flat, op="mean")
        for memory, value in flatten.split(flat, part):
            memory.copy_(value)
    return sum(tensor.nbytes for tensor in tensors)


def _form(held: dict[Any, Any]) -> list[tuple[str, str]]:
    """Return names and shapes of what is held of a parameter; nothing if some has no mean."""
    if any(
        isinstance(value, (dict, list, tuple))
        or isinstance(value, torch.Tensor)
        and value.numel() > 1
        and not _has_mean(value)
        for value in held.values()
    ):
        return []
    return sorted((str(key), str(getattr(value, "shape", ""))) for key, value in held.items())


def _has_mean(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and (value.is_floating_point() or value.is_complex())


def _beside(param: torch.Tensor, value: Any) -> Any:
    """Return a value where its parameter is, but for counters, which lie on the CPU."""
    return value.to(param.device) if isinstance(value, torch.Tensor) and value.dim() else value


def _first(pair: tuple[Any, Any]) -> str:
    return str(pair[0])


def told(optimizer: torch.optim.Optimizer) -> tuple[float, ...]:
    """Return the numbers of all parameter groups."""
    return tuple(
        number
        for group in optimizer.param_groups
        for key in _keys(optimizer, group)
        for number in _numbers(group[key])
    )


class Asked:
    """The options of each parameter group as the program has set them.

    Some optimizers count or estimate there, too. Where each rank steps by itself, what its steps
    have left is its own, and not for ranks to compare.
    """

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.groups: list[dict[str, Any]] = []  # until the first step: none
        self._optimizer = optimizer
        self._left: list[dict[str, Any]] = []  # by the last step

    @contextlib.contextmanager
    def stepping(self) -> Iterator[None]:
        """Take what the program has set since the last step; the body makes the next one."""
        groups = self._optimizer.param_groups
        if len(groups) != len(self.groups):
            self.groups, self._left = [{} for _ in groups], [{} for _ in groups]
        for group, mine, left in zip(groups, self.groups, self._left, strict=True):
            mine.update(
                {
                    key: value
                    for key, value in group.items()
                    if key not in left or value is not left[key]
                }
            )
        yield
        self._left = [dict(group) for group in groups]


@contextlib.contextmanager
def stepping(optimizer: torch.optim.Optimizer, numbers: Sequence[float]) -> Iterator[None]:
    """Let the optimizer have these numbers in the body; what that changes itself stays."""
    if tuple(numbers) == told(optimizer):
        yield
        return
    left, changed = iter(numbers), []
    for group in optimizer.param_groups:
        for key in _keys(optimizer, group):
            mine = group[key]
            theirs: Any = tuple(next(left) for _ in _numbers(mine))
            if isinstance(mine, torch.Tensor):
                theirs = torch.full_like(mine, theirs[0])
            elif not isinstance(mine, tuple):
                whole = isinstance(mine, int) and theirs[0].is_integer()
                theirs = int(theirs[0]) if whole else theirs[0]
            group[key] = theirs
            changed.append((group, key, mine, theirs))
    try:
        yield
    finally:
        for group, key, mine, theirs in changed:
            if group[key] is theirs:
                group[key] = mine


def take_over(tools: Tools, steps: Sequence[float]) -> None:
    """Let schedules stand where they do on the rank that has made the most steps. Collective.

    steps: how many each rank has made.
    """
    if min(steps) == max(steps):
        return
    comm, companions, leader = tools.comm, tools.companions, steps.index(max(steps))
    state = comm.broadcast_object(companions.state() if comm.rank == leader else None, leader)
    if steps[comm.rank] < max(steps):
        companions.load(*state)


def _keys(optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> list[str]:
    return [key for key in optimizer.defaults if _numbers(group.get(key))]


def _numbers(value: Any) -> tuple[float, ...]:
    """Return the numbers of an option; none if it is no rate."""
    if isinstance(value, tuple):
        return tuple(number for one in value for number in _numbers(one))
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        return (float(value),)
    return (float(value),) if isinstance(value, (int, float)) and type(value) is not bool else ()
