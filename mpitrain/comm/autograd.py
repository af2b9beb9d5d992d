"""Differentiable collectives, such as `comm.all_gather(embeddings)` in a contrastive loss.

Their backward is a collective too, so either all ranks use the result in their loss or none does.
After `DistributedOptimizer` has averaged them, the gradients are those of the mean of all ranks'
losses in one process. Backward raises through broadcast, reduce and op="prod". An in-place
collective on a leaf, such as a parameter, is not recorded, just like an optimizer's update.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.autograd import Function

from mpitrain.collectives.step import chunk_bounds
from mpitrain.errors import UsageError
from mpitrain.utils.torch_compat import base_of

if TYPE_CHECKING:
    from mpitrain.comm.communicator import Communicator

Tensors = Sequence[Tensor]
Fn = Callable[..., Any]
REMEDY = {
    "broadcast": "comm.all_gather(x)[root] gives the same and is differentiable",
    "reduce": "comm.all_reduce(x) gives the same on every rank and is differentiable",
    "prod": "add logarithms instead",
}


def needs_grad(x: object, in_place: bool) -> bool:
    """Return whether autograd must record a collective on `x`."""
    if not (isinstance(x, Tensor) and x.requires_grad and torch.is_grad_enabled()):
        return False
    return not in_place or not (x.is_leaf or getattr(base_of(x), "is_leaf", False))


def all_reduce(comm: Communicator, x: Any, op: str, algorithm: str, async_op: bool) -> Any:
    def backward(grads: Tensors, inputs: Tensors, outputs: Tensors) -> Tensors:
        grads = [grad.clone() for grad in grads]
        if op in ("sum", "mean"):
            return comm.all_reduce(grads, op)
        if op == "prod":
            raise _no_gradient("all_reduce(x, 'prod')", op)
        masks = [(old == new).to(new) for old, new in zip(inputs, outputs, strict=True)]
        ties = [mask.clone() for mask in masks]  # several ranks may hold the extreme value
        comm.all_reduce([*grads, *ties])
        return [grad * mask / count for grad, mask, count in zip(grads, masks, ties, strict=True)]

    save = op in ("max", "min")
    return _in_place(lambda: comm.all_reduce(x, op, algorithm, async_op), backward, x, save)


def reduce_scatter(comm: Communicator, x: Tensor, op: str, algorithm: str, async_op: bool) -> Any:
    def backward(grads: Tensors, *_: Tensors) -> Tensors:
        if op not in ("sum", "mean"):
            raise _no_gradient(f"reduce_scatter(x, {op!r})", "prod")
        whole = comm.all_gather_v(grads[0][lo:hi])
        return [whole / comm.size if op == "mean" else whole]

    result = _in_place(lambda: comm.reduce_scatter(x, op, algorithm, async_op), backward, x)
    lo, hi = chunk_bounds(len(x), comm.size)[comm.rank : comm.rank + 2]
    return _with_value(result, x[lo:hi], async_op)


def non_differentiable(comm: Communicator, collective: str, x: Any, *args: object) -> Any:
    """Run a collective whose backward raises."""

    def backward(*_: Tensors) -> Tensors:
        raise _no_gradient(f"{collective}(x)", collective)

    return _in_place(lambda: getattr(comm, collective)(x, *args), backward, x)


def all_gather(comm: Communicator, x: Tensor, algorithm: str, async_op: bool) -> Any:
    def backward(grad: Tensor) -> Tensor:
        return comm.reduce_scatter(_contiguous_copy(grad).view(-1)).view(x.shape)

    return _out_of_place(lambda: comm.all_gather(x, algorithm, async_op), backward, x, async_op)


def all_gather_v(comm: Communicator, x: Tensor, algorithm: str, async_op: bool) -> Any:
    def backward(grad: Tensor) -> Tensor:
        return comm.all_reduce(_contiguous_copy(grad))[offset : offset + len(x)]

    offset = sum(comm.all_gather_object(len(x) if x.dim() else 0)[: comm.rank])
    return _out_of_place(lambda: comm.all_gather_v(x, algorithm, async_op), backward, x, async_op)


def all_to_all(comm: Communicator, x: Tensor, async_op: bool) -> Any:
    def backward(grad: Tensor) -> Tensor:
        return comm.all_to_all(grad.contiguous())

    return _out_of_place(lambda: comm.all_to_all(x, async_op), backward, x, async_op)


def _no_gradient(call: str, remedy: str) -> UsageError:
    return UsageError(
        f"no gradient passes through comm.{call}: {REMEDY[remedy]}; if you need no gradient, "
        "pass x.detach().clone()"
    )


def _contiguous_copy(grad: Tensor) -> Tensor:
    return grad.clone(memory_format=torch.contiguous_format)


def _in_place(run: Fn, backward: Fn, x: Any, save: bool = False) -> Any:
    """Record `run()`, which modifies `x`. With `save`, `backward` gets the inputs and outputs."""
    parts = x if isinstance(x, (list, tuple)) else [x]
    result: list[Any] = []
    _InPlace.apply(run, backward, save, result, *(part for part in parts if needs_grad(part, True)))
    return result[0]


def _out_of_place(run: Fn, backward: Fn, x: Tensor, async_op: bool) -> Any:
    result: list[Any] = []
    tensor = _OutOfPlace.apply(run, backward, async_op, result, x)
    return _with_value(result[0], tensor, async_op)


def _with_value(work: Any, tensor: Tensor, async_op: bool) -> Any:
    if async_op:
        work.value = tensor
    return work if async_op else tensor


class _InPlace(Function):
    @staticmethod
    def forward(ctx: Any, run: Fn, backward: Fn, save: bool, result: Any, *parts: Any) -> Any:
        inputs = [part.clone() for part in parts] if save else []
        result.append(run())  # grad mode is off here, so this does not recurse
        ctx.compute_grads = backward
        ctx.mark_dirty(*parts)
        ctx.save_for_backward(*inputs, *(parts if save else ()))
        return parts

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Any:
        saved = ctx.saved_tensors
        half = len(saved) // 2
        return None, None, None, None, *ctx.compute_grads(grads, saved[:half], saved[half:])


class _OutOfPlace(Function):
    @staticmethod
    def forward(ctx: Any, run: Fn, backward: Fn, async_op: bool, result: Any, x: Any) -> Any:
        result.append(run())
        ctx.compute_grad = backward
        return result[0].value if async_op else result[0]

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Any:
        return None, None, None, None, ctx.compute_grad(grad)
