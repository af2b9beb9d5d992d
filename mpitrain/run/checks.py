"""Refuses the programs that a `Run` would train wrongly, or would never save."""

from collections.abc import Sequence
from typing import Any

import torch
from torch.nn import Module

from mpitrain.checkpoint.contents import names
from mpitrain.errors import UsageError
from mpitrain.optim.method.method import Method
from mpitrain.run.weights import WeightProbe
from mpitrain.utils.checkpointable import traits_of
from mpitrain.utils.dtensors import fsdp_modules, is_dtensor, reshard
from mpitrain.utils.optimizer_list import members_of
from mpitrain.utils.protocols import Group
from mpitrain.utils.refusals import refuse
from mpitrain.utils.torch_compat import units_of

LOWER_LEVEL = "write the loop with mt.Checkpoints and mt.Sampler"
HOW_TO_AVERAGE = (
    "call mt.init() and wrap the optimizer in mt.DistributedOptimizer, or wrap the model in DDP or "
    "FSDP2 and call the wrapper"
)
FIRST_CHECK = 2  # steps; Adam's first moves a weight by the gradient's sign, which ranks may share


def check_methods(methods: Sequence[Method]) -> None:
    """Raise UsageError unless all ranks step together, on data that this job divides. Local."""
    for method in methods:
        if method.rounds.between_jobs:
            raise UsageError("a SharedRun saves and divides the data itself: use its batches()")
        if traits_of(method).asynchronous:
            name = type(method.options["synchronizer"]).__name__
            raise UsageError(f"Run needs ranks that step together, unlike {name}: {LOWER_LEVEL}")


def check_parameters(model: Module, optimizer: Any) -> None:
    """Raise UsageError now if the first save would. Local."""
    reshard(model)  # after a forward, FSDP2's root holds other parameters
    for member in members_of(optimizer) if optimizer is not None else ():
        try:
            names.group_names(names.unwrapped_optimizer(member), model)
        except UsageError as error:
            raise UsageError(
                f"{error}: give all trained modules as model=nn.ModuleDict(...)"
            ) from None


def is_true_on_any_rank(comm: Group, flag: bool) -> bool:
    """Collective."""
    return bool(comm.all_reduce(torch.full((1,), float(flag), device="cpu"), "max"))


def is_sharded(model: Module) -> bool:
    return any(map(is_dtensor, model.parameters()))


def check_mesh(model: Module, methods: Sequence[Method], size: int) -> None:
    """Raise UsageError if a model of DTensors is not data-parallel over all ranks. Local."""
    units = units_of(fsdp_modules(model))
    ranks = max((unit.mesh.size() for unit in units), default=1)
    if methods and all(unit.replicas is None for unit in units):  # the method joins the replicas
        ranks *= methods[0].comm.size
    if ranks < size:
        refuse(
            "unreduced_gradients",
            f"Run gives each of the {size} ranks its own samples, but FSDP2 averages the gradients "
            f"over {ranks}; with tensor or pipeline parallelism, {LOWER_LEVEL}",
        )


class UpdateCheck:
    """Compares the weights with those at the start of a loop, and between the ranks.

    It judges by values, so the program may average its gradients in any way.

    Args:
        compares_ranks: False where the weights differ by design, or a method compares them.
    """

    def __init__(self, comm: Group, probe: WeightProbe, step: int, compares_ranks: bool) -> None:
        self._comm = comm
        self._probe = probe
        self._first_step = step
        self._initial = set(probe.digests())
        self._checked = step, self._initial  # at the last `check_counted`
        self._compares_ranks = compares_ranks and comm.size > 1
        self.next_step = step + FIRST_CHECK if self._compares_ranks else float("inf")

    def check_averaged(self, step: int) -> None:
        """Raise UsageError if a rank shares no trained parameter with rank 0. Collective."""
        if step < self.next_step:
            return
        self.next_step = step + 3 * (step - self._first_step)  # a warm-up may begin with no change
        moved = self._find_moved()
        moved_on_rank_0 = self._comm.broadcast_object(moved)
        if is_true_on_any_rank(self._comm, bool(moved) and moved.isdisjoint(moved_on_rank_0)):
            refuse(
                "unreduced_gradients",
                f"nothing averages the gradients, so each of the {self._comm.size} ranks trains a "
                f"model of its own: {HOW_TO_AVERAGE}",
            )

    def check_counted(self, step: int, optimizers: Sequence[Any], has_batches: bool) -> None:
        """Raise UsageError if batches have moved the weights without a step. Collective.

        It compares with its last call. has_batches: Whether any has come since the last step.
        """
        step_before, before = self._checked
        _, now = self._checked = step, set(self._probe.digests())
        has_moved = bool(before) and not now <= before
        if step == step_before and has_batches and is_true_on_any_rank(self._comm, has_moved):
            raise UsageError(
                f"the weights change, but {type(optimizers[0]).__name__}.step() is not called, so "
                "Run cannot count steps or save: give it the optimizer whose step() updates them, "
                "and call that outside CUDA graphs; a new optimizer needs a new Run"
            )

    def _find_moved(self) -> set[int]:
        return set(self._probe.digests()) - self._initial if self._initial else set()
