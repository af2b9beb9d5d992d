"""Moments: what the optimizers of local ranks hold, made equal for a checkpoint.

A checkpoint has one copy of everything, and the run goes on from the same as a resumed one.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch

from mpitrain.comm.replicas import broadcast_tree
from mpitrain.utils import flatten
from mpitrain.utils.torch_compat import tree_map


def level_state(optimizer: torch.optim.Optimizer, comm: Any) -> int:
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
