"""Gives the rows and columns of Adam's second moments the same means on all replicas.

A replica that seldom uses a row, as of an embedding, has a second moment near zero there. Adam then
takes a full step for any gradient, and the mean of such steps no longer follows the mean gradient.
Sharing all moments would cost as much as a dense step. Their factored form, as in Adafactor
(arXiv 1804.04235), takes one number per row and per column.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from mpitrain.comm.metered import metered_channel
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils import flatten
from mpitrain.utils.dtensors import by_sharding, shard_of
from mpitrain.utils.protocols import wait_for_transfer
from mpitrain.utils.subclasses import is_wrapper

KEY = "exp_avg_sq"
FLOOR = 1e-6  # of the replicas' mean, added so that a row of zeros can be scaled
TINY = 1e-30


class SharedMoments:
    """The constructor is collective."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools
        self._channel = metered_channel(tools.open_channel("moments"), tools.comm, tools.meter)

    @torch.no_grad()
    def share(self, states: Mapping[int, dict[str, Any]]) -> None:
        """Scale the moments in `states`, which are by parameter index. Collective.

        A rank may lack a parameter's moments, or have them in a form that we cannot scale. It then
        counts as one that has had no gradient.
        """
        params = self._tools.params
        indices = [i for i in sorted(states) if _is_trained_matrix(params[i])]
        moments = {i: _second_moments(states[i], params[i]) for i in indices}
        for of_rows in True, False:
            means = {i: _means(moments[i], params[i], of_rows) for i in indices}
            for group in by_sharding(indices, self._tools.shardings):
                self._average([means[i] for i in group])
            for index, values in moments.items():
                if values is not None:
                    _scale(values, means[index], of_rows)

    def _average(self, tensors: list[Tensor]) -> None:
        for bucket in flatten.buckets(tensors):
            flat = flatten.join(bucket)
            wait_for_transfer(self._channel.all_reduce(flat, what="second moments"))
            for tensor, mean in flatten.split(flat, bucket):
                tensor.copy_(mean)


def _is_trained_matrix(param: Tensor) -> bool:
    return param.requires_grad and param.is_floating_point() and param.dim() > 1


def _second_moments(state: dict[str, Any], param: Tensor) -> Tensor | None:
    """Return them if they are plain floats in the shape of `param`, unlike those in 8 bits."""
    values = shard_of(state.get(KEY))
    if not isinstance(values, Tensor) or is_wrapper(values) or values.shape != param.shape:
        return None
    return values if values.is_floating_point() and values.itemsize > 1 else None


def _reduced_dims(tensor: Tensor, of_rows: bool) -> list[int]:
    """A row is an index of the first dimension, and a column one of all the others."""
    return list(range(1, tensor.dim())) if of_rows else [0]


def _means(moments: Tensor | None, param: Tensor, of_rows: bool) -> Tensor:
    dims = _reduced_dims(param, of_rows)
    if moments is None:
        shape = [1 if dim in dims else size for dim, size in enumerate(param.shape)]
        return torch.zeros(shape, dtype=torch.float32, device=param.device)
    return moments.mean(dims, keepdim=True).to(param.device, torch.float32)


def _scale(moments: Tensor, means: Tensor, of_rows: bool) -> None:
    means = means.to(moments.device)
    moments.add_(FLOOR * means + TINY)
    moments.mul_(means / moments.mean(_reduced_dims(moments, of_rows), keepdim=True))
