"""Checks saved state against a module, and loads it as `load_state_dict` would.

Tensors are read straight into the parameters. Only modules with load logic of their own get copies,
and only they can tell whether other names or shapes fit. Such logic is often meant for pretrained
weights, so its result is compared with what was saved.
"""

import copy
import inspect
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import torch
from torch.nn import Module
from torch.nn.parameter import is_lazy

from mpitrain.checkpoint.contents import dtensors, names, quantized_shards
from mpitrain.checkpoint.contents.callables import with_callables, without_callables
from mpitrain.checkpoint.contents.differing import digest_of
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


class LoadTarget(NamedTuple):
    """The model that a load writes into."""

    state: Mapping[str, Any]  # see `names.model_state`
    live: set[str]  # see `_live`
    custom_prefixes: tuple[str, ...]  # of the modules that have load logic of their own

    def reads_in_place(self, name: str) -> bool:
        """Return whether a saved tensor of the same shape is read straight into this entry."""
        if dtensors.is_dtensor(self.state.get(name)):
            return True
        return name in self.live and not name.startswith(self.custom_prefixes)


class Fingerprint(NamedTuple):
    """Identifies a value of a state dict. Both fields are None if it cannot be read."""

    shape: Any
    checksum: int | None


class AlteredEntry(NamedTuple):
    """An entry of a state dict that does not hold the saved value after a load."""

    name: str
    saved: Fingerprint
    before: Fingerprint  # in the module, before the load
    after: Fingerprint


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
    custom_prefixes = _custom_prefixes(inner)
    owners = reader.tree("owners") or {}
    _materialize_lazy(reader, document, model)
    current = names.model_state(model)
    target = LoadTarget(state=current, live=_live(current, inner), custom_prefixes=custom_prefixes)

    state, in_place = _read_state(reader, document, buffers, target)
    share(in_place, lambda name: _fill(reader, state[name], document[name], name), threads)
    for param in inner.parameters():
        drop_caches(param)
    for name, buffer in names.wrapper_buffers(model).items():
        buffer.copy_(owners.get("wrapper", {}).get(name, buffer))
    is_complete = state.keys() <= target.live.intersection(in_place)
    if is_complete and not custom_prefixes:
        return

    # The rest goes through the module's own `load_state_dict`.
    def restore(name: str, tensor: torch.Tensor) -> None:
        if name in buffers:
            tensor.copy_(buffers[name])
        else:
            _fill(reader, tensor, document[name], name)

    state_dict = renamed(state, inner, versions=owners.get("modules"))
    state_dict = with_callables(state_dict, inner.state_dict, warns)
    with verified(inner, state_dict, restore, warns):
        result = _load_leniently(inner, state_dict)
        _check_missing_keys(getattr(result, "missing_keys", ()), state, target)
        _load_unexpected_keys(getattr(result, "unexpected_keys", ()), state, target)


def _materialize_lazy(reader: Reader, document: Any, model: Module) -> None:
    """Give the model's lazy parameters and buffers their saved shapes."""
    for name, value in names.model_state(model).items():
        if is_lazy(value) and name in document:
            value.materialize(decode(document[name], reader.outline).shape)


def _read_state(
    reader: Reader, document: Any, buffers: Mapping[str, Any], target: LoadTarget
) -> tuple[dict[str, Any], list[str]]:
    """Return the saved state, and the names of the entries that the caller must fill.

    These entries are the model's own tensors, and all others are copies. This rank's `buffers`
    replace those in the document.
    """
    state = copy.deepcopy(dict(buffers))
    in_place = []
    for name, encoded in document.items():
        if name in buffers:
            continue
        if target.reads_in_place(name) and _has_saved_shape(reader, encoded, target.state[name]):
            state[name] = target.state[name]
            in_place.append(name)
        else:
            state[name] = decode(encoded, reader.tensor)
    return state, in_place


def _has_saved_shape(reader: Reader, encoded: Any, tensor: torch.Tensor) -> bool:
    return getattr(decode(encoded, reader.outline), "shape", None) == tensor.shape


