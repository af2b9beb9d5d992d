"""Names of parameters as people know them, and optimizer state by those names.

torch numbers the parameters of an optimizer in the order in which it was given them, so that a
reordered model would silently swap state; names cannot be swapped.
"""

import inspect
import sys
from collections import OrderedDict

import torch

from mpitrain.checkpoint import inexact
from mpitrain.checkpoint.contents.callables import without_callables
from mpitrain.checkpoint.contents.optimizers import SavedOptimizers, whole_state_dict
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.errors import Mismatch, UsageError
from mpitrain.utils import torch_compat
from mpitrain.utils.checkpointable import inner_optimizer, is_optimizer, is_stateful, traits_of
from mpitrain.utils.optimizer_list import is_zero, members_of, parameters_of
from mpitrain.utils.torch_compat import unwrapped_name as clean


def unwrapped(model):
    """Return the module inside compiled and data-parallel wrappers.

    A wrapper is a module with `_orig_mod` (torch.compile), or without parameters of its own and
    with one child that is called "module" (DistributedDataParallel and its kin).
    """
    if not isinstance(model, torch.nn.Module):
        raise UsageError(f"model={type(model).__name__}: give a torch.nn.Module")
    while True:
        if isinstance(inner := getattr(model, torch_compat.COMPILED_CHILD, None), torch.nn.Module):
            model = inner
        elif [name for name, _ in model.named_children()] == ["module"] and not any(
                True for _ in model.parameters(recurse=False)):
            model = model.module
        else:
            return model


def unwrapped_optimizer(optimizer):
    """Return the optimizer inside Accelerate's wrapper, which hides all but torch's methods."""
    accelerate = sys.modules.get("accelerate.optimizer")
    while accelerate is not None and isinstance(optimizer, accelerate.AcceleratedOptimizer):
        optimizer = optimizer.optimizer
    return optimizer


def unwrapped_scheduler(item):
    """Return the scheduler inside Accelerate's wrapper, and any other object as it is."""
    return item.scheduler if type(item).__name__ == "AcceleratedScheduler" else item


def as_one_optimizer(optimizer):
    """Return the argument `optimizer` of Checkpoints, which may be a list, as one optimizer."""
    members = [unwrapped_optimizer(member) for member in members_of(optimizer)]
    return members[0] if len(members) == 1 else SavedOptimizers(members)


def wrapper_buffers(model):
    """Return the buffers that `unwrapped` leaves out, such as the count of an AveragedModel."""
    return {} if unwrapped(model) is model else dict(model.named_buffers(recurse=False))


def loads_as_module(item: object) -> bool:
    """Return whether `item.load_state_dict` is that of torch's Module."""
    method = item.load_state_dict if is_stateful(item) else None
    return inspect.ismethod(method) and method.__func__ is torch.nn.Module.load_state_dict


def model_state(model):
    """Return the model's state_dict as it is saved: by clean names, with its metadata."""
    state, original = OrderedDict(), without_callables(unwrapped(model).state_dict())
    for name, value in original.items():
        if clean(name) in state:
            raise UsageError(f"two entries of the model's state are called {clean(name)!r}")
        state[clean(name)] = value
    torch_compat.set_module_metadata(state, torch_compat.module_metadata(original))
    return state


def parameter_names(model):
    """Return the names of all parameters, those of tied ones too."""
    return {clean(name) for name, _ in unwrapped(model).named_parameters(remove_duplicate=False)}


def group_names(optimizer, model):
    """Return, for each parameter group, the names of its parameters."""
    if model is None:
        raise UsageError("optimizer= needs model=: its state is saved under the model's parameter "
                         "names")
    if not is_optimizer(optimizer):
        raise UsageError(f"optimizer={optimizer!r:.60}: give a torch optimizer, or a list of them")
    names = {id(parameter): clean(name) for name, parameter in unwrapped(model).named_parameters()}
    groups = []
    for number, group in enumerate(optimizer.param_groups):
        for place, parameter in enumerate(group["params"]):
            if id(parameter) not in names:
                raise UsageError(f"parameter {place} of group {number} of the optimizer, of shape "
                                 f"{tuple(parameter.shape)}, is not a parameter of the model")
        groups.append([names[id(parameter)] for parameter in group["params"]])
    return groups


def optimizer_state(optimizer, model):
    """Return the optimizer's whole state by parameter name. Collective for a DistributedOptimizer.

    Where the ranks hold a part of the state each, every rank gets all of it for as long as the
    save takes. Functions among the options are left out: a program has them anyway.
    """
    state = whole_state_dict(optimizer)
    names_by_group = group_names(optimizer, model)  # after the collective: one rank may raise
    if "mpitrain" in state and not traits_of(optimizer).communicates:
        inexact.note(f"optimizer={type(optimizer).__name__} wraps a DistributedOptimizer, whose "
                     "compressor and synchronizer state is left out: pass the DistributedOptimizer")
    names, groups = {}, []
    for group, called in zip(state["param_groups"], names_by_group, strict=True):
        names.update(zip(group["params"], called, strict=True))
        options = {key: value for key, value in group.items() if not callable(value)}
        groups.append({**options, "params": called})
    unknown = [key for key in state["state"] if key not in names]
    if unknown:
        raise UsageError(f"the optimizer keeps state under {unknown[0]!r}, which is not a "
                         "parameter")
    return {"class": _class_of(optimizer, inside_zero=True), "groups": groups,
            # in the order of the parameters: that of the updates may differ from rank to rank
            "state": {name: dict(state["state"][key]) for key, name in names.items()
                      if key in state["state"]}}


