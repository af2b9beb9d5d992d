"""Aligns optimizer state and hyperparameters between ranks that step independently."""

import contextlib
from collections import ChainMap, defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch.optim import Optimizer

from mpitrain.comm.replicas import average_tensors, broadcast_tree
from mpitrain.synchronizers.local_steps.rank_status import Summary
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.digests import differing_ranks, exact_digest, sketch_digest
from mpitrain.utils.dtensors import by_sharding, is_dtensor, shard_of, sharded_like, sharding_ids
from mpitrain.utils.optimizer_list import (
    OptimizerList,
    has_known_step,
    parameters_of,
    state_holders,
)
from mpitrain.utils.protocols import Comm
from mpitrain.utils.subclasses import data_of, has_mean, has_only_codes, is_wrapper
from mpitrain.utils.torch_compat import tree_leaves, tree_map

# Makes the tensors under one key of an optimizer's state equal on all ranks, or returns False.
Equalize = Callable[[Any, Sequence[torch.Tensor]], bool]
_States = dict[int, dict[Any, Any]]  # by parameter index
_Layouts = dict[int, list[tuple[str, str]]]  # one rank's `_layout` of each of its `_States`


def average_optimizer_state(
    optimizer: Optimizer, comm: Comm, equalize: Equalize | None = None
) -> int:
    """Make the state equal on all ranks, as a checkpoint needs; return the bytes of that state.

    A parameter's state is copied whole from the first rank that has it if some ranks lack it, or
    if a part has no mean: lists, integer tables, and quantized codes with their scales. Collective.
    Of the other state, only that is averaged which `equalize` leaves.
    """
    with torch.inference_mode(False), torch.no_grad():  # the next step writes to copied state
        return sum(_average_state(member, comm, equalize) for member in state_holders(optimizer))


def _average_state(optimizer: Optimizer, comm: Comm, equalize: Equalize | None) -> int:
    """Copy or average the state of each parameter; return the bytes of both kinds. Collective."""
    params = parameters_of(optimizer)
    states = _nonempty_states(optimizer, params)
    own_sparse_dims = _make_dense(states)
    shards = {i: {key: shard_of(x) for key, x in state.items()} for i, state in states.items()}
    own_layouts = {i: _layout(state) for i, state in shards.items()}
    layouts, sparse_dims = zip(*comm.all_gather_object((own_layouts, own_sparse_dims)), strict=True)

    averaged = _find_averaged(layouts)
    roots = _find_roots(layouts, averaged)
    nbytes = 0
    for root in sorted(set(roots.values())):
        sent = {i: state for i, state in shards.items() if roots.get(i) == root}
        received = broadcast_tree(sent, comm, root)
        nbytes += _count_bytes(received)
        if comm.rank != root:
            _replace_states(optimizer, params, received)
    for indices in by_sharding(sorted(averaged), sharding_ids(params)):
        nbytes += _average_values([shards[i] for i in indices], comm, equalize)

    for (i, key), sparse_dim in ChainMap(*sparse_dims).items():
        state = optimizer.state[params[i]]
        state[key] = state[key].to_sparse(sparse_dim)
    return nbytes


def _nonempty_states(optimizer: Optimizer, params: Sequence[torch.Tensor]) -> _States:
    states = (optimizer.state.get(param) for param in params)
    return {i: state for i, state in enumerate(states) if state}


def _find_averaged(layouts: Sequence[_Layouts]) -> set[int]:
    """Return the parameters whose state has a mean, and the same layout on all ranks."""
    return {
        i
        for i, layout in layouts[0].items()
        if layout and all(layout == of_rank.get(i) for of_rank in layouts)
    }


def _find_roots(layouts: Sequence[_Layouts], averaged: set[int]) -> dict[int, int]:
    """Return the first rank that has state for each parameter that is not `averaged`."""
    roots: dict[int, int] = {}
    for rank, of_rank in enumerate(layouts):
        for i in of_rank.keys() - averaged:
            roots.setdefault(i, rank)
    return roots