def _check_missing_keys(keys: Iterable[str], state: Mapping[str, Any], target: LoadTarget) -> None:
    """Raise Mismatch if the load has missed an entry that the model saves and `state` lacks."""
    for name in map(names.clean, keys):
        if name in target.state and name not in state:
            raise Mismatch(f"the model has {name!r}, which is not in the checkpoint")


def _load_unexpected_keys(
    keys: Iterable[str], state: Mapping[str, Any], target: LoadTarget
) -> None:
    """Copy the entries that the model saves but has not loaded; raise Mismatch for foreign ones."""
    for name in map(names.clean, keys):
        if name not in target.state and state.keys() != target.state.keys():
            raise Mismatch(f"the checkpoint has {name!r}, which is not in the model")
        is_saved_and_live = name in state and name in target.live
        # Not only `live` ones: bitsandbytes saves its scales, but does not load them.
        if is_saved_and_live or _fits(state.get(name), target.state.get(name)):
            target.state[name].detach().copy_(state[name])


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
    custom_prefixes = _custom_prefixes(module)
    state_before = {}
    with suppress(Exception):  # it may have no state until it is loaded
        state_before = module.state_dict()
    checked = _select_checked(state, module, state_before, custom_prefixes)
    saved = {name: _fingerprint(value) for name, value in checked.items()}
    before = {name: _fingerprint(state_before.get(name)) for name in checked}
    has_same_names = state.keys() == state_before.keys()

    yield

    state_after = module.state_dict()
    altered = []
    for name in saved:
        after = _fingerprint(state_after.get(name))
        if after != saved[name]:
            altered.append(AlteredEntry(name, saved=saved[name], before=before[name], after=after))
    if not altered:
        return
    restores = has_same_names and _should_restore(altered, module, state_after)
    if restores:
        for entry in altered:
            restore(names.clean(entry.name), state_after[entry.name].detach())
    if warns:
        LOG.warning(
            "load_state_dict or a hook of %s has dropped or changed the saved %r (entries in all: "
            "%d), %s. Convert pretrained weights elsewhere; for a migration, raise the module's "
            "_version",
            type(module).__name__,
            altered[0].name,
            len(altered),
            "so the saved values were put back" if restores else "and its result is kept",
        )


def _select_checked(
    state: Any, module: Module, current: Any, custom_prefixes: tuple[str, ...]
) -> dict[str, Any]:
    """Return the entries of `state` that a load might not reproduce. current: The module's state.

    They belong to a module with load logic of its own, or are tensors that `state_dict` computes.
    A module whose version has changed is exempt, because it may migrate its state.
    """
    saved_versions = torch_compat.module_metadata(state) or {}
    versions = torch_compat.module_metadata(current) or {}
    migrated_prefixes = tuple(
        _prefix(name)
        for name, version in versions.items()
        if saved_versions.get(name, version) != version
    )
    tensor_names = {name for name in current if torch.is_tensor(current[name])}
    computed = tensor_names - _live(current, module)
    checked = {}
    for name, value in state.items():
        may_change = name in computed or names.clean(name).startswith(custom_prefixes)
        if may_change and not names.clean(name).startswith(migrated_prefixes):
            checked[name] = value
    return checked


def _should_restore(altered: list[AlteredEntry], module: Module, current: Any) -> bool:
    """Return whether to write the saved values over the load's. current: The module's state.

    Each entry must be a tensor of the module itself, with the saved shape. If the load has skipped
    them all, one of them must be a parameter. If it has changed any, all must be.
    """
    live = _live(current, module)
    if not all(entry.name in live for entry in altered):
        return False
    if not all(entry.after.shape == entry.saved.shape for entry in altered):
        return False
    parameters = set(map(_address, module.parameters()))
    is_parameter = [_address(current[entry.name]) in parameters for entry in altered]
    were_skipped = all(entry.after == entry.before for entry in altered)
    return any(is_parameter) if were_skipped else all(is_parameter)


def _fingerprint(value: Any) -> Fingerprint:
    try:
        local = dtensors.local_tensor(value) if dtensors.is_dtensor(value) else value
        return Fingerprint(getattr(value, "shape", None), digest_of(without_callables(local)))
    except ValueError, RuntimeError:  # lazy, on the meta device, or nothing that could be saved
        return Fingerprint(shape=None, checksum=None)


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
