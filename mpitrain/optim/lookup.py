"""Finds the `Method` of an optimizer or a model, for the adapters and the commands."""

from typing import overload

from torch.nn import Module
from torch.optim import Optimizer

from mpitrain.errors import UsageError
from mpitrain.optim.hooks.registered import RegisteredState
from mpitrain.optim.method.method import Method
from mpitrain.optim.optimizer import DistributedOptimizer
from mpitrain.utils import registered_methods
from mpitrain.utils.dtensors import reshard
from mpitrain.utils.optimizer_list import parameters_of


@overload
def method_of(owner: DistributedOptimizer | RegisteredState) -> Method: ...
@overload
def method_of(owner: Module | Optimizer) -> Method | None: ...
def method_of(owner: RegisteredState | Module | Optimizer) -> Method | None:
    """Return the method that trains the parameters of `owner`, or None if there is none. Local.

    A `DistributedOptimizer` gets a new one when it gets new parameters, also those of a lazy
    module. So look it up at each use.

    Args:
        owner: A `DistributedOptimizer`; the result of a registration; or a model that a method is
            registered on, or its torch optimizer.

    Raises:
        UsageError: The optimizer is closed, or parts of the model have different methods.
    """
    if isinstance(owner, DistributedOptimizer):
        return owner.coordinator.method
    if isinstance(owner, RegisteredState):
        return owner.method
    if isinstance(owner, Optimizer):
        methods: list[Method] = registered_methods.find(parameters_of(owner))
    else:
        reshard(owner)  # after a forward, FSDP2 may still show the gathered parameters
        methods = registered_methods.find(owner.parameters())
    if len(methods) > 1:
        raise UsageError(f"{owner!r:.60} has {len(methods)} methods: pass a part that has one")
    return methods[0] if methods else None
