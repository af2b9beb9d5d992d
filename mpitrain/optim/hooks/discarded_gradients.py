"""Keeps discarded gradients out of the residuals of a DDP model that has no single optimizer.

Residuals are then committed after each backward. In a GAN, the generator's backward also reaches
the critic, whose gradients are cleared without a step. Those parameters get their earlier residuals
back. torch's global step hook says which parameters an optimizer has updated. Until one has,
their values show whether the program updates them by hand, as from master weights.
"""

from collections.abc import Iterable, Sequence

from torch import Tensor
from torch.optim.optimizer import Optimizer

from mpitrain.compressors.error_feedback import ParamState, ResidualBuffer
from mpitrain.utils.digests import sketch_digest
from mpitrain.utils.dtensors import shard_of
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.torch_compat import version_of


def all_cleared(params: Iterable[Tensor]) -> bool:
    """Return whether every gradient is None or zero."""
    return not any(p.grad is not None and shard_of(p.grad).to_dense().any() for p in params)


class DiscardedGradients:
    """Rolls back `residuals` for parameters whose gradients were cleared without an update."""

    def __init__(self, params: Sequence[Tensor], residuals: ResidualBuffer) -> None:
        self._params, self._residuals = params, residuals
        self._versions: dict[int, tuple[int, int]] = {}  # of parameters that await an update
        self._earlier: dict[int, ParamState] = {}  # their state before the first backward
        self._has_optimizer = False
        self._optimized: set[int] = set()  # the ids of parameters that an optimizer has stepped
        self._manual: set[int] = set()  # the indices of the others, once they have changed

    def after_commit(self) -> None:
        self._manual = {i for i in self._manual if id(self._params[i]) not in self._optimized}
        indices = set(range(len(self._params))) - self._manual
        self._versions = {index: self._version(self._params[index]) for index in indices}

    def _version(self, param: Tensor) -> tuple[int, int]:
        """A write through `.data` does not advance torch's version counter."""
        digest = 0 if id(param) in self._optimized else sketch_digest(shard_of(param))
        return version_of(param), digest

    def before_step(self, optimizer: Optimizer) -> None:
        self._has_optimizer = True
        stepped = {id(p) for p in parameters_of(optimizer) if p.grad is not None}
        self._optimized |= stepped.intersection(map(id, self._params))
        self.forget(index for index in self._versions if id(self._params[index]) in stepped)

    def roll_back(self, for_save: bool = False) -> None:
        """Call it before each backward. A checkpoint holds no gradients, so it discards all."""
        params = self._params
        changed = {i for i, old in self._versions.items() if self._version(params[i]) != old}
        self._manual |= changed
        self.forget(changed)
        if not self._has_optimizer:
            self.forget(self._versions)
        self._earlier |= self._residuals.before_commit(self._versions.keys() - self._earlier.keys())
        cleared = for_save or all_cleared(params[index] for index in self._versions)
        discarded = [index for index in self._versions if cleared or params[index].grad is None]
        self._residuals.restore({index: self._earlier[index] for index in discarded})
        self.forget(discarded)

    def forget(self, indices: Iterable[int] | None = None) -> None:
        """Keep the current residuals of these parameters, by default of all."""
        for index in list(self._versions if indices is None else indices):
            del self._versions[index]
            self._earlier.pop(index, None)
