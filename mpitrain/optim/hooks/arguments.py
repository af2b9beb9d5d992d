"""Checks the arguments of `register_compression` and `register_synchronizer`."""

from typing import Any, NamedTuple

import torch
from torch.optim.optimizer import Optimizer

from mpitrain import compressors
from mpitrain.comm.comparison import check_equal
from mpitrain.errors import UsageError
from mpitrain.optim.optimizer import DistributedOptimizer
from mpitrain.optim.options import Options, check_combination, check_momentum, resolve_method
from mpitrain.synchronizers.protocol import CompressorArgument, SynchronizerArgument, traits_of
from mpitrain.utils.optimizer_list import OptimizerList, check_not_zero, members_of, parameters_of
from mpitrain.utils.protocols import Comm

Parameters = dict[str, torch.nn.Parameter]


class Arguments(NamedTuple):
    """The arguments of a registration, resolved to objects."""

    names: list[str]  # of the trained parameters
    params: list[torch.nn.Parameter]  # under FSDP2, DTensors
    options: Options
    scaler: torch.amp.GradScaler | None
    given_optimizer: Any  # an optimizer or an `OptimizerList`, which is empty if none was given
    optimizer: Any  # the same if its steps end the method's steps, or else None


def check_arguments(
    params: Parameters,
    optimizer: object,
    compressor: CompressorArgument,
    synchronizer: SynchronizerArgument,
    scaler: torch.amp.GradScaler | None,
) -> Arguments:
    """Resolve the arguments for a model with `params`, or raise UsageError. Local."""
    trained = {name: param for name, param in params.items() if param.requires_grad}
    given: Any = OptimizerList([]) if optimizer is None else torch_optimizer(optimizer)
    options = resolve_method(compressor, synchronizer)
    options.update(schedule="wait_free", algorithm="auto", buffers="local")
    if traits_of(options["synchronizer"]).replaces_step:
        raise replaces_step_error(options["synchronizer"])
    if scaler is not None and not isinstance(scaler, torch.amp.GradScaler):
        raise UsageError(f"scaler={scaler!r:.60}: pass a torch.amp.GradScaler, or leave it out")
    check_combination(options, given)
    compressors.assign_compressors(options["compressor"], list(trained.values()), list(trained))
    has_synchronizer = options["synchronizer"] is not None
    if has_synchronizer:
        _check_optimizer(given, trained)
    # For a compressor with several optimizers, `DiscardedGradients` follows each parameter's own.
    follows_steps = has_synchronizer or not isinstance(given, OptimizerList)
    return Arguments(
        names=list(trained),
        params=list(trained.values()),
        options=options,
        scaler=scaler,
        given_optimizer=given,
        optimizer=given if follows_steps else None,
    )


def check_ranks(arguments: Arguments, comm: Comm) -> None:
    """Raise UsageError unless the method can run on the ranks of `comm`. Local."""
    options = arguments.options
    synchronizer = options["synchronizer"]
    traits = traits_of(synchronizer)
    traits.check(comm.size, options["compressor"])
    if comm.single_queue and not traits.same_order:
        raise UsageError(
            f"synchronizer={synchronizer!r} communicates in a different order on each rank, which "
            "this process group cannot: leave out waits, or use mpitrain's backend"
        )
    check_momentum(options, arguments.optimizer, comm)


def compare_arguments(arguments: Arguments, comm: Any) -> None:
    """Raise Disagreement on all ranks of `comm` if their arguments differ. Collective."""
    facts = {
        **arguments.options,
        "scaler": arguments.scaler is not None,
        "optimizer": arguments.optimizer is not None,
    }
    check_equal([(name, repr(value)) for name, value in facts.items()], comm)


def torch_optimizer(optimizer: object) -> Optimizer | OptimizerList:
    """Return the argument `optimizer`, which may be a list, as one optimizer."""
    members = list(dict.fromkeys(map(_unwrapped, members_of(optimizer) or [optimizer])))
    return members[0] if len(members) == 1 else OptimizerList(members)


def _unwrapped(optimizer: Any) -> Optimizer:
    """Return `optimizer` without the wrappers of Accelerate and Lightning."""
    while isinstance(getattr(optimizer, "optimizer", None), Optimizer):
        optimizer = optimizer.optimizer
    if isinstance(optimizer, DistributedOptimizer) or not isinstance(optimizer, Optimizer):
        raise UsageError(f"optimizer={optimizer!r:.60}: pass the plain torch optimizer")
    return optimizer


def replaces_step_error(synchronizer: object) -> UsageError:
    return UsageError(
        f"synchronizer={synchronizer!r} replaces optimizer.step(): remove DDP or FSDP2 and use "
        "mt.DistributedOptimizer, or choose 'lean_diloco', 'local_sgd', 'diloco', "
        "'sparse_loco', 'cocod', 'easgd' or 'gossip'"
    )


def _check_optimizer(optimizer: Optimizer, named: Parameters) -> None:
    """Raise UsageError unless `optimizer` can take local steps for exactly these parameters."""
    check_not_zero(optimizer)
    stepped = {id(p) for p in parameters_of(optimizer) if p.requires_grad}
    if names := [name for name, param in named.items() if id(param) not in stepped]:
        raise UsageError(
            f"the optimizer lacks parameter {names[0]!r}, and a synchronizer needs the whole "
            "model: pass a list of all its optimizers, or freeze it before you wrap the model"
        )
    if stepped - set(map(id, named.values())):
        raise UsageError(
            "the optimizer has a parameter that FSDP2 or DDP does not synchronize: give such "
            "parameters an optimizer of their own"
        )
