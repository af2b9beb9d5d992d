"""Choices: the options of `DistributedOptimizer`, checked before any rank communicates."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from mpitrain import compressors, synchronizers
from mpitrain.collectives import TABLE as ALGORITHMS
from mpitrain.compressors.exchange import two_step
from mpitrain.config import check_choice, check_names
from mpitrain.errors import UsageError
from mpitrain.executors.runners.storage import has_storage
from mpitrain.gradients import schedule as schedules


def checked(
    unknown: Iterable[str], optimizer: Any, model: Any, wrapper: type, **options: Any
) -> dict[str, Any]:
    """Return `options`; raise UsageError for the first that is wrong, without communicating.

    unknown: names that are no option. wrapper: what is not wrapped again.
    """
    check_names(unknown, ("comm", *options))
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise UsageError(f"optimizer={optimizer!r}: pass a torch.optim.Optimizer")
    if isinstance(optimizer, wrapper):
        raise UsageError("the optimizer is a DistributedOptimizer already; wrap it once")
    if not isinstance(model, torch.nn.Module):
        raise UsageError(f"model={model!r}: pass the torch.nn.Module whose parameters it has")
    check_choice("schedule", options["schedule"], ("auto", *schedules.TABLE))
    options["synchronizer"] = synchronizers.made(options["synchronizer"])
    options["compressor"] = compressors.make_compressor(options["compressor"])
    check_choice("algorithm", options["algorithm"], ("auto", "library", *ALGORITHMS["all_reduce"]))
    check_choice("buffers", options["buffers"], ("broadcast", "mean", "local"))
    size = options["bucket_bytes"]
    if size != "auto" and (isinstance(size, bool) or not isinstance(size, int) or size <= 0):
        raise UsageError(
            f"bucket_bytes={size!r}: a bucket holds at least one parameter; "
            "leave it out for the tuned value"
        )
    every = options["check_every"]
    if not isinstance(every, int) or every < 0:
        raise UsageError(f"check_every={every!r}: give a number of steps, or 0 for never")
    _check_pairs(options, optimizer)
    if options["shard_state"] not in (None, False, options["schedule"] == "dear"):
        raise UsageError(
            f"shard_state={options['shard_state']!r}: True only with schedule='dear', "
            "False to keep the state whole on every rank there; else leave it out"
        )
    return options


def check_storage(model: torch.nn.Module) -> None:
    """Raise UsageError for a parameter that cannot be replicated, such as a DTensor."""
    for name, param in model.named_parameters():
        if param.layout is torch.strided and not is_lazy(param) and not has_storage(param):
            raise UsageError(
                f"parameter {name!r} is a {type(param).__name__} on {param.device} without "
                "ordinary storage: DistributedOptimizer needs the whole model on every rank. With "
                "FSDP2 or tensor parallelism, use the torch optimizer without wrapping it"
            )


def _check_pairs(options: dict[str, Any], optimizer: Any) -> None:
    """Raise for what cannot go together, with the nearest that can."""
    schedule, synchronizer = options["schedule"], options["synchronizer"]
    if synchronizer is not None and schedule in ("priority", "dear"):
        raise UsageError(
            f"schedule={schedule!r} with synchronizer={synchronizer!r}: it updates "
            "while gradients travel, and none do; leave out schedule"
        )
    momentum = max((group.get("momentum") or 0 for group in optimizer.param_groups), default=0)
    for code in compressors.list_compressors(options["compressor"]):
        if momentum and getattr(code, "momentum", 0):
            raise UsageError(
                f"compressor={code!r} with an optimizer of momentum {momentum}: it "
                "would count twice; give the optimizer momentum=0"
            )
        moves = synchronizer is not None and not getattr(synchronizer, "sends_gradients", False)
        if moves and not getattr(code, "moves", True):
            raise UsageError(
                f"compressor={code!r} with synchronizer={synchronizer!r}: it is for "
                "gradients, and parameters travel; choose compressor='ef_sign' or "
                "'top_k'"
            )
        if schedule == "dear" and not (code.talk is two_step and getattr(code, "moves", True)):
            raise UsageError(
                f"schedule='dear' with compressor={code!r}: each rank keeps a piece "
                "of the sum, and these messages are not summed in pieces; choose "
                "schedule='wait_free', or a compressor like 'int8'"
            )
