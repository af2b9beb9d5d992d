"""Checks saved state against a module, and loads it as `load_state_dict` would.

Tensors are read straight into the parameters. Only modules with load logic of their own get copies,
and only they can tell whether other names or shapes fit. Such logic is often meant for pretrained
weights, so its result is compared with what was saved.
"""

import copy
import inspect
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch.nn import Module
from torch.nn.parameter import is_lazy

from mpitrain.checkpoint.contents import dtensors, names, quantized_shards
from mpitrain.checkpoint.contents.callables import with_callables, without_callables
from mpitrain.checkpoint.contents.differing import checksum
from mpitrain.checkpoint.contents.names import loads_as_module
from mpitrain.checkpoint.format import wrappers
from mpitrain.checkpoint.format.tree import decode
from mpitrain.checkpoint.reading.crew import share
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.storage.directory import LOG
from mpitrain.errors import Mismatch
from mpitrain.utils import torch_compat
from mpitrain.utils.subclasses import address_of, drop_caches

# The load logic of these accepts only the names and shapes that they save.
STRICT = ("torch.nn.modules.", "torch.distributed.", "torch._dynamo.")


def check_names(saved: Mapping[str, Any], current: Mapping[str, Any], module: Module) -> None:
    """Raise Mismatch at the first name or shape that `module` is known to refuse."""
    custom = _custom_prefixes(module)
    for name in {**current, **saved}:
        if names.clean(name).startswith(custom):
            continue
        if name not in saved:
            raise Mismatch(f"the model has {name!r}, which is not in the checkpoint")
        if name not in current:
            raise Mismatch(f"the checkpoint has {name!r}, which is not in the model")
        if name.endswith(torch_compat.EXTRA_STATE):
            continue
        old, new = saved[name], current[name]
        if torch.is_tensor(old) != torch.is_tensor(new):
            raise Mismatch(f"{name!r} is a tensor in only one of the checkpoint and the model")
        if torch.is_tensor(new) and not is_lazy(new) and old.shape != new.shape:
            shapes = f"{tuple(old.shape)} in the checkpoint and {tuple(new.shape)} in the model"
            raise Mismatch(f"{name!r} is {shapes}")


def check_model(reader: Reader, document: Any, model: Module, buffers: Any = ()) -> None:
    """Raise Mismatch unless `model` fits. buffers: This rank's, where they are not rank 0's."""
    saved = {name: decode(item, reader.outline) for name, item in document.items()} | dict(buffers)
    current = names.model_state(model)
    parameters = names.parameter_names(model)
    check_names(saved, current, names.unwrapped(model))
    seen: dict[Any, Any] = {}
    for name, value in current.items():
        if not (torch.is_tensor(value) and torch.is_tensor(saved.get(name))):
            continue
        if saved[name].dtype != value.dtype:
            old, new = (str(x.dtype).removeprefix("torch.") for x in (saved[name], value))
            raise Mismatch(f"{name!r} is {old} in the checkpoint and {new} in the model")
        if dtensors.is_dtensor(value):
            dtensors.shard_box(value, f"{name!r}")  # refuses what cannot be loaded
        _check_quantized(reader, document.get(name), value, name)
        place = (_address(value), value.shape) if not is_lazy(value) and value.numel() else name
        if name in parameters and seen.setdefault(place, document[name]) != document[name]:
            raise Mismatch(
                f"{name!r} shares its tensor with another parameter in the model, and does not in "
                "the checkpoint"
            )


def _check_quantized(reader: Reader, document: Any, tensor: torch.Tensor, name: str) -> None:
    quantized_shards.check(reader, document, tensor)
    if not wrappers.is_saved(document):
        return
    for target, path in wrappers.match(document, tensor, name):
        old, new = (f"{tuple(x.shape)} of {x.dtype}" for x in (reader.outline(path), target))
        if old != new:
            raise Mismatch(f"{path} is {old} in the checkpoint and {new} in the model")


def _fill(reader: Reader, tensor: torch.Tensor, document: Any, name: str) -> None:
    """Overwrite `tensor` with the encoded one."""
    if path := quantized_shards.path_of(reader, document):
        quantized_shards.fill(reader, path, tensor)
    elif wrappers.is_saved(document):
        for target, path in wrappers.match(document, tensor, name):
            reader.fill(target, path)
    else:
        reader.fill(tensor, document["$tensor"])