def _count_bytes(states: _States) -> int:
    tensors = filter(torch.is_tensor, tree_leaves(states))
    return sum(data.nbytes for tensor in tensors for data in data_of(tensor))


def _replace_states(optimizer: Optimizer, params: Sequence[torch.Tensor], states: _States) -> None:
    """Give the optimizer another rank's `states`, each on the device of its parameter."""
    moved: dict[Any, Any] = {}
    for i, state in states.items():
        optimizer.state[params[i]] = tree_map(partial(_to_device, params[i], moved), state)


def _average_values(states: list[dict[Any, Any]], comm: Comm, equalize: Equalize | None) -> int:
    """Average in place what has a mean and `equalize` leaves; return its bytes. Collective."""
    items = [(key, state[key]) for state in states for key in sorted(state, key=str)]
    items = [(key, value) for key, value in items if _has_mean(value)]
    if equalize is not None:
        by_key = defaultdict(list)
        for key, value in items:
            by_key[key].append(value)
        equalized = {key for key, values in by_key.items() if equalize(key, values)}
        items = [(key, value) for key, value in items if key not in equalized]
    return average_tensors([value for _, value in items], comm)


def _make_dense(states: _States) -> dict[tuple[int, Any], int]:
    """Make sparse values dense, such as SGD's momentum of sparse gradients; return `sparse_dim`."""
    sparse = {}
    for i, state in states.items():
        for key, value in state.items():
            if isinstance(value, torch.Tensor) and value.is_sparse:
                sparse[i, key] = value.sparse_dim()
                state[key] = value.to_dense()
    return sparse


def _layout(state: dict[Any, Any]) -> list[tuple[str, str]]:
    """Return the names and shapes in a parameter's state; nothing if it cannot be averaged."""
    for value in state.values():
        table = isinstance(value, torch.Tensor) and value.numel() > 1 and not _has_mean(value)
        if table or isinstance(value, (dict, list, tuple)):
            return []
    return sorted((str(key), str(getattr(value, "shape", ""))) for key, value in state.items())


def _has_mean(value: object) -> bool:
    """Floats of one byte are codes, too."""
    if not isinstance(value, torch.Tensor) or has_only_codes(value) or value.itemsize == 1:
        return False
    return value.is_floating_point() or value.is_complex()


def _to_device(param: torch.Tensor, moved: dict[Any, Any], value: object) -> object:
    """Move `value` to the device of `param`. Step counters stay on the CPU.

    moved: The earlier results. A table that parameters share stays one tensor, as on its sender.
    """
    if not (isinstance(value, torch.Tensor) and value.dim()):
        return value
    is_shard = is_dtensor(param) and value.shape == shard_of(param).shape
    if (key := (id(value), param.device)) not in moved:
        moved[key] = value.to(param.device)
    return sharded_like(param, moved[key]) if is_shard else moved[key]


def state_digest(optimizer: Optimizer) -> int | None:
    """Return a checksum of this rank's state, or None if a tensor in it cannot be read. Local."""
    summary = []
    for holder in state_holders(optimizer):
        for values in _state_values(holder):
            leaves = [data for value in values for data in data_of(shard_of(value))]
            tensors = filter(torch.is_tensor, leaves)
            if any(is_wrapper(x) or x.layout is not torch.strided for x in tensors):
                return None
            summary.append([sketch_digest(x) if torch.is_tensor(x) else x for x in leaves])
    return exact_digest(summary)


def compare_state(optimizer: Optimizer, comm: Comm) -> tuple[bool, bool]:
    """Return whether the ranks' states differ in their shapes, and in their values. Collective."""
    data = ([x for value in values for x in data_of(value)] for values in _state_values(optimizer))
    tensors = [list(filter(_has_mean, values)) for values in data]
    shapes = exact_digest([sorted(x.numel() for x in each) for each in tensors])
    values = exact_digest([sorted(map(sketch_digest, filter(has_mean, each))) for each in tensors])
    all_shapes, all_values = zip(*comm.all_gather_object((shapes, values)), strict=True)
    return bool(differing_ranks(all_shapes)), bool(differing_ranks(all_values))


