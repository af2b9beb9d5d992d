"""Horovod's DistributedOptimizer: p.grad is local until `synchronize` or `step` reduces it."""

import contextlib
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from mpitrain.comm.replicas import keeping_param_groups
from mpitrain.errors import UsageError
from mpitrain.horovod import mpi_ops
from mpitrain.horovod.compression import (
    Compression,
    GradientEncoding,
    TensorCompressor,
    check_compression,
)
from mpitrain.horovod.process_sets import ProcessSet, global_process_set, is_initialized
from mpitrain.horovod.reducer import Named, NamedGradients
from mpitrain.optim.double_reduction import DoubleReduction
from mpitrain.optim.sync_batch_norm_check import SyncBatchNormCheck, track_layers
from mpitrain.utils.dynamo import as_called, pauses_compiler, uncompiled
from mpitrain.utils.log import get_logger
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.torch_compat import never_compile

PER_PARAMETER = "params", "param_names"  # the lists in a parameter group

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

    `p.grad` is this rank's own gradient until `synchronize()` or `step()`. Between nodes and on
    GPUs, copies of the gradients are all-reduced during backward, except with Adasum, a custom
    compressor or sparse gradients. That takes up to twice the memory of the gradients.

    Args:
        named_parameters: (name, parameter) pairs that cover the optimizer. Gradients are matched
            between the ranks by these names; with None, by their positions in the optimizer.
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
    names = {p: str(name) for name, p in named}
    sparse_only = isinstance(optimizer, torch.optim.SparseAdam)
    encoding = GradientEncoding(compression, op, float(factor))
    wrapped._reducer = NamedGradients(names, encoding, sparse_as_dense, sparse_only, process_set)
    wrapped.backward_passes_per_step = backward_passes_per_step
    wrapped._attach()
    return wrapped


@contextlib.contextmanager
def sorted_by_name(optimizer: Any) -> Iterator[list[list[str]]]:
    """Sort the groups and their parameters meanwhile, so that state dicts match between ranks.

    It yields the names in each group. Anything but an optimizer with names stays, and has none.
    """
    if not (isinstance(optimizer, DistributedMixin) and optimizer._reducer.names):
        yield []
        return
    names = {id(p): name for name, p in _by_name(optimizer, optimizer._reducer.names).items()}
    groups = list(optimizer.param_groups)
    lists = [{key: group[key] for key in PER_PARAMETER if key in group} for group in groups]
    for group, originals in zip(groups, lists, strict=True):
        order = sorted(range(len(group["params"])), key=lambda i: names[id(group["params"][i])])
        group.update({key: [items[i] for i in order] for key, items in originals.items()})
    optimizer.param_groups.sort(key=lambda group: [names[id(p)] for p in group["params"][:1]])
    try:
        yield [[names[id(p)] for p in group["params"]] for group in optimizer.param_groups]
    finally:
        for group, originals in zip(groups, lists, strict=True):
            group.update(originals)
        optimizer.param_groups[:] = groups


def _by_name(optimizer: torch.optim.Optimizer, names: Mapping[Any, str]) -> Named:
    """Return the parameters sorted by name; one without a name is called by its position."""
    pairs = [(names.get(p, f"number {i}"), p) for i, p in enumerate(parameters_of(optimizer))]
    return dict(sorted(pairs, key=lambda pair: (len(pair[0]), pair[0])))


def _check_names(optimizer: torch.optim.Optimizer, named: list[Any]) -> None:
    if any(not isinstance(item, tuple) for item in named):
        raise UsageError("named_parameters: give (name, parameter) pairs: model.named_parameters()")
    duplicates = [name for name, count in Counter(name for name, _ in named).items() if count > 1]
    if duplicates:
        raise UsageError(f"named_parameters has {duplicates[0]!r} twice")
    params = set(map(id, parameters_of(optimizer)))
    if missing := params - {id(p) for _, p in named}:
        raise UsageError(f"named_parameters lacks {len(missing)} of the optimizer's parameters")


class DistributedMixin(torch.optim.Optimizer):
    """The methods that DistributedOptimizer adds to the class of an optimizer."""

    _reducer: NamedGradients
    _skips = False  # inside `skip_synchronize`
    _trainable: tuple[object, Named] = None, {}  # the ids of those parameters, and they by name

    @property
    def backward_passes_per_step(self) -> float:
        return self._reducer.passes

    @backward_passes_per_step.setter
    def backward_passes_per_step(self, passes: float) -> None:
        self._reducer.passes = passes

    def _attach(self) -> None:
        """Hook the parameters, if this rank is known to reduce them with others. Local."""
        members = self._reducer.process_set
        registered = is_initialized() and members.process_set_id is not None
        if registered and members.included() and members.size() > 1:
            params = [p for p in parameters_of(self) if p.requires_grad]
            name, ranks = "hvd.DistributedOptimizer", members.ranks or []
            self._double_reduction = DoubleReduction(name, params, ranks, members.rank())
            self._norms = SyncBatchNormCheck([*params, *self._reducer.names])
            if not isinstance(self, AdasumMixin):
                self._reducer.attach(self._named_trainable())

    def _named_trainable(self) -> Named:
        ids = [p.requires_grad and id(p) for p in parameters_of(self)]
        if ids != self._trainable[0]:
            named = _by_name(self, self._reducer.names)
            self._trainable = ids, {name: p for name, p in named.items() if p.requires_grad}
        return self._trainable[1]

    @never_compile
    def synchronize(self) -> None:
        """Reduce the gradients before `step`, for example to clip them."""
        if self._reducer.process_set.size() > 1:
            self._reducer.synchronize(self._named_trainable())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state; a scheduler created before wrapping stays in effect."""
        with keeping_param_groups(self):
            super().load_state_dict(state_dict)

    @contextlib.contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Make `step` use the gradients without reducing them."""
        self._skips = True
        try:
            yield
        finally:
            self._skips = False

    @pauses_compiler
    def step(self, closure: Any = None) -> Any:
        """Reduce the gradients, except within `skip_synchronize`, and step.

        With a closure they are reduced after each call of it. The optimizer also sees the reduced
        loss, so that a line search decides alike on all ranks; `step` returns this rank's own.
        """
        local_step = as_called(super().step)
        if self._skips or self._reducer.process_set.size() == 1:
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
        params = self._named_trainable().values()
        self._reducer.prepare(params)
        gradients = [p.grad for p in params]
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
        named = self._named_trainable()
        if closure is None:
            self._reducer.prepare(named.values())
        starts = [p.detach().clone() for p in named.values()]
        loss = local_step(closure)
        updates = [p.detach().sub_(start) for p, start in zip(named.values(), starts, strict=True)]
        for wait in list(map(self._reducer.request_dense, named, updates)):
            wait()
        for update, start in zip(updates, starts, strict=True):
            update.add_(start)
        return loss