def load_model(
    reader: Reader, model: Module, buffers: Mapping[str, Any], threads: int, warns: bool = True
) -> None:
    """Load the model in place. Raises Mismatch, or whatever its own load logic does."""
    document = reader.document("model")
    inner = names.unwrapped(model)
    custom = _custom_prefixes(inner)
    owners = reader.tree("owners") or {}
    for name, value in names.model_state(model).items():
        if is_lazy(value) and name in document:
            value.materialize(decode(document[name], reader.outline).shape)
    current = names.model_state(model)
    state = copy.deepcopy(dict(buffers))
    direct = {}
    live = _live(current, inner)
    for name in (name for name in document if name not in buffers):
        value, saved = current.get(name), document[name]
        in_place = dtensors.is_dtensor(value) or (name in live and not name.startswith(custom))
        if in_place and getattr(decode(saved, reader.outline), "shape", None) == value.shape:
            state[name], direct[name] = value, (value, saved, name)
        else:
            state[name] = decode(saved, reader.tensor)
    share(list(direct.values()), lambda item: _fill(reader, *item), threads)
    for param in inner.parameters():
        drop_caches(param)
    for name, buffer in names.wrapper_buffers(model).items():
        buffer.copy_(owners.get("wrapper", {}).get(name, buffer))
    if not custom and state.keys() <= live & direct.keys():
        return

    def restore(name: str, tensor: torch.Tensor) -> None:
        if name in buffers:
            tensor.copy_(buffers[name])
        else:
            _fill(reader, tensor, document[name], name)

    given = with_callables(renamed(state, inner, owners.get("modules")), inner.state_dict, warns)
    with verified(inner, given, restore, warns):
        result = _load_leniently(inner, given)
        for name in map(names.clean, getattr(result, "missing_keys", ())):
            if name in current and name not in state:
                raise Mismatch(f"the model has {name!r}, which is not in the checkpoint")
        for name in map(names.clean, getattr(result, "unexpected_keys", ())):
            if name not in current and state.keys() != current.keys():
                raise Mismatch(f"the checkpoint has {name!r}, which is not in the model")
            # Not only `live` ones: bitsandbytes saves its scales, but does not load them.
            if name in live and name in state or _fits(state.get(name), current.get(name)):
                current[name].detach().copy_(state[name])


def _fits(saved: Any, current: Any) -> bool:
    are_plain = type(saved) is type(current) is torch.Tensor
    return are_plain and saved.shape == current.shape and current.is_contiguous()


def _load_leniently(module: Module, state: Any) -> Any:
    """Not strict, because state_dict() may omit or rename tensors that the load does not."""
    options = inspect.signature(module.load_state_dict).parameters
    lenient = "strict" in options or any(x.kind is x.VAR_KEYWORD for x in options.values())
    try:
        return module.load_state_dict(copy.copy(state), **({"strict": False} if lenient else {}))
    except RuntimeError as error:
        if loads_as_module(module) or "key(s) in state_dict" not in str(error):
            raise
    return Module.load_state_dict(module, state, strict=False)  # the override expects other names


