"""Lists the tensors of a `DistributedOptimizer`, and checks them on one rank and between ranks."""

from types import SimpleNamespace

import torch
from torch.nn.parameter import is_lazy

from mpitrain import compressors
from mpitrain.comm import replicas
from mpitrain.comm.comparison import check_equal
from mpitrain.errors import UsageError
from mpitrain.optim.options import (
    Options,
    check_combination,
    check_no_optimizer_in_backward,
    check_storage,
)
from mpitrain.synchronizers.protocol import traits_of
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.protocols import Comm
from mpitrain.utils.subclasses import data_of


class ModelTensors:
    """The tensors of this rank's replica, a model and its optimizer, at one moment."""

    def __init__(self, optimizer: torch.optim.Optimizer, model: torch.nn.Module) -> None:
        self.optimizer = optimizer
        self.model = model
        self.params = parameters_of(optimizer)
        self.names = replicas.names(model, self.params)
        self.ids = set(map(id, self.params))
        self.group_count = len(optimizer.param_groups)
        self.parameters = dict(model.named_parameters())
        self.parameters.update(zip(self.names, self.params, strict=True))
        self.tensors: dict[str, torch.Tensor] = {**self.parameters, **dict(model.named_buffers())}
        self.lazy = {name for name, tensor in self.tensors.items() if is_lazy(tensor)}

    def check(self, options: Options, size: int) -> None:
        """Raise UsageError if these tensors cannot be trained with `options` on `size` ranks."""
        check_combination(options, self.optimizer)  # again, because groups may have been added
        traits_of(options["synchronizer"]).check(size, options["compressor"])
        in_model = set(map(id, self.model.parameters()))
        if any(is_lazy(p) and id(p) not in in_model for p in self.params):
            raise UsageError("the optimizer has a lazy parameter that is not in the model; add it")
        if size > 1:
            check_no_optimizer_in_backward(dict(zip(self.names, self.params, strict=True)))
            check_storage({name: data_of(x)[0] for name, x in self.parameters.items()})
            if options["compressor"] is not None:  # raises for a pattern without a match
                compressors.assign_compressors(options["compressor"], self.shaped(), self.names)

    def shaped(self) -> list[torch.nn.Parameter]:
        """Return `params` with an empty, frozen placeholder for each uninitialized one."""
        return [
            torch.nn.Parameter(torch.empty(0, device=p.device), False) if is_lazy(p) else p
            for p in self.params
        ]

    def compare_with_other_ranks(self, options: Options, comm: Comm, first_group: int = 0) -> None:
        """Raise Disagreement if ranks differ, in hyperparameters only from `first_group` on."""
        groups = [
            group if number >= first_group else {"params": group["params"]}
            for number, group in enumerate(self.optimizer.param_groups)
        ]
        optimizer = SimpleNamespace(param_groups=groups) if first_group else self.optimizer
        check_equal(replicas.facts(self.model, optimizer, self.names, options), comm)

    def new_tensors(self, old: ModelTensors | None = None) -> dict[str, torch.Tensor]:
        """Return the initialized tensors that were lazy in `old`, or not in its optimizer."""
        initialized = {name: x for name, x in self.tensors.items() if name not in self.lazy}
        if old is None:
            return initialized
        added = self.ids - old.ids
        return {
            name: tensor.data  # a write to `data` does not invalidate a graph
            for name, tensor in initialized.items()
            if name in old.lazy or id(tensor) in added
        }
