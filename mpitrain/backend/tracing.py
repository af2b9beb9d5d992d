"""Records the steps of a DistributedDataParallel program in the trace, through torch's hooks.

A step ends with the first optimizer step after a backward pass, so accumulated micro-batches are
one step. Only the trace learns of it: the launcher's count of steps is left alone. No hook refers
to the DDP module, because its reducer must be freed when the program drops it.
"""

import contextlib
import weakref
from bisect import bisect_left
from functools import cache, partial
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from mpitrain import config, trace
from mpitrain.gradients.phases import Phases
from mpitrain.utils.log import get_logger
from mpitrain.utils.torch_compat import disable_dynamo, queue_callback, skip_methods

QUANTILES = 50  # a step records when each such share of the gradient bytes was ready


def attach(ddp: DistributedDataParallel, module: torch.nn.Module) -> None:
    """Trace `ddp`, which is being constructed around `module`. Local; never raises."""
    try:
        directory = config.trace_directory()
        ours = hasattr(ddp.process_group, "rank_set")
        if directory and not trace.started() and not ours:  # gloo or NCCL, without `mpitrain.init`
            trace.start(directory, dist.get_rank(), dist.get_world_size())
            _steps().flushes = True
        if trace.started():
            _steps().models.add(ModelHooks(ddp, module))
    except Exception as error:
        get_logger(__name__).warning(f"mpitrain: this DDP model is not traced: {error}")


class ModelHooks(Phases):
    """Records forward, backward, when gradients are ready, and DDP's final wait."""

    def __init__(self, ddp: DistributedDataParallel, module: torch.nn.Module) -> None:
        super().__init__(ddp)
        self._handles = []  # they refer to `ddp`
        ignored = getattr(ddp, "parameters_to_ignore", ())
        params = [p for n, p in module.named_parameters() if p.requires_grad and n not in ignored]
        self.nbytes = [p.numel() * p.element_size() for p in params]
        self.ready: dict[int, float] = {}  # parameter index: time of its last gradient in this step
        self.reductions = 0  # backward passes of this step outside no_sync()
        self.ours = hasattr(ddp.process_group, "rank_set")
        # With NCCL, the host neither waits for kernels nor for communication.
        self.timed = self.ours or all(p.device.type == "cpu" for p in params)
        self.bucket_bytes = 0
        self._syncs = True
        for index, param in enumerate(params):
            handle = param.register_post_accumulate_grad_hook(partial(self._on_gradient, index))
            weakref.finalize(ddp, handle.remove)

    def _enter(self, module: Any, args: object) -> None:
        super()._enter(module, args)
        if not torch.compiler.is_compiling():
            self._backward = None  # in case the last one raised
            self._syncs = module.require_backward_grad_sync
            self.bucket_bytes = getattr(module, "bucket_bytes_cap", 0)

    def _on_gradient(self, index: int, _: torch.Tensor) -> None:
        if torch.compiler.is_compiling():
            return
        self.ready[index] = trace.now()
        if trace.on:
            self._reached(None)  # in case the model's output hides its tensors

    def _computed(self) -> None:
        if self._backward is None:
            return
        super()._computed()
        if self._syncs:
            self.reductions += 1
            queue_callback(partial(self._reduced, trace.now()))  # runs after DDP's own callback

    def _reduced(self, begin: float) -> None:
        trace.add("finish reduction", begin, trace.now(), engine=self.ours)


class Steps:
    """Ends a step of the trace after an optimizer step, unless other code ends steps."""

    def __init__(self) -> None:
        self.models: weakref.WeakSet[ModelHooks] = weakref.WeakSet()
        self.flushes = False  # there is no watchdog thread that writes the trace
        self._outermost: int | None = None  # id of the optimizer in `step`; wrappers nest
        self._begin, self._count = 0.0, 0
        self.handles = [
            register_optimizer_step_pre_hook(self.before),
            register_optimizer_step_post_hook(self.after),
        ]

    @disable_dynamo
    def before(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._outermost in (None, id(optimizer)):
            self._outermost, self._begin = id(optimizer), trace.now()

    @disable_dynamo
    def after(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._outermost != id(optimizer):
            return
        self._outermost = None
        if self.models and not trace.counted():  # by a DistributedOptimizer, for example
            self._record([model for model in self.models if model.ready])
        for model in self.models:
            model.ready, model.reductions = {}, 0

    def _record(self, trained: list[ModelHooks]) -> None:
        now = trace.now()
        if trace.on:
            trace.add("optimizer", self._begin, now)
            if trained:
                trace.add("gradients", now, now, **describe_gradients(trained, now))
        if trained:
            self._count += 1
            trace.step(self._count, inferred=True)
        if self.flushes:
            with contextlib.suppress(OSError):
                trace.flush()


def describe_gradients(models: list[ModelHooks], now: float) -> dict[str, Any]:
    """Return what `report` and `advise` need. `ready` is in microseconds before `now`."""
    gradients = []
    for model in models:
        first = min(model.ready.values())  # DDP reduces unused parameters too
        gradients += [(model.ready.get(i, first), size) for i, size in enumerate(model.nbytes)]
    times, sizes = zip(*sorted(gradients), strict=True)
    totals = list(accumulate(sizes))
    shares = [totals[-1] * (index + 1) // QUANTILES for index in range(QUANTILES)]
    return {
        "nbytes": totals[-1],
        "ready": [round(1e6 * (now - times[bisect_left(totals, share)])) for share in shares],
        "reductions": max(model.reductions for model in models),
        "engine": all(model.ours for model in models),
        "bucket_bytes": models[0].bucket_bytes,
        "timed": all(model.timed for model in models),
    }


@cache
def _steps() -> Steps:
    skip_methods(Phases, ModelHooks)  # autograd may call them within a compiled function
    return Steps()
