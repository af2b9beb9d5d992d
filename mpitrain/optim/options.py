"""Checks the arguments of `DistributedOptimizer` before any rank communicates."""

from collections.abc import Iterable, Mapping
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
from mpitrain.synchronizers import gossip
from mpitrain.utils.protocols import Comm
from mpitrain.utils.refusals import refuse
from mpitrain.utils.torch_compat import has_optimizer_in_backward

Options = dict[str, Any]  # by argument name; compressor and synchronizer are objects or None
DEFERRED = ("priority", "dear")  # the schedules whose update continues after step() returns


def check_options(
    unknown: Iterable[str], optimizer: object, model: object, wrapper: type, **options: Any
) -> Options:
    """Return `options` with names resolved to objects; raise UsageError for an invalid one."""
    check_names(unknown, ("comm", *options))
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise UsageError(f"optimizer={optimizer!r}: pass a torch.optim.Optimizer")
    if isinstance(optimizer, wrapper):
        raise UsageError("the optimizer is a DistributedOptimizer already; wrap it once")
    if not isinstance(model, torch.nn.Module):
        raise UsageError(f"model={model!r}: pass the torch.nn.Module whose parameters it has")
    check_choice("schedule", options["schedule"], ("auto", *schedules.TABLE))
    options.update(resolve_method(options["compressor"], options["synchronizer"]))
    check_choice("algorithm", options["algorithm"], ("auto", "library", *ALGORITHMS["all_reduce"]))
    check_choice("buffers", options["buffers"], ("broadcast", "mean", "local"))
    _check_bucket_bytes(options["bucket_bytes"])
    every = options["check_every"]
    if not isinstance(every, int) or every < 0:
        raise UsageError(f"check_every={every!r}: give a number of steps, or 0 for never")
    check_combination(options, optimizer)
    allowed = (None, False, True) if options["schedule"] == "dear" else (None, False)
    if options["shard_state"] not in allowed:
        raise UsageError(
            f"shard_state={options['shard_state']!r}: True only with schedule='dear', "
            "False to keep the state whole on every rank there; else leave it out"
        )
    return options


def _check_bucket_bytes(nbytes: object) -> None:
    is_positive_int = isinstance(nbytes, int) and not isinstance(nbytes, bool) and nbytes > 0
    if nbytes != "auto" and not is_positive_int:
        raise UsageError(
            f"bucket_bytes={nbytes!r}: a bucket holds at least one parameter; "
            "leave it out for the tuned value"
        )


def resolve_method(compressor: Any, synchronizer: Any) -> Options:
    """Return both options as objects. For a name of the other option, the error says so."""
    if isinstance(compressor, str) and compressor in synchronizers.TABLE:
        raise UsageError(
            f"compressor={compressor!r}: this is a synchronizer; pass it as synchronizer=, or with "
            "DDP to register_synchronizer"
        )
    if isinstance(synchronizer, str) and synchronizer in compressors.TABLE:
        raise UsageError(
            f"synchronizer={synchronizer!r}: this is a compressor; pass it as compressor=, or with "
            "DDP to register_compression"
        )
    if isinstance(synchronizer, str) and synchronizer in gossip.GRAPHS:
        raise UsageError(
            f"synchronizer={synchronizer!r}: this is a topology; pass "
            f"mpitrain.Gossip({synchronizer!r})"
        )
    method = synchronizers.made(synchronizer)
    return {"compressor": compressors.make_compressor(compressor), "synchronizer": method}


def check_storage(tensors: Mapping[str, torch.Tensor]) -> None:
    """Raise UsageError for a parameter that cannot be replicated, such as a DTensor."""
    for name, param in tensors.items():
        if param.layout is torch.strided and not is_lazy(param) and not has_storage(param):
            raise UsageError(
                f"parameter {name!r} is a {type(param).__name__} on {param.device} without "
                "ordinary storage: DistributedOptimizer needs the whole model on every rank. With "
                "FSDP2 or tensor parallelism, use the torch optimizer without wrapping it"
            )


def check_no_optimizer_in_backward(params: Mapping[str, torch.Tensor]) -> None:
    """Raise UsageError if torch would update a parameter before its gradient is averaged."""
    for name, param in params.items():
        if has_optimizer_in_backward(param):
            raise UsageError(
                f"parameter {name!r} is updated during backward by _apply_optimizer_in_backward, "
                "before mpitrain has averaged its gradient: call optimizer.step() after backward"
            )


def check_combination(options: Options, optimizer: torch.optim.Optimizer) -> None:
    """Raise UsageError for options that exclude each other, and name an alternative."""
    schedule = options["schedule"]
    synchronizer = options["synchronizer"]
    if synchronizer is not None and schedule in DEFERRED:
        raise UsageError(
            f"schedule={schedule!r} with synchronizer={synchronizer!r}: this schedule needs a "
            "gradient all-reduce in every backward, which the synchronizer replaces; "
            "leave out schedule"
        )
    traits = synchronizers.traits_of(synchronizer)
    traits.check_optimizer(optimizer)
    momentum = max((group.get("momentum") or 0 for group in optimizer.param_groups), default=0)
    sends_deltas = synchronizer is not None and not traits.sends_gradients
    for codec in compressors.list_compressors(options["compressor"]):
        codec_traits = compressors.traits_of(codec)
        takes_deltas = codec_traits.supports_deltas
        if momentum and codec_traits.momentum:
            raise UsageError(
                f"compressor={codec!r} with an optimizer of momentum {momentum}: momentum "
                "would count twice; give the optimizer momentum=0"
            )
        if sends_deltas and not takes_deltas:
            raise UsageError(
                f"compressor={codec!r} with synchronizer={synchronizer!r}: it is for gradients, "
                "but parameter deltas are sent; choose compressor='ef_sign' or 'top_k'"
            )
        if schedule == "dear" and not (codec.talk is two_step and takes_deltas):
            raise UsageError(
                f"schedule='dear' with compressor={codec!r}: dear needs a reduce-scatter, which "
                "this compressor lacks; choose schedule='wait_free', or a compressor like 'int8'"
            )


def describe_double_momentum(options: Options, optimizer: torch.optim.Optimizer) -> str:
    """Return the fault and its remedy if compressor and Adam both have momentum, or else ""."""
    betas = [group.get("betas") for group in optimizer.param_groups]
    for codec in compressors.list_compressors(options["compressor"]):
        if not compressors.traits_of(codec).momentum:
            continue
        if beta := max((pair[0] for pair in betas if isinstance(pair, tuple | list)), default=0):
            return (
                f"the compressor has momentum and the optimizer has betas[0]={float(beta):g}, so "
                "momentum counts twice: give the optimizer betas[0]=0.0, or the compressor "
                "momentum=0"
            )
    return ""


def check_momentum(options: Options, optimizer: torch.optim.Optimizer | None, comm: Comm) -> None:
    """Raise UsageError if momentum would count twice. A single rank does not compress."""
    if optimizer is None or comm.size == 1:
        return
    if text := describe_double_momentum(options, optimizer):
        refuse("double_momentum", text)
