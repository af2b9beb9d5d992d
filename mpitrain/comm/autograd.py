"""Differentiable: verbs inside a loss, through which gradients pass as through any operator.

    everyone = comm.all_gather(embeddings)      # a contrastive loss over the samples of all ranks

The backward of a verb is a verb, too, so all ranks use its result in their loss, or none does. The
losses of the ranks stand for their mean, as `DistributedOptimizer` makes it of gradients: what
comes out is the gradient of the formula in one process. Where only some ranks have the result
(broadcast, reduce), and through prod, nothing passes, and backward says so. A leaf that a verb
changes in place, a parameter, say, is data: it is changed as by an optimizer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.autograd import Function

from mpitrain.collectives.step import chunk_bounds
from mpitrain.errors import UsageError

Tensors = Sequence[torch.Tensor]
REMEDY = {
    "broadcast": "comm.all_gather(x)[root] is the same, and it passes there",
    "reduce": "comm.all_reduce(x) is the same on every rank, and it passes there",
    "prod": "add logarithms instead",
}


def follows(x: Any, in_place: bool) -> bool:
    """Say whether autograd has to know what a verb makes of `x`; in_place: and that it changes."""
    if not (torch.is_tensor(x) and x.requires_grad and torch.is_grad_enabled()):
        return False
    base = x._base  # of a view
    return not in_place or not (x.is_leaf or (base is not None and base.is_leaf))


# -- in place --------------------------------------------------------------------------------------


def all_reduce(comm: Any, x: Any, op: str, algorithm: str, async_op: bool) -> Any:
    """Do comm.all_reduce, and let gradients pass."""

    def back(gradients: Tensors, before: Tensors, after: Tensors) -> Tensors:
        gradients = [gradient.clone() for gradient in gradients]
        if op in ("sum", "mean"):
            return comm.all_reduce(gradients, op)
        if op == "prod":
            raise _barred("all_reduce(x, 'prod')", op)
        hits = [(old == new).to(new) for old, new in zip(before, after, strict=True)]
        shares = [hit.clone() for hit in hits]  # several ranks may have the largest value
        comm.all_reduce([*gradients, *shares])
        return [
            gradient * hit / share
            for gradient, hit, share in zip(gradients, hits, shares, strict=True)
        ]

    return _in_place(
        lambda: comm.all_reduce(x, op, algorithm, async_op), back, x, op in ("max", "min")
    )


def reduce_scatter(comm: Any, x: torch.Tensor, op: str, algorithm: str, async_op: bool) -> Any:
    """Do comm.reduce_scatter, and let gradients pass."""

    def back(gradients: Tensors, before: Tensors, after: Tensors) -> Tensors:
        if op not in ("sum", "mean"):
            raise _barred(f"reduce_scatter(x, {op!r})", "prod")
        whole = comm.all_gather_v(gradients[0][lo:hi])
        return [whole / comm.size if op == "mean" else whole]

    result = _in_place(lambda: comm.reduce_scatter(x, op, algorithm, async_op), back, x)
    bounds = chunk_bounds(len(x), comm.size)
    lo, hi = bounds[comm.rank], bounds[comm.rank + 1]
    return _with(result, x[lo:hi], async_op)


def barred(comm: Any, verb: str, x: Any, *arguments: Any) -> Any:
    """Do a verb through which no gradient passes; backward raises."""

    def back(gradients: Tensors, before: Tensors, after: Tensors) -> Tensors:
        raise _barred(f"{verb}(x)", verb)

    return _in_place(lambda: getattr(comm, verb)(x, *arguments), back, x)


def _barred(call: str, what: str) -> UsageError:
    return UsageError(
        f"no gradient passes through comm.{call}: {REMEDY[what]}; for what is only "
        "to be read give x.detach().clone()"
    )


def _in_place(
    verb: Callable[[], Any], back: Callable[..., Tensors], x: Any, values: bool = False
) -> Any:
    """Return verb(), which changes `x`; values: whether `back` needs those before and after."""
    parts = [part for part in (x if isinstance(x, (list, tuple)) else [x]) if follows(part, True)]
    made: list[Any] = []
    _InPlace.apply(verb, back, values, made, *parts)
    return made[0]


class _InPlace(Function):
    @staticmethod
    def forward(ctx: Any, verb: Any, back: Any, values: bool, made: list[Any], *parts: Any) -> Any:
        before = [part.clone() for part in parts] if values else []
        made.append(verb())  # without grad mode, in which it leads here
        ctx.back = back
        ctx.mark_dirty(*parts)
        ctx.save_for_backward(*before, *(parts if values else ()))
        return parts

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        saved = ctx.saved_tensors
        half = len(saved) // 2
        return None, None, None, None, *ctx.back(gradients, saved[:half], saved[half:])


# -- new tensors -----------------------------------------------------------------------------------


def all_gather(comm: Any, x: torch.Tensor, algorithm: str, async_op: bool) -> Any:
    """Do comm.all_gather, and let gradients pass."""

    def back(gradient: torch.Tensor) -> torch.Tensor:
        return comm.reduce_scatter(_copy(gradient).view(-1)).view(x.shape)

    return _anew(lambda: comm.all_gather(x, algorithm, async_op), back, x, async_op)


def all_gather_v(comm: Any, x: torch.Tensor, algorithm: str, async_op: bool) -> Any:
    """Do comm.all_gather_v, and let gradients pass."""

    def back(gradient: torch.Tensor) -> torch.Tensor:
        return comm.all_reduce(_copy(gradient))[first : first + len(x)]

    first = sum(comm.all_gather_object(len(x) if x.dim() else 0)[: comm.rank])
    return _anew(lambda: comm.all_gather_v(x, algorithm, async_op), back, x, async_op)


def all_to_all(comm: Any, x: torch.Tensor, async_op: bool) -> Any:
    """Do comm.all_to_all, and let gradients pass."""
    return _anew(
        lambda: comm.all_to_all(x, async_op),
        lambda gradient: comm.all_to_all(gradient.contiguous()),
        x,
        async_op,
    )


def _copy(gradient: torch.Tensor) -> torch.Tensor:
    return gradient.clone(memory_format=torch.contiguous_format)


def _anew(
    verb: Callable[[], Any],
    back: Callable[[torch.Tensor], torch.Tensor],
    x: torch.Tensor,
    async_op: bool,
) -> Any:
    """Return verb(), whose result is a new tensor."""
    made: list[Any] = []
    tensor = _Anew.apply(verb, back, async_op, made, x)
    return _with(made[0], tensor, async_op)


def _with(result: Any, tensor: torch.Tensor, async_op: bool) -> Any:
    """Return `tensor`, or the Work `result` with it as its result."""
    if not async_op:
        return tensor
    result.value = tensor
    return result


class _Anew(Function):
    @staticmethod
    def forward(ctx: Any, verb: Any, back: Any, async_op: bool, made: list[Any], x: Any) -> Any:
        made.append(verb())
        ctx.back = back
        return made[0].value if async_op else made[0]

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        return None, None, None, None, ctx.back(gradient)
