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

from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils import flatten
from mpitrain.utils.dtensors import by_sharding, shard_of
from mpitrain.utils.protocols import wait_for_transfer
from mpitrain.utils.subclasses import is_wrapper

KEY = "exp_avg_sq"
FLOOR = 1e-6  # of the factored moments
TINY = 1e-30


class SharedMoments:
    """The constructor is collective."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools
        self._channel = tools.open_channel("moments")

    @torch.no_grad()
    def share(self, states: Mapping[int, dict[str, Any]], for_save: bool) -> None:
        """Scale the moments in `states`, which are by parameter index. Collective.

        A rank may lack a parameter's moments, or have them in a form that we cannot scale. It then
        counts as one that has had no gradient.
        """
        params = self._tools.params
        indices = [i for i in sorted(states) if _is_trained_matrix(params[i])]
        moments = {i: _second_moments(states[i], params[i]) for i in indices}
        means = {i: _means(moments[i], params[i]) for i in indices}
        for group in by_sharding(indices, self._tools.shards.ids):
            self._average([each for index in group for each in means[index]], for_save)
        for index, values in moments.items():
            if values is not None:
                rows, columns = (each.to(values.device) for each in means[index])
                _scale(values, rows, columns)

    def _average(self, tensors: list[Tensor], for_save: bool) -> None:
        for bucket in flatten.buckets(tensors):
            flat = flatten.join(bucket)
            self._tools.meter.send(flat.nbytes, 2, other=for_save)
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


def _means(moments: Tensor | None, param: Tensor) -> tuple[Tensor, Tensor]:
    """Return the means of the rows, which the first dimension numbers, and of the columns."""
    if moments is None:
        moments = param.new_zeros((), dtype=torch.float32).expand(param.shape)
    rows, columns = _row_means(moments), moments.mean(0, keepdim=True)
    return rows.to(param.device, torch.float32), columns.to(param.device, torch.float32)


def _row_means(tensor: Tensor) -> Tensor:
    return tensor.mean(tuple(range(1, tensor.dim())), keepdim=True)


def _scale(moments: Tensor, rows: Tensor, columns: Tensor) -> None:
    """Fit the rows' means, and then the columns'. Zeros get a floor first, or they would stay."""
    row_floor = (FLOOR * rows).nan_to_num_(posinf=0.0)  # a moment may overflow on any replica
    column_floor = (columns / (columns.mean() + TINY)).nan_to_num_()
    moments.addcmul_(row_floor, column_floor)
    moments.mul_(_ratio(rows, _row_means(moments)))
    moments.mul_(_ratio(columns, moments.mean(0, keepdim=True)))


def _ratio(wanted: Tensor, present: Tensor) -> Tensor:
    """Where the moments are too small for their dtype, they stay as they are."""
    return (wanted / present).nan_to_num_(nan=1.0, posinf=1.0)