def with_clean_names(saved):
    """Return a saved optimizer without the wrappers' names, which older files have."""
    groups = [{**group, "params": list(map(clean, group["params"]))} for group in saved["groups"]]
    state = {clean(name): slots for name, slots in saved["state"].items()}
    return {**saved, "groups": groups, "state": state}


def check_optimizer(saved, optimizer, model):
    """Raise Mismatch at the first difference between saved state and this optimizer."""
    saved, mine = with_clean_names(saved), group_names(optimizer, model)
    if saved["class"] == "Optimizer" != _class_of(optimizer):  # in older files, any of mpitrain's
        had = saved["groups"][0].keys()
        has = {key for key, value in optimizer.defaults.items() if not callable(value)}
        if options := (has - had - {"differentiable"}) or ({"adapt"} & had) - has:
            raise Mismatch(f"the optimizer was not {_class_of(optimizer)}: only one of the two has "
                           f"{min(options)!r}")
    elif saved["class"] not in (_class_of(optimizer, inside_zero=True), _class_of(optimizer),
                                "AcceleratedOptimizer"):  # the last two in older files
        raise Mismatch(f"the optimizer was {saved['class']} and is "
                       f"{_class_of(optimizer, inside_zero=True)}")
    if len(saved["groups"]) != len(mine):
        raise Mismatch(f"the optimizer had {len(saved['groups'])} parameter groups and has "
                       f"{len(mine)}")
    for number, (group, names) in enumerate(zip(saved["groups"], mine, strict=True)):
        before, now = set(group["params"]), set(names)
        for name in names:
            if name not in before:
                raise Mismatch(f"group {number} of the optimizer holds {name!r}, which was not "
                               "in it when the checkpoint was saved")
        for name in group["params"]:
            if name not in now:
                raise Mismatch(f"group {number} of the optimizer held {name!r}, which is not in "
                               "it now")
    known = {name for names in mine for name in names}
    for name, slots in saved["state"].items():
        if name not in known or not isinstance(slots, dict):
            raise Mismatch(f"the saved optimizer has state for {name!r}, which this one does not "
                           "optimize")


def load_optimizer(saved, optimizer, model):
    """Set the optimizer's state from what `optimizer_state` returned, with the dtypes it had.

    torch's load_state_dict casts state to the dtype of its parameter: float32 moments of a
    bfloat16 parameter would lose bits, so they are put back afterwards.
    """
    numbers, groups = {}, []
    for group, names, mine in zip(saved["groups"], group_names(optimizer, model),
                                  optimizer.param_groups, strict=True):
        start = len(numbers)
        numbers.update({name: start + place for place, name in enumerate(names)})
        functions = {key: value for key, value in mine.items() if callable(value)}
        groups.append({**functions, **group, "params": [numbers[name] for name in names]})
    numbered = {numbers[name]: slots for name, slots in saved["state"].items()}
    with torch_compat.casting_optimizer_state():
        optimizer.load_state_dict({"state": numbered, "param_groups": groups})
    parameters = parameters_of(optimizer)
    state = optimizer.state
    for name, slots in saved["state"].items():
        held = state.get(parameters[numbers[name]]) or {}  # not there: in pieces elsewhere
        for slot, value in slots.items():
            if isinstance(held.get(slot), torch.Tensor) and held[slot].dtype != value.dtype:
                held[slot] = value.to(held[slot].device)


def owner_classes(scheduler, state, by_layout=False):
    """Return the classes of the scheduler, and of the optimizers and schedulers in `state`.

    by_layout: Describe a scheduler by its base class in torch and its attributes, not by its name.
    """
    items = {f"state[{name!r}]": item for name, item in state.items()}
    items["the scheduler"] = scheduler
    return {label: kind for label, item in items.items() if (kind := _owner_class(item, by_layout))}


def check_owners(saved, scheduler, state):
    """Raise Mismatch if a class is not that in the document `owners`, unless it looks renamed."""
    for label, kind in owner_classes(scheduler, state).items():
        if (was := saved.get("classes", {}).get(label, kind)) == kind:
            continue
        layouts = owner_classes(scheduler, state, by_layout=True)
        if saved.get("layouts", {}).get(label) != layouts[label]:
            raise Mismatch(f"{label} was {was} and is {kind}")
        LOG.info("%s was %s and is %s; loading it, as its attributes fit", label, was, kind)


def _owner_class(item, by_layout):
    if isinstance(item, torch.optim.Optimizer):
        return _class_of(unwrapped_optimizer(item))
    item = unwrapped_scheduler(item)
    if not isinstance(item, torch.optim.lr_scheduler.LRScheduler):
        return ""
    name = type(item).__name__
    if by_layout:
        base = next(cls for cls in type(item).__mro__ if cls.__module__.startswith("torch."))
        name = f"{base.__name__}{sorted(key for key in vars(item) if not key.startswith('_'))}"
    members = torch_compat.chained_schedulers(item)
    chained = ", ".join(_owner_class(one, by_layout) for one in members)
    return name + (chained and f"({chained})")


def _class_of(optimizer, inside_zero=False):
    """Return the name of the torch optimizer behind `optimizer`."""
    if isinstance(optimizer, SavedOptimizers):
        return " + ".join(_class_of(member, inside_zero) for member in optimizer.members)
    if inside_zero and is_zero(optimizer):
        optimizer = optimizer.optim
    inner = inner_optimizer(optimizer)
    return next(kind.__name__ for kind in type(inner).__mro__
                if not kind.__module__.startswith("mpitrain.horovod"))
