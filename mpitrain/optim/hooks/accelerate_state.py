"""Adds a method's state to Accelerate's `save_state` and `load_state`.

With DDP, Accelerate calls its hooks before it writes or reads anything, and loads custom objects
last. With FSDP2 it calls them after it has written or read the models and optimizers.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from accelerate import Accelerator
from accelerate.utils import save_fsdp_model, save_fsdp_optimizer

from mpitrain.errors import Mismatch, UsageError
from mpitrain.optim.hooks.registered import RegisteredState
from mpitrain.utils.log import get_logger
from mpitrain.utils.optimizer_list import members_of, parameters_of
from mpitrain.utils.private_names import needs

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
    accelerator.register_save_state_pre_hook(lambda *_: state.full_state_dict())
    if accelerator not in _hooked:
        _hooked.add(accelerator)
        CustomObjects(accelerator)
    accelerator.register_for_checkpointing(state)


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
        method.full_state_dict()  # ends the round
        if method.rounds.local:
            _save_again(self._accelerator, models, method.optimizer, folder)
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
        self._removed: dict[int, RegisteredState] = {}
        accelerator.register_save_state_pre_hook(self.restore)
        accelerator.register_load_state_pre_hook(self._before_load)

    def restore(self, *_: object) -> None:
        for index in sorted(self._removed):
            self._objects.insert(index, self._removed.pop(index))

    def _before_load(self, models: object, folder: str) -> None:
        self.restore()
        methods = {i: x for i, x in enumerate(self._objects) if isinstance(x, RegisteredState)}
        files = list(Path(folder).glob("custom_checkpoint_*.pkl"))
        if len(files) != len(self._objects) - len(methods):
            return
        saved = (torch.load(x, "cpu", weights_only=False, mmap=True) for x in files)  # as it does
        if any(isinstance(each, dict) and {"names", "kept"} <= each.keys() for each in saved):
            return  # another object is new, and Accelerate refuses that
        for index in reversed(methods):
            self._removed[index] = self._objects.pop(index)
            _start_empty(methods[index], folder)


def _save_again(accelerator: Accelerator, models: list[Any], optimizer: Any, folder: str) -> None:
    """Replace the files that Accelerate wrote before the replicas were averaged."""
    plugin = accelerator.state.fsdp_plugin
    trained = set(parameters_of(optimizer))
    for index, model in enumerate(models):
        if not trained.isdisjoint(model.parameters()):
            save_fsdp_model(plugin, accelerator, model, folder, index)
            save_fsdp_optimizer(plugin, accelerator, optimizer, model, folder, index)
