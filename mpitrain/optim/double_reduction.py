"""Detects a DistributedDataParallel wrapper around the parameters of a distributed optimizer.

A wrapper is found in the model, when it is constructed, or when it calls the model. It is judged in
its first forward passes, because only then is it known whether its reduction is turned on. The
hooks remove themselves, so that later steps cost nothing.
"""

import functools
import threading
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel as DDP

from mpitrain.errors import UsageError
from mpitrain.gradients import left_behind
from mpitrain.utils import torch_compat
from mpitrain.utils.user_code import warn

MODEL_FORWARDS = 4  # with gradients, in which a wrapper of the model would have shown
DDP_FORWARDS = 256  # under no_sync(), after which the reduction counts as turned off
REMEDY = (
    "Remove DDP, or give it the plain torch optimizer: mt.register_compression(ddp_model, ...) and "
    "mt.register_synchronizer(ddp_model, optimizer, ...) add a compressor or local steps to DDP, "
    "and mpitrain.transformers and mpitrain.lightning do so for Trainer and Lightning, which apply "
    "DDP themselves. See docs/ddp.md"
)
_lock = threading.Lock()  # ranks may be threads
_wrappers: weakref.WeakSet[DDP] = weakref.WeakSet()
_detectors: weakref.WeakSet[DoubleReduction] = weakref.WeakSet()


@functools.cache
def track_wrappers() -> None:
    """Take note of every DDP wrapper that is constructed from here on."""
    torch_compat.skip_function(_on_submodule)  # dynamo fails on a module under construction
    torch.nn.modules.module.register_module_module_registration_hook(_on_submodule)


def _on_submodule(parent: torch.nn.Module, name: str, child: torch.nn.Module | None) -> None:
    if name == "module" and isinstance(parent, DDP) and child is not None:
        with _lock:
            _wrappers.add(parent)
            detectors = list(_detectors)
        for detector in detectors:
            detector.watch_wrapper(parent, child)


class DoubleReduction:
    """Warns once if DDP reduces `params` too, and raises UsageError where that breaks training.

    Args:
        name: The optimizer's name in messages.
        ranks: The world ranks that it reduces over.
        rank: The index of this one among them; 0 warns.
        model: The module of `params`, if it is known.
        gradients: The `Gradients` of a `mt.DistributedOptimizer`, else None.

    Attributes:
        found: Whether DDP repeats the optimizer's communication.
    """

    def __init__(
        self,
        name: str,
        params: Iterable[torch.Tensor],
        ranks: Iterable[int],
        rank: int,
        model: torch.nn.Module | None = None,
        gradients: Any = None,
    ) -> None:
        self.found = False
        self._name = name
        self._ids = set(map(id, params))
        self._gradients = gradients
        self._rank = rank
        self._ranks = set(ranks)
        self._forwards: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._handles: dict[torch.nn.Module, Any] = {}
        self._accumulates = False  # a forward ran under DDP's no_sync()
        if len(self._ranks) == 1:
            return
        track_wrappers()
        with _lock:
            _detectors.add(self)
            known = list(_wrappers)
        for module in (*known, *(model.modules() if model is not None else ())):
            if isinstance(module, DDP) and hasattr(module, "module"):
                self.watch_wrapper(module, module.module)
        may_be_wrapped = dist.is_available() and dist.is_initialized()  # DDP needs a process group
        if may_be_wrapped and model is not None and not self._handles:
            self._watch(model, self._before_model)

    def close(self) -> None:
        """Remove the hooks, and add no more."""
        self._ids = set()
        while self._handles:
            self._handles.popitem()[1].remove()

    __del__ = close

    def watch_wrapper(self, ddp: DDP, module: torch.nn.Module) -> None:
        if not self._ids.isdisjoint(map(id, module.parameters())):
            self._watch(ddp, self._before_wrapper)

    def _watch(self, module: torch.nn.Module, check: Callable[[Any], None]) -> None:
        """Call `check` before each forward with gradients."""
        weak_check = weakref.WeakMethod(check)
        weak_self = weakref.ref(self)

        @torch.compiler.assume_constant_result  # runs while the model is compiled, not afterwards
        def find_wrapper() -> None:
            if (detector := weak_self()) and (ddp := torch_compat.active_ddp()) is not None:
                detector.watch_wrapper(ddp, ddp.module)

        def hook(called: torch.nn.Module, args: object) -> None:
            if torch.compiler.is_compiling():
                find_wrapper()
            elif torch.is_grad_enabled() and (method := weak_check()) is not None:
                method(called)

        if module not in self._forwards:
            self._forwards[module] = 0
            self._handles[module] = left_behind.before(module, hook)

    def _count_forward(self, module: torch.nn.Module, limit: int) -> None:
        self._forwards[module] += 1
        if self._forwards[module] >= limit and module in self._handles:
            self._handles.pop(module).remove()

    def _before_model(self, model: torch.nn.Module) -> None:
        if model not in self._handles:  # a shallow copy, which shares the hooks
            return
        ddp = torch_compat.active_ddp()
        if ddp is not None and ddp not in self._forwards:
            self.watch_wrapper(ddp, ddp.module)
            self._before_wrapper(ddp)
        self._count_forward(model, MODEL_FORWARDS if ddp is None else 0)

    def _before_wrapper(self, ddp: Any) -> None:
        if ddp in self._handles:
            self._count_forward(ddp, 0 if self._judge(ddp) else DDP_FORWARDS)

    def _judge(self, ddp: Any) -> bool:
        """Warn or raise if need be; return whether this forward has settled the question."""
        if not ddp.require_backward_grad_sync:
            self._accumulates = True
            return False
        named = ddp.module.named_parameters()
        reduced = (
            p for name, p in named if p.requires_grad and name not in ddp.parameters_to_ignore
        )
        if self._ids.isdisjoint(map(id, reduced)):
            return True
        ranks = set(dist.get_process_group_ranks(ddp.process_group))
        if torch_compat.has_noop_hook(ddp):
            ranks = set()
        gradients = self._gradients
        if gradients is None:
            repeats = len(ranks & self._ranks) > 1
        else:  # with local steps, DDP may reduce over a part of the ranks, such as a node
            repeats = ranks >= self._ranks
            if gradients.attached and gradients.syncing:
                self._check_result(ddp, repeats)
        if repeats and not self.found:
            self.found = True
            if self._rank == 0:
                warn(
                    f"DistributedDataParallel and {self._name} both reduce these gradients: DDP "
                    "all-reduces them in every step, so the optimizer only adds traffic, also "
                    f"with compression or local steps. {REMEDY}"
                )
        return gradients is None or gradients.syncing

    def _check_result(self, ddp: Any, spans_all_ranks: bool) -> None:
        """Raise UsageError unless DDP copes with a p.grad that is None while it is in flight.

        With find_unused_parameters it takes the parameter for unused and leaves it alone, except
        in the first backward, where p.grad stays in place.
        """
        if ddp.gradient_as_bucket_view:
            effect = "DDP would fail, because p.grad is not a view of its bucket"
        elif not ddp.find_unused_parameters or ddp.static_graph:
            effect = "DDP would replace them with zeros from the second step on"
        elif self._accumulates:
            effect = "with gradient accumulation, DDP would fail on an undefined gradient"
        elif not spans_all_ranks:
            effect = "DDP would overwrite the first average, and the replicas would diverge"
        else:
            return
        raise UsageError(
            f"DistributedDataParallel and {self._name} both handle these gradients in backward: "
            f"the optimizer moves them into its own buckets, and {effect}. {REMEDY}"
        )
