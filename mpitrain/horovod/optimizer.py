"""Horovod's DistributedOptimizer: p.grad is local until `synchronize` or `step` reduces it."""

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch

from mpitrain.comm.replicas import keeping_param_groups
from mpitrain.errors import UsageError
from mpitrain.horovod import mpi_ops
from mpitrain.horovod.compression import Compression, TensorCompressor, check_compression
from mpitrain.horovod.overlap import Overlap, split_buckets
from mpitrain.horovod.process_sets import ProcessSet, global_process_set, is_initialized
from mpitrain.optim.double_reduction import DoubleReduction
from mpitrain.optim.sync_batch_norm_check import SyncBatchNormCheck, track_layers
from mpitrain.utils.dynamo import as_called, pauses_compiler, uncompiled
from mpitrain.utils.log import get_logger
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.torch_compat import gradient_dtype, never_compile

FUSION_BYTES = 64 << 20  # bytes of gradients per all-reduce that is not overlapped

track_layers()  # at import, because the model may be built before `init`


def DistributedOptimizer(
    optimizer: torch.optim.Optimizer,
    named_parameters: Any = None,
    compression: TensorCompressor = Compression.none,
    backward_passes_per_step: int = 1,
    op: str = mpi_ops.Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Any = None,
    sparse_as_dense: bool = False,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Wrap `optimizer` so that it steps on the gradients of all ranks.

    From the second step on, gradients are all-reduced during backward, except with Adasum, a
    custom compressor or sparse gradients. That takes up to twice the memory of the gradients.
    `p.grad` is this rank's own gradient until `synchronize()` or `step()`.

    Args:
        named_parameters: (name, parameter) pairs that cover the optimizer, or None.
        backward_passes_per_step: how many backward passes accumulate gradients before a step.
        op: Average or Sum of the gradients, or Adasum of each rank's parameter updates.
        gradient_predivide_factor: the part of an average's division that precedes the sum.
        num_groups: ignored, as is `groups`: gradients are always fused.
        sparse_as_dense: make sparse gradients dense. Only SparseAdam gets sparse ones back.
    """
    try:
        check_compression(compression)
    except UsageError as error:
        if not is_initialized() or process_set.size() > 1:
            raise
        get_logger(__name__).info("this fails on more than one rank: %s", error)
        compression = Compression.none  # a single rank sends nothing
    if op not in (mpi_ops.Average, mpi_ops.Sum, mpi_ops.Adasum):
        raise UsageError(f"op={op!r}: gradients are combined by Average, Sum or Adasum")
    if (factor := gradient_predivide_factor) != 1.0 and op != mpi_ops.Average:
        raise UsageError(f"gradient_predivide_factor={factor!r} is part of an average; op={op!r}")
    if not backward_passes_per_step > 0:
        raise UsageError(f"backward_passes_per_step={backward_passes_per_step!r}: at least 1")
    named = [] if named_parameters is None else list(named_parameters)
    if named_parameters is not None:
        _check_names(optimizer, named)
    base = type(optimizer)
    mixin = AdasumMixin if op == mpi_ops.Adasum else DistributedMixin
    wrapped: Any = object.__new__(type(base.__name__, (mixin, base), {}))
    wrapped.__dict__.update(optimizer.__dict__)
    wrapped.__dict__.pop("step", None)  # a scheduler's wrapper of the original's step
    wrapped._reducer = GradientReducer(compression, op, factor, sparse_as_dense, process_set)
    wrapped.backward_passes_per_step = backward_passes_per_step
    wrapped._reducer.attach(trainable_params(optimizer.param_groups), [p for _, p in named])
    return wrapped


def trainable_params(groups: Iterable[Mapping[str, Any]]) -> list[Any]:
    return [p for group in groups for p in group["params"] if p.requires_grad]


def _check_names(optimizer: torch.optim.Optimizer, named: list[Any]) -> None:
    if any(not isinstance(item, tuple) for item in named):
        raise UsageError("named_parameters: give (name, parameter) pairs: model.named_parameters()")
    duplicates = [name for name, count in Counter(name for name, _ in named).items() if count > 1]
    if duplicates:
        raise UsageError(f"named_parameters has {duplicates[0]!r} twice")
    params = set(map(id, parameters_of(optimizer)))
    if missing := params - {id(p) for _, p in named}:
        raise UsageError(f"named_parameters lacks {len(missing)} of the optimizer's parameters")


class GradientReducer:
    """Reduces the gradients of one optimizer over a process set."""

    def __init__(
        self, compression: Any, op: str, predivide: float, as_dense: bool, process_set: ProcessSet
    ) -> None:
        self.skip = False  # inside `skip_synchronize`
        self.op, self.process_set = op, process_set
        self._compression, self._sparse_as_dense = compression, as_dense
        factors = {"prescale_factor": 1 / predivide, "postscale_factor": predivide}
        self._options = {"op": op, "process_set": process_set, **factors}
        # A custom compressor may have state or communicate, so it runs once per tensor and step.
        overlaps = op != mpi_ops.Adasum and compression in (Compression.none, Compression.fp16)
        self._overlap = Overlap(compression, op, predivide, process_set) if overlaps else None
        self._double_reduction: DoubleReduction | None = None
        self._norms: SyncBatchNormCheck | None = None

    def attach(self, params: list[Any], model_params: Iterable[Any] = ()) -> None:
        """Hook `params`, if this rank is known to reduce them with others. Local."""
        members = self.process_set
        registered = is_initialized() and members.process_set_id is not None
        if registered and members.included() and members.size() > 1:
            name, ranks = "hvd.DistributedOptimizer", members.ranks or []
            self._double_reduction = DoubleReduction(name, params, ranks, members.rank())
            self._norms = SyncBatchNormCheck([*params, *model_params])
            if self._overlap is not None:
                self._overlap.attach(params)

    @torch.no_grad()
    def prepare(self, params: list[Any], sparse_only: bool) -> None:
        """Fill in missing gradients with zeros, and apply `sparse_as_dense`.

        `sparse_only` is for an optimizer that rejects dense gradients. The others give the same
        result with dense ones, and most reject sparse ones.
        """
        for p in params:
            if p.grad is None:
                zeros = torch.zeros_like(p, dtype=gradient_dtype(p))
                p.grad = zeros.to_sparse(1) if sparse_only else zeros
            elif p.grad.is_sparse and self._sparse_as_dense and not sparse_only:
                p.grad = p.grad.to_dense()

    @torch.no_grad()
    def reduce_gradients(self, params: list[Any], passes: int = 1) -> None:
        """Reduce the gradients; each keeps its layout."""
        dense_params = [p for p in params if not p.grad.is_sparse]
        if self._overlap is not None:
            self._overlap.passes = passes
            dense_params = self._overlap.reduce(dense_params)
        self.reduce([p.grad for p in dense_params])
        for p in params:
            if p.grad.is_sparse and self._sparse_as_dense:
                dense = p.grad.to_dense()
                self.reduce([dense])
                p.grad = dense.to_sparse()
            elif p.grad.is_sparse:
                p.grad = mpi_ops.sparse_allreduce_async(p.grad, None, self.op, self.process_set)()

    def reduce(self, tensors: list[torch.Tensor]) -> None:
        """Reduce dense tensors in place."""
        for bucket in split_buckets(tensors, FUSION_BYTES):
            compressed, contexts = zip(*map(self._compression.compress, bucket), strict=True)
            results = mpi_ops.grouped_allreduce_(compressed, **self._options)
            for x, result, ctx in zip(bucket, results, contexts, strict=True):
                x.copy_(self._compression.decompress(result, ctx))

    def reduce_loss(self, loss: Any) -> Any:
        """Reduce a scalar loss like the gradients; return anything else unchanged."""
        if isinstance(loss, float):
            return self.reduce_loss(torch.tensor(loss, dtype=torch.float64)).item()
        if torch.is_tensor(loss) and loss.numel() == 1:
            return mpi_ops.allreduce(loss.detach(), **self._options)
        return loss


class DistributedMixin(torch.optim.Optimizer):
    """The methods that DistributedOptimizer adds to the class of an optimizer."""

    _reducer: GradientReducer
    backward_passes_per_step: int

    @never_compile
    def synchronize(self) -> None:
        """Reduce the gradients before `step`, for example to clip them."""
        if self._reducer.process_set.size() > 1:
            self._reducer.reduce_gradients(self._prepare_gradients(), self.backward_passes_per_step)

    def _prepare_gradients(self) -> list[Any]:
        params = trainable_params(self.param_groups)
        self._reducer.prepare(params, isinstance(self, torch.optim.SparseAdam))
        return params

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state; a scheduler created before wrapping stays in effect."""
        with keeping_param_groups(self):
            super().load_state_dict(state_dict)

    @contextlib.contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Make `step` use the gradients without reducing them."""
        self._reducer.skip = True
        try:
            yield
        finally:
            self._reducer.skip = False

    @pauses_compiler
    def step(self, closure: Any = None) -> Any:
        """Reduce the gradients, except within `skip_synchronize`, and step.

        With a closure they are reduced after each call of it. The optimizer also sees the reduced
        loss, so that a line search decides alike on all ranks; `step` returns this rank's own.
        """
        local_step = as_called(super().step)
        if self._reducer.skip or self._reducer.process_set.size() == 1:
            return local_step(closure)
        if closure is None:
            self.synchronize()
            return local_step(None)
        evaluate = as_called(closure)
        losses = []

        def synchronized() -> Any:
            loss = evaluate()
            self.synchronize()
            losses.append((loss, self._reducer.reduce_loss(loss)))
            return losses[-1][1]

        result = local_step(uncompiled(synchronized))
        if not losses:
            raise UsageError(
                f"{type(self).__name__}.step has not called its closure, so the "
                "gradients were not combined; call step() without one"
            )
        return next((own for own, combined in losses if combined is result), result)

    def set_backward_passes_per_step(self, passes: int) -> None:
        self.backward_passes_per_step = passes


class AdasumMixin(DistributedMixin):
    """Each rank steps on its own gradients, and Adasum combines the updates."""

    @never_compile
    @torch.no_grad()
    def synchronize(self) -> None:
        """Keep the gradients local, but share an overflow: a GradScaler must skip on all ranks."""
        if self._reducer.process_set.size() == 1:
            return
        gradients = [p.grad for p in self._prepare_gradients()]
        values = (x.coalesce().values() if x.is_sparse else x for x in gradients)
        overflow = torch.tensor(int(not all(x.isfinite().all() for x in values)))
        if mpi_ops.allreduce(overflow, op=mpi_ops.Sum, process_set=self._reducer.process_set):
            for x in gradients:
                x.mul_(torch.nan)

    @pauses_compiler
    def step(self, closure: Any = None) -> Any:
        """Step and combine the updates, also within `skip_synchronize`."""
        local_step = as_called(super(DistributedMixin, self).step)
        if self._reducer.process_set.size() == 1:
            return local_step(closure)
        params = trainable_params(self.param_groups) if closure else self._prepare_gradients()
        starts = [p.detach().clone() for p in params]
        loss = local_step(closure)
        updates = [p.detach().sub_(start) for p, start in zip(params, starts, strict=True)]
        self._reducer.reduce(updates)
        for update, start in zip(updates, starts, strict=True):
            update.add_(start)
        return loss
