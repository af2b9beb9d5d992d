"""Optimizer: a torch optimizer that steps with the gradients of all ranks, as Horovod wraps it.

Gradients travel in `synchronize`, many at a time. What travels beside backward, and finds out by
itself how, is `mpitrain.DistributedOptimizer`.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import Any

import torch

from mpitrain.comm.replicas import keeping_param_groups
from mpitrain.errors import UsageError
from mpitrain.horovod import mpi_ops
from mpitrain.horovod.compression import Compression
from mpitrain.horovod.process_sets import ProcessSet, global_process_set
from mpitrain.horovod.state import tensors_of

AT_ONCE = 64 << 20  # bytes of gradients that travel together


def DistributedOptimizer(  # noqa: N802, Horovod's name
    optimizer: torch.optim.Optimizer,
    named_parameters: Any = None,
    compression: Any = Compression.none,
    backward_passes_per_step: int = 1,
    op: str = mpi_ops.Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Any = None,
    sparse_as_dense: bool = False,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Return `optimizer` as one that steps with the gradients of all ranks.

    named_parameters: of all its parameters, or None. backward_passes_per_step: after so many
    backwards the program steps; their gradients are added. op: Average or Sum of the gradients,
    or Adasum of the updates that each rank's optimizer makes from its own gradients.
    gradient_predivide_factor: part of an average's division, before the sum. num_groups, groups:
    without effect, for gradients travel together in any case.
    """
    if op not in (mpi_ops.Average, mpi_ops.Sum, mpi_ops.Adasum):
        raise UsageError(f"op={op!r}: gradients are combined by Average, Sum or Adasum")
    if gradient_predivide_factor != 1.0 and op != mpi_ops.Average:
        raise UsageError(
            f"gradient_predivide_factor={gradient_predivide_factor!r} is part of an "
            f"average, and op is {op!r}"
        )
    if not backward_passes_per_step > 0:
        raise UsageError(f"backward_passes_per_step={backward_passes_per_step!r}: at least 1")
    _check_names(optimizer, named_parameters)
    kind = type(optimizer)
    mixin = DistributedAdasum if op == mpi_ops.Adasum else Distributed
    made: Any = object.__new__(type(kind.__name__, (mixin, kind), {}))
    made.__dict__.update(optimizer.__dict__)
    made.__dict__.pop("step", None)  # of a scheduler that has the optimizer already: not this one's
    made._exchange = Exchange(
        compression, op, gradient_predivide_factor, sparse_as_dense, process_set
    )
    made.backward_passes_per_step = backward_passes_per_step
    return made


def _check_names(optimizer: torch.optim.Optimizer, named: Any) -> None:
    if named is None:
        return
    named = list(named)
    if any(not isinstance(each, tuple) for each in named):
        raise UsageError(
            "named_parameters: give pairs of name and parameter, as model.named_parameters() does"
        )
    twice = [name for name, count in Counter(name for name, _ in named).items() if count > 1]
    if twice:
        raise UsageError(f"named_parameters has {twice[0]!r} twice")
    missing = {id(p) for group in optimizer.param_groups for p in group["params"]} - {
        id(p) for _, p in named
    }
    if missing:
        raise UsageError(f"named_parameters lacks {len(missing)} of the optimizer's parameters")


class Exchange:
    """How the gradients of one optimizer become those of all ranks."""

    def __init__(
        self,
        compression: Any,
        op: str,
        predivide: float,
        sparse_as_dense: bool,
        process_set: ProcessSet,
    ) -> None:
        self.skipped = False  # whether `step` leaves the gradients as they are
        self.op, self.process_set = op, process_set
        self._compression, self._dense = compression, sparse_as_dense
        self._options = {
            "op": op,
            "prescale_factor": 1 / predivide,
            "postscale_factor": predivide,
            "process_set": process_set,
        }

    @torch.no_grad()
    def prepare(self, params: list[Any], sparse_only: bool) -> None:
        """Fill in missing gradients with zeros, and apply `sparse_as_dense`.

        sparse_only: the optimizer refuses dense gradients. The others give the same result with
        dense ones, and most refuse sparse ones.
        """
        for p in params:
            if p.grad is None:
                p.grad = torch.zeros_like(p).to_sparse(1) if sparse_only else torch.zeros_like(p)
            elif p.grad.is_sparse and self._dense and not sparse_only:
                p.grad = p.grad.to_dense()

    @torch.no_grad()
    def reduce_gradients(self, params: list[Any]) -> None:
        """Combine the gradients; each keeps its layout."""
        self.reduce([p.grad for p in params if not p.grad.is_sparse])
        for p in params:
            if p.grad.is_sparse and self._dense:
                dense = p.grad.to_dense()
                self.reduce([dense])
                p.grad = dense.to_sparse()
            elif p.grad.is_sparse:
                p.grad = mpi_ops.sparse_allreduce_async(p.grad, None, self.op, self.process_set)()

    def reduce(self, tensors: list[torch.Tensor]) -> None:
        """Combine dense tensors in place."""
        for part in _parts(tensors):
            small, kept = zip(*map(self._compression.compress, part), strict=True)
            results = mpi_ops.grouped_allreduce_(small, **self._options)
            for x, result, ctx in zip(part, results, kept, strict=True):
                x.copy_(self._compression.decompress(result, ctx))

    def reduce_loss(self, loss: Any) -> Any:
        """Return the loss that belongs to the combined gradients, if `loss` is one number."""
        if isinstance(loss, float):
            return self.reduce_loss(torch.tensor(loss, dtype=torch.float64)).item()
        if torch.is_tensor(loss) and loss.numel() == 1:
            return mpi_ops.allreduce(loss.detach(), **self._options)
        return loss


