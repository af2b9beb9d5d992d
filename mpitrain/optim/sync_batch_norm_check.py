"""Refuses to train torch's `nn.SyncBatchNorm` without a process group, where it works alone.

A layer is judged in its forward, because until then the program may convert it, put it in
evaluation mode or create the group. The Horovod API is not given the model, so layers are noticed
when they become a module's child.
"""

import functools
import threading
import weakref
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from mpitrain.errors import UsageError
from mpitrain.gradients import left_behind
from mpitrain.utils import refusals, torch_compat

CASE = "local_batch_norm"
MESSAGE = refusals.describe(
    CASE,
    "torch's nn.SyncBatchNorm is trained on several ranks without a torch process group, so it "
    "would use the statistics of each rank's own batch: call "
    "mpitrain.SyncBatchNorm.convert(model), or on GPUs torch.distributed.init_process_group()",
)
_lock = threading.Lock()  # ranks may be threads
_layers: weakref.WeakSet[nn.SyncBatchNorm] = weakref.WeakSet()
_checks: weakref.WeakSet[SyncBatchNormCheck] = weakref.WeakSet()


@functools.cache
def track_layers() -> None:
    """Take note of every such layer that is added to a module from here on."""
    torch_compat.skip_function(_on_submodule)  # dynamo fails on a module under construction
    nn.modules.module.register_module_module_registration_hook(_on_submodule)


def _on_submodule(parent: nn.Module, name: str, child: nn.Module | None) -> None:
    if isinstance(child, nn.SyncBatchNorm):
        with _lock:
            _layers.add(child)
            checks = list(_checks)
        for check in checks:
            check.watch(child)


class SyncBatchNormCheck:
    """Watches the layers of `model`, and others whose weight is in `params` or that have none.

    Create it only on several ranks. It does not communicate.
    """

    def __init__(self, params: Iterable[torch.Tensor], model: nn.Module | None = None) -> None:
        self._ids = set(map(id, params))
        self._watched: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._handles: list[Any] = []
        self._closed = False
        if _has_process_group():
            return
        track_layers()
        with _lock:
            _checks.add(self)
            known = list(_layers)
        for module in known if model is None else model.modules():
            if isinstance(module, nn.SyncBatchNorm):
                self.watch(module)

    def watch(self, layer: nn.SyncBatchNorm) -> None:
        is_trained = layer.weight is None or id(layer.weight) in self._ids
        if is_trained and not self._closed and layer not in self._watched:
            self._watched.add(layer)
            self._handles.append(left_behind.before(layer, _before_forward))

    def close(self) -> None:
        self._closed = True
        while self._handles:
            self._handles.pop().remove()

    __del__ = close


def _before_forward(layer: nn.Module, args: object) -> None:
    if layer.training and torch.is_grad_enabled() and _is_refused():
        raise UsageError(MESSAGE)


def _is_refused() -> bool:
    return not (_has_process_group() or refusals.is_allowed(CASE))


def _has_process_group() -> bool:
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
