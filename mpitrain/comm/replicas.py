"""Replicas: that every rank holds the same model, at the start and when asked.

`comparison` finds out before anything is overwritten; `broadcast_parameters` makes equal. In every
step gradients do that, and `buffers` for what is no parameter.
"""

import contextlib
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import torch

from mpitrain.comm.comparison import check_equal, differing_names
from mpitrain.comm.world import current
from mpitrain.errors import UsageError
from mpitrain.executors.runners.spans import check_one
from mpitrain.utils import flatten, subclasses
from mpitrain.utils.digests import sketch_digest
from mpitrain.utils.protocols import Comm
from mpitrain.utils.subclasses import holds_floats

IN_PLACE_BYTES = 1 << 20  # from this size on, packing a tensor with others saves little time
ADDRESS = re.compile(r" at 0x[0-9a-f]+")  # of a function, say: another one on each rank


def broadcast_parameters(model, comm=None, root=0):
    """Copy parameters and buffers from rank `root`, as `DistributedOptimizer` does. Collective.

    Args:
        model: A module or state dict with the same names and shapes on all ranks.
        comm: Default: the Communicator of `mpitrain.init`.
        root: The source rank. It sends one broadcast per 32 MiB and dtype.
    """
    if isinstance(model, torch.nn.Module):
        named = [*model.named_parameters(), *model.named_buffers()]
    elif not hasattr(model, "items"):
        raise UsageError(f"model={model!r:.60}: give a torch.nn.Module, or a state dict of tensors")
    else:
        named = model.items()
    broadcast_named(named, comm or current(), root)


def broadcast_named(named, comm, root):
    """Broadcast the tensors of (name, value) pairs; those of one name match in their order."""
    if comm.size == 1:
        return
    named = sorted(((repr(name), x) for name, x in named if torch.is_tensor(x)),
                   key=lambda pair: pair[0])
    named = [(name, data) for name, x in named for data in subclasses.data_of(x)]
    for name, x in named:
        if x.layout is torch.strided:
            check_one(x, f"broadcast of {name}")
    layouts = [(f"tensor {name}", f"{tuple(x.shape)} of {x.dtype}") for name, x in named]
    check_equal(layouts, comm,
                "; broadcast_parameters needs the same names, shapes and dtypes on all ranks")
    _broadcast([x for _, x in named], comm, root)


def broadcast_optimizer_state(optimizer, comm=None, root=0):
    """Replace the optimizer's state and hyperparameters with those of rank `root`. Collective.

    `optimizer` is any torch optimizer with the same parameters on all ranks. `comm` defaults to the
    Communicator of `mpitrain.init`.
    """
    comm = comm or current()
    if comm.size == 1:
        return
    state = optimizer.state_dict()  # on all ranks: where it refuses, none waits for the others
    state.pop("mpitrain", None)  # residuals and the position in a round stay each rank's own
    # the root, too: after a load ranks may have to agree on what their next step does
    with keeping_param_groups(optimizer):
        optimizer.load_state_dict(broadcast_tree(state, comm, root))


@contextlib.contextmanager
def keeping_param_groups(optimizer):
    """Let `load_state_dict` update the parameter groups in place; torch makes new dicts.

    A scheduler may reach the old ones through another optimizer that shares them.
    """
    groups = list(optimizer.param_groups)
    yield
    for group, loaded in zip(groups, optimizer.param_groups, strict=True):
        if group is not loaded:
            group.clear()
            group.update(loaded)
    optimizer.param_groups[:] = groups


