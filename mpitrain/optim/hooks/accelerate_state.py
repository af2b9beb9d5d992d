"""Adds a method's state to Accelerate's `save_state` and `load_state`.

With DDP, Accelerate calls its hooks before it writes or reads anything, and loads custom objects
last. With FSDP2 it calls them after it has written or read the models and optimizers.

A save directly after `averaged_model()` is made inside another such block. Its model is then the
evaluated one, and the method's state has the weights that ended the round.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from accelerate import Accelerator
from accelerate.utils import save_fsdp_model, save_fsdp_optimizer

from mpitrain.errors import Mismatch, UsageError
from mpitrain.optim.hooks.registered import RegisteredState
from mpitrain.optim.method.method import Method
from mpitrain.utils.log import get_logger
from mpitrain.utils.optimizer_list import members_of
from mpitrain.utils.private_names import needs
from mpitrain.utils.subclasses import address_of

LOG = get_logger(__name__)
SHARD_FILE = "mpitrain_{number}_shard_{shard}_of_{shard_count}.pt"
_counts: WeakKeyDictionary[Accelerator, int] = WeakKeyDictionary()  # of sharded methods
_hooked: WeakSet[Accelerator] = WeakSet()  # their hooks keep a CustomObjects alive


def register_for_checkpointing(state: RegisteredState, accelerator: Accelerator) -> None:
    """Make `save_state` end the round and store `state`, and `load_state` load it. Local."""
    if state.method.weights.is_sharded:
        _register_shard_files(state, accelerator)
    else:
        _register_custom_object(state, accelerator)


def _register_custom_object(state: RegisteredState, accelerator: Accelerator) -> None:
    """Let Accelerate store the state itself, after a hook has ended the round."""
    custom_object = _CustomObject(state)
    accelerator.register_save_state_pre_hook(custom_object.end_round)
    if accelerator not in _hooked:
        _hooked.add(accelerator)
        CustomObjects(accelerator)
    accelerator.register_for_checkpointing(custom_object)


def _as_evaluated(method: Method) -> AbstractContextManager[None]:
    return method.averaged_model() if method.model_average.was_evaluated else nullcontext()


def _has_weights_of(model: torch.nn.Module, method: Method) -> bool:
    return not set(method.weights.whole).isdisjoint(model.parameters())


def _host_copies(entries: dict[str, Any]) -> dict[str, torch.Tensor]:
    """Tied weights stay tied, so that Accelerate stores them as it would have."""
    tensors = {key: x for key, x in entries.items() if isinstance(x, torch.Tensor)}
    views = {key: (address_of(x), x.shape, x.stride()) for key, x in tensors.items()}
    distinct = {views[key]: x for key, x in tensors.items()}
    copies = {view: x.to("cpu", copy=True) for view, x in distinct.items()}
    return {key: copies[view] for key, view in views.items()}


class _CustomObject:
    """What Accelerate saves and loads of a method under DDP."""

    def __init__(self, state: RegisteredState) -> None:
        self.state = state
        self.load_state_dict = state.load_state_dict
        self._taken: dict[str, Any] | None = None  # in `end_round`, beside the evaluated model

    def end_round(self, models: list[torch.nn.Module], weights: list[Any], _: str) -> None:
        """`weights` are the state dicts of `models`, which Accelerate is about to write."""
        method = self.state.method
        self._taken = None
        was_evaluated = method.model_average.was_evaluated
        with _as_evaluated(method):
            method.full_state_dict()
            if not (was_evaluated and method.model_average.state_dict()):
                return
            self._taken = self.state.state_dict()
            for model, entries in zip(models, weights, strict=False):
                if _has_weights_of(model, method):
                    entries.update(_host_copies(entries))

    def state_dict(self) -> dict[str, Any]:
        taken, self._taken = self._taken, None
        return taken or self.state.state_dict()


def _register_shard_files(state: RegisteredState, accelerator: Accelerator) -> None:
    if not getattr(accelerator, "is_fsdp2", False):
        raise UsageError("this Accelerator has not sharded the model: save with mt.Checkpoints")
    if len(members_of(state.method.optimizer)) > 1:
        raise UsageError("Accelerate saves one optimizer per FSDP2 model: save with mt.Checkpoints")
    _counts[accelerator] = _counts.get(accelerator, 0) + 1
    file = _ShardFile(state, accelerator, number=_counts[accelerator])
    accelerator.register_save_state_pre_hook(file.save)
    accelerator.register_load_state_pre_hook(file.load)


class _ShardFile:
    """The file with a method's state for this rank's shard. The first replica writes it.

    `number` tells the sharded methods of one Accelerator apart, in the order of registration.
    """

    def __init__(self, state: RegisteredState, accelerator: Accelerator, number: int) -> None:
        self._state = state
        self._accelerator = accelerator
        shard, shard_count = state.method.state_format.place
        self._name = SHARD_FILE.format(number=number, shard=shard, shard_count=shard_count)
        self._any_shard = f"mpitrain_{number}_shard_*"

    def save(self, models: list[torch.nn.Module], weights: object, folder: str) -> None:
        method = self._state.method
        with _as_evaluated(method):
            method.full_state_dict()  # ends the round
            if method.rounds.local:
                _save_again(self._accelerator, models, method, folder)
            if method.comm.rank == 0:
                torch.save(method.own_state(), Path(folder, self._name))
        self._accelerator.wait_for_everyone()

    def load(self, models: object, folder: str) -> None:
        if not any(Path(folder).glob(self._any_shard)):
            _start_empty(self._state, folder)
            return
        path = Path(folder, self._name)
        if not path.exists():
            raise Mismatch(
                f"{str(folder)!r} has no {self._name}: it was saved with another dp_shard_size; "
                "load it before you register the method, which then starts from zero"
            )
        self._state.load_state_dict(torch.load(path, map_location="cpu", weights_only=True))


def _start_empty(state: RegisteredState, folder: str) -> None:
    LOG.info("%r was saved without a method, which therefore starts empty", str(folder))
    state.method.start_empty()


@needs("adding a method to a run", "accelerate.Accelerator()", "_custom_objects", default=[])
def _custom_objects(accelerator: Accelerator) -> Any:
    """The only private name of Accelerate that mpitrain uses."""
    return getattr(accelerator, "_custom_objects", [])


class CustomObjects:
    """Takes the methods out of Accelerate's custom objects, to load a checkpoint without them."""

    def __init__(self, accelerator: Accelerator) -> None:
        self._objects: list[Any] = _custom_objects(accelerator)
        self._removed: dict[int, _CustomObject] = {}
        accelerator.register_save_state_pre_hook(self.restore)
        accelerator.register_load_state_pre_hook(self._before_load)

    def restore(self, *_: object) -> None:
        for index in sorted(self._removed):
            self._objects.insert(index, self._removed.pop(index))

    def _before_load(self, models: object, folder: str) -> None:
        self.restore()
        methods = {i: x for i, x in enumerate(self._objects) if isinstance(x, _CustomObject)}
        files = list(Path(folder).glob("custom_checkpoint_*.pkl"))
        if len(files) != len(self._objects) - len(methods):
            return
        saved = (torch.load(x, "cpu", weights_only=False, mmap=True) for x in files)  # as it does
        if any(isinstance(each, dict) and {"names", "kept"} <= each.keys() for each in saved):
            return  # another object is new, and Accelerate refuses that
        for index in reversed(methods):
            self._removed[index] = self._objects.pop(index)
            _start_empty(methods[index].state, folder)


def _save_again(accelerator: Accelerator, models: list[Any], method: Method, folder: str) -> None:
    """Replace the files that Accelerate wrote before the replicas were averaged."""
    plugin = accelerator.state.fsdp_plugin
    for index, model in enumerate(models):
        if _has_weights_of(model, method):
            save_fsdp_model(plugin, accelerator, model, folder, index)
            save_fsdp_optimizer(plugin, accelerator, method.optimizer, model, folder, index)