def _parts(tensors: list[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Yield runs of tensors of one dtype, and of AT_ONCE bytes at most, or one."""
    part: list[torch.Tensor] = []
    nbytes = 0
    for x in tensors:
        if part and (nbytes + x.nbytes > AT_ONCE or x.dtype != part[0].dtype):
            yield part
            part, nbytes = [], 0
        part.append(x)
        nbytes += x.nbytes
    if part:
        yield part


class Distributed(torch.optim.Optimizer):
    """What the wrapped optimizer can do besides."""

    _exchange: Exchange
    backward_passes_per_step: int

    def synchronize(self) -> None:
        """Combine the gradients now, to clip them, say."""
        if self._exchange.process_set.size() > 1:
            self._exchange.reduce_gradients(self._prepare_gradients())

    def _prepare_gradients(self) -> list[Any]:
        params = tensors_of(self.param_groups)
        self._exchange.prepare(params, isinstance(self, torch.optim.SparseAdam))
        return params

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state; a scheduler that was made before the wrap stays in effect."""
        with keeping_param_groups(self):
            super().load_state_dict(state_dict)

    @contextlib.contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Let `step` take the gradients as they are."""
        self._exchange.skipped = True
        try:
            yield
        finally:
            self._exchange.skipped = False

    def step(self, closure: Any = None) -> Any:
        """Combine the gradients, except within `skip_synchronize`, and step.

        With a closure they are combined after each call of it. The optimizer also sees the combined
        loss, so that a line search decides alike on all ranks; `step` returns this rank's own.
        """
        if self._exchange.skipped or self._exchange.process_set.size() == 1:
            return super().step(closure)
        if closure is None:
            self.synchronize()
            return super().step(None)
        losses = []

        def synchronized() -> Any:
            loss = closure()
            self.synchronize()
            losses.append((loss, self._exchange.reduce_loss(loss)))
            return losses[-1][1]

        result = super().step(synchronized)
        if not losses:
            raise UsageError(
                f"{type(self).__name__}.step has not called its closure, so the "
                "gradients were not combined; call step() without one"
            )
        return next((own for own, combined in losses if combined is result), result)

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Step after another number of backwards."""
        self.backward_passes_per_step = passes


class DistributedAdasum(Distributed):
    """Each rank steps on its own gradients, and Adasum combines the updates."""

    @torch.no_grad()
    def synchronize(self) -> None:
        """Keep the gradients local, but share an overflow: a GradScaler must skip on all ranks."""
        if self._exchange.process_set.size() == 1:
            return
        gradients = [p.grad for p in self._prepare_gradients()]
        finite = all(
            (x.coalesce().values() if x.is_sparse else x).isfinite().all() for x in gradients
        )
        if mpi_ops.allreduce(
            torch.tensor(int(not finite)), op=mpi_ops.Sum, process_set=self._exchange.process_set
        ):
            for x in gradients:
                x.mul_(torch.nan)

    def step(self, closure: Any = None) -> Any:
        """Step and combine the updates, also within `skip_synchronize`."""
        local_step = super(Distributed, self).step
        if self._exchange.process_set.size() == 1:
            return local_step(closure)
        params = tensors_of(self.param_groups) if closure else self._prepare_gradients()
        starts = [p.detach().clone() for p in params]
        loss = local_step(closure)
        updates = [p.detach().sub_(start) for p, start in zip(params, starts, strict=True)]
        self._exchange.reduce(updates)
        for update, start in zip(updates, starts, strict=True):
            update.add_(start)
        return loss