def broadcast_tree(tree, comm, root=0):
    """Return the nested dicts, lists and tuples of rank `root`. Collective.

    tree: on other ranks anything. Their tensors are new and lie on the CPU.
    """
    tensors, places = [], {}  # by id: what is one tensor stays one

    def strip(value):
        if subclasses.is_wrapper(value) and not subclasses.is_opaque(value):
            inner, context = subclasses.flatten(value)
            return _Wrapper(type(value), strip(inner), context, subclasses.meta_like(value))
        if torch.is_tensor(value):
            if id(value) not in places:
                places[id(value)] = _Place(len(tensors), value.dtype, tuple(value.shape))
                tensors.append(value.detach().cpu())  # as the others, who have no place for it yet
            return places[id(value)]
        if isinstance(value, dict):
            return {key: strip(item) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return type(value)(strip(item) for item in value)
        return value

    def fill(value):
        if isinstance(value, _Place):
            return tensors[value.index]
        if isinstance(value, _Wrapper):
            return subclasses.unflatten(value.cls, fill(value.inner), value.context, value.like)
        if isinstance(value, dict):
            return {key: fill(item) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return type(value)(fill(item) for item in value)
        return value

    bare = comm.broadcast_object(strip(tree) if comm.rank == root else None, root)
    if comm.rank != root:
        distinct = {place.index: place for place in _places(bare)}.values()
        tensors.extend(torch.empty(p.shape, dtype=p.dtype, device="cpu") for p in distinct)
    _broadcast(tensors, comm, root)
    return tree if comm.rank == root else fill(bare)


class _Place:
    """Stands for tensor number `index` in an object that travels without its tensors."""

    def __init__(self, index, dtype, shape):
        self.index, self.dtype, self.shape = index, dtype, shape


class _Wrapper:
    """Stands for a wrapper subclass, with the arguments of `subclasses.unflatten`."""

    def __init__(self, cls, inner, context, like):
        self.cls, self.inner, self.context, self.like = cls, inner, context, like


def _places(value):
    if isinstance(value, _Wrapper):
        value = value.inner
    if isinstance(value, _Place):
        return [value]
    if isinstance(value, dict):
        value = value.values()
    elif not isinstance(value, (list, tuple)):
        return []
    return [place for item in value for place in _places(item)]


@torch.no_grad()
def _broadcast(tensors, comm, root):
    if comm.size == 1:
        return
    for part in flatten.buckets(tensors):
        flat = flatten.join(part)
        is_float8 = flat.is_floating_point() and flat.itemsize == 1  # collectives lack these types
        comm.broadcast(flat.view(torch.uint8) if is_float8 else flat, root)
        if comm.rank != root:
            for memory, value in flatten.split(flat, part):
                memory.copy_(value)
        flat = value = None  # freed before the next is allocated


@torch.no_grad()
def average_tensors(tensors: Sequence[torch.Tensor], comm: Comm) -> int:
    """Average `tensors` over the ranks in place; return their bytes. Collective."""
    packed = for_each_large(tensors, partial(comm.all_reduce, op="mean"))
    for bucket in flatten.buckets(packed):
        flat = flatten.join(bucket)
        comm.all_reduce(flat, op="mean")
        for tensor, mean in flatten.split(flat, bucket):
            tensor.copy_(mean)
        flat = mean = None  # freed before the next is allocated
    return sum(tensor.nbytes for tensor in tensors)


@torch.no_grad()
def for_each_large(
    tensors: Sequence[torch.Tensor], collective: Callable[[torch.Tensor], object]
) -> list[torch.Tensor]:
    """Run an in-place `collective` on each large tensor, and return the others, to be packed."""
    for tensor in tensors:
        if tensor.nbytes >= IN_PLACE_BYTES:  # not by strides, in which ranks may differ
            memory = flatten.memory_of(tensor)
            collective(values := subclasses.plain_values(memory).contiguous())
            memory.copy_(values)
    return [tensor for tensor in tensors if tensor.nbytes < IN_PLACE_BYTES]


def average_parameters(model: torch.nn.Module, comm: Comm | None = None) -> None:
    """Average floating-point parameters and buffers over the ranks, in place. Collective.

    Use it for a moving average or a teacher that follows a replica through its local steps.

    Args:
        model: A module with the same names and shapes on all ranks.
        comm: Default: the Communicator of `mpitrain.init`. With DDP, pass `state.comm`.

    Raises:
        UsageError: `model` is not a module, or has quantized tensors that differ between ranks.
        Disagreement: On all ranks, if their shapes or dtypes differ.
    """
    if not isinstance(model, torch.nn.Module):
        raise UsageError(f"model={model!r:.60}: give a torch.nn.Module")
    tensors, comm = dict([*model.named_parameters(), *model.named_buffers()]), comm or current()
    quantized = {name: x for name, x in tensors.items() if subclasses.is_quantized(x)}
    digests = {name: sketch_digest(x) for name, x in quantized.items() if not holds_floats(x)}
    if found := differing_names(digests, comm):
        raise UsageError(f"{found[0]!r} differs between ranks, and its quantized codes have no "
                         "mean: average the model before you quantize it")
    average_differing(tensors, comm)


def average_differing(tensors: Mapping[str, torch.Tensor], comm: Comm) -> list[str]:
    """Average the floating-point tensors that differ; return their names. Collective."""
    digests = {name: sketch_digest(x) for name, x in tensors.items() if holds_floats(x)}
    found = differing_names(digests, comm)
    check_equal([fact for name in found for fact in _tensor_facts(repr(name), tensors[name])], comm)
    average_tensors([tensors[name] for name in found], comm)
    return found


def names(model, params):
    """Return the name of each parameter in `model`, or its number where the model has it not."""
    known = {id(param): name for name, param in model.named_parameters()}
    return [known.get(id(param), f"number {i} of the optimizer") for i, param in enumerate(params)]


def facts(model, optimizer, names, options):
    """Return what all ranks must agree on, as (subject, value) pairs of strings, in one order."""
    found = [(name, repr(value)) for name, value in options.items()]
    found.append(("the optimizer", type(optimizer).__name__))
    number = 0
    for g, group in enumerate(optimizer.param_groups):
        found += [(f"{key} of parameter group {g}", ADDRESS.sub("", str(value)))
                  for key, value in group.items() if key != "params"]
        for param in group["params"]:
            name = names[number]
            found += [(f"parameter number {number}", f"{name!r} of group {g}"),
                      *_tensor_facts(f"parameter {name!r}", param),
                      (f"requires_grad of parameter {name!r}", str(param.requires_grad))]
            number += 1
    for name, buffer in model.named_buffers():
        found += _tensor_facts(f"buffer {name!r}", buffer)
    return found


def _tensor_facts(subject, tensor):
    if torch.nn.parameter.is_lazy(tensor):
        return [(subject, "uninitialized")]
    strides = subclasses.meta_like(tensor).stride()
    return [(subject, str(tuple(tensor.shape))),
            (f"the device of {subject}", tensor.device.type),
            (f"the dtype of {subject}", str(tensor.dtype).removeprefix("torch.")),
            (f"the stride of {subject}", str(strides))]