def _state_values(optimizer: Optimizer | OptimizerList) -> list[list[Any]]:
    state = optimizer.state
    return [tree_leaves(state.get(param, {})) for param in parameters_of(optimizer)]


class StateCoverage:
    """Shows an optimizer that divides its work among the ranks, which torch's own do not.

    Its ranks keep state for different parameters, although the same ones have had gradients.
    """

    def __init__(self, optimizer: Optimizer | None) -> None:
        holders = state_holders(optimizer) if optimizer is not None else ()
        self._optimizers = OptimizerList(each for each in holders if not has_known_step(each))
        self._used: set[torch.Tensor] = set()

    def after_update(self) -> None:
        self._used.update(x for x in parameters_of(self._optimizers) if x.grad is not None)

    def checksums(self) -> tuple[int, int]:
        """Return those of the parameters that were used, and of the ones that have state."""
        with_state = list(map(bool, _state_values(self._optimizers)))
        pairs = zip(with_state, parameters_of(self._optimizers), strict=True)
        used = [has or param in self._used for has, param in pairs]
        return exact_digest(used), exact_digest(with_state)


class UserOptions:
    """The options of each parameter group as the program set them, for the consistency check.

    Some optimizers also keep counters or estimates there, which differ after local steps.
    """

    def __init__(self, optimizer: Optimizer) -> None:
        self.groups: list[dict[str, Any]] = []  # empty until the first step
        self._optimizer = optimizer
        self._after_step: list[dict[str, Any]] = []

    @contextlib.contextmanager
    def around_step(self) -> Iterator[None]:
        groups = self._optimizer.param_groups
        if len(groups) != len(self.groups):
            self.groups, self._after_step = [{} for _ in groups], [{} for _ in groups]
        for group, options, last in zip(groups, self.groups, self._after_step, strict=True):
            options.update({k: v for k, v in group.items() if k not in last or v is not last[k]})
        yield
        self._after_step = [dict(group) for group in groups]


def get_hyperparameters(optimizer: Optimizer) -> tuple[float, ...]:
    """Return the numeric options of all parameter groups, such as learning rates and betas."""
    groups, keys = optimizer.param_groups, optimizer.defaults
    return _numbers(tuple(group.get(key) for group in groups for key in keys))


@contextlib.contextmanager
def override_hyperparameters(optimizer: Optimizer, numbers: Sequence[float]) -> Iterator[None]:
    """Use another rank's `get_hyperparameters` in the body. Changes made by the body persist."""
    if tuple(numbers) == get_hyperparameters(optimizer):
        yield
        return
    remaining, changed = iter(numbers), []
    for group in optimizer.param_groups:
        for key in (key for key in optimizer.defaults if _numbers(group.get(key))):
            old = group[key]
            new: Any = tuple(next(remaining) for _ in _numbers(old))
            if isinstance(old, torch.Tensor):
                new = torch.full_like(old, new[0])
            elif not isinstance(old, tuple):
                new = int(new[0]) if isinstance(old, int) and new[0].is_integer() else new[0]
            group[key] = new
            changed.append((group, key, old, new))
    try:
        yield
    finally:
        for group, key, old, new in changed:
            if group[key] is new:
                group[key] = old


def sync_schedulers(tools: Tools, summary: Summary) -> None:
    """Copy the scheduler state of the rank with the most steps to the others. Collective."""
    if summary.min_steps == summary.max_steps:
        return
    comm, schedulers, leader = tools.comm, tools.scheduler_sync, summary.leader
    state: Any = comm.broadcast_object(schedulers.state() if comm.rank == leader else None, leader)
    if summary.own.steps < summary.max_steps:
        schedulers.load(*state)


def _numbers(value: object) -> tuple[float, ...]:
    if isinstance(value, tuple):
        return tuple(number for item in value for number in _numbers(item))
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        return (float(value),)
    return (float(value),) if isinstance(value, (int, float)) and type(value) is not bool else ()