@contextmanager
def verified(
    module: Module, state: Any, restore: Callable[[str, torch.Tensor], object], warns: bool
) -> Iterator[None]:
    """Warn unless the block, which loads `state`, leaves exactly that in `module`.

    `restore(name, tensor)` writes a saved tensor back, if a parameter was skipped or only
    parameters were changed. Anything else may be a migration, or a cache that was reset.
    """
    custom, before = _custom_prefixes(module), {}
    with suppress(Exception):  # it may have no state until it is loaded
        before = module.state_dict()
    old, new = (torch_compat.module_metadata(each) or {} for each in (state, before))
    migrated = tuple(_prefix(name) for name in new if old.get(name, new[name]) != new[name])
    derived = {name for name in before if torch.is_tensor(before[name])} - _live(before, module)
    expected = {
        name: _signature(value)
        for name, value in state.items()
        if name in derived or names.clean(name).startswith(custom)
        if not names.clean(name).startswith(migrated)
    }
    initial = {name: _signature(before.get(name)) for name in expected}
    same_names = state.keys() == before.keys()
    yield
    after = module.state_dict()
    result = {name: _signature(after.get(name)) for name in expected}
    changed = [name for name in expected if result[name] != expected[name]]
    parameters = set(map(_address, module.parameters()))
    restorable = same_names and _live(after, module).issuperset(changed)
    if restorable := restorable and all(result[x][0] == expected[x][0] for x in changed):
        skipped = all(result[name] == initial[name] for name in changed)
        restorable = (any if skipped else all)(_address(after[x]) in parameters for x in changed)
    for name in changed if restorable else ():
        restore(names.clean(name), after[name].detach())
    if changed and warns:
        LOG.warning(
            "load_state_dict or a hook of %s has dropped or changed the saved %r (entries in all: "
            "%d), %s. Convert pretrained weights elsewhere; for a migration, raise the module's "
            "_version",
            type(module).__name__,
            changed[0],
            len(changed),
            "so the saved values were put back" if restorable else "and its result is kept",
        )


def _signature(value: Any) -> tuple[Any, int | None]:
    try:
        local = dtensors.local_tensor(value) if dtensors.is_dtensor(value) else value
        return getattr(value, "shape", None), checksum(without_callables(local))
    except (ValueError, RuntimeError):  # lazy, on the meta device, or nothing that could be saved
        return None, None


def _live(state: Mapping[str, Any], module: Module) -> set[str]:
    """Return the names of the tensors in `state` that are the module's own, and no copies."""
    held = set(map(_address, (*module.parameters(), *module.buffers())))
    return {name for name, x in state.items() if torch.is_tensor(x) and _address(x) in held}


def renamed(saved: Mapping[str, Any], module: Module, versions: Any) -> Any:
    """Return `saved` with the names of `module`, of which other parts may be compiled.

    versions: The saved metadata of the modules. If None, they count as unchanged.
    """
    current = module.state_dict()
    metadata = torch_compat.module_metadata(current) or {}
    # The keys of a state dict name torch.compile, but not activation checkpointing.
    paths = (f"{name}.".replace(torch_compat.RECOMPUTED_PREFIX, "") for name in metadata)
    prefixes = {names.clean(path).lstrip("."): path.lstrip(".") for path in paths}
    known = {names.clean(name): name for name in current}
    state = OrderedDict()
    for name, value in saved.items():
        name = owner = names.clean(name)
        while owner and owner not in prefixes:
            owner = owner[: owner.rfind(".", 0, -1) + 1]
        state[known.get(name, prefixes.get(owner, "") + name[len(owner) :])] = value
    if versions is not None:
        by_prefix = {_prefix(name): item for name, item in versions.items()}
        metadata = versions | {name: by_prefix.get(_prefix(name), {}) for name in metadata}
    torch_compat.set_module_metadata(state, metadata)
    return state


def differs_by_wrappers(saved: Any, item: object) -> bool:
    """Return whether `item` is a module with the keys of `saved`, but for other wrappers."""
    with suppress(Exception):  # it may have no state until it is loaded, or one that is no dict
        if isinstance(item, Module) and (keys := item.state_dict().keys()) != saved.keys():
            return set(map(names.clean, keys)) == set(map(names.clean, saved))
    return False


def _custom_prefixes(model: Module) -> tuple[str, ...]:
    """Return the state dict prefixes of the modules that have load logic of their own."""
    if not loads_as_module(model):
        return ("",)
    return tuple(
        _prefix(name)
        for name, module in model.named_modules(remove_duplicate=False)
        for function in torch_compat.load_functions(module)
        if not str(getattr(function, "__module__", "")).startswith(STRICT)
    )


def _prefix(module_name: str) -> str:
    return names.clean(f"{module_name}.").lstrip(".")


def _address(tensor: Any) -> Any:
    if is_lazy(tensor) or tensor.layout != torch.strided:
        return id(tensor)
    return dtensors.identity(tensor) if dtensors.is_dtensor(tensor) else address_of(tensor)
