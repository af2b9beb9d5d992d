"""Samples the optimizers' parameters, cheaply enough for every step.

A sample holds one element of each row of each parameter. The gradient of a layer is an outer
product, so a NaN in it fills whole rows. A NaN that a sample misses spreads in the next step.
Under FSDP2 a rank samples its own shards.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

import numpy
import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from mpitrain.utils.digests import exact_digest
from mpitrain.utils.optimizer_list import parameters_of
from mpitrain.utils.subclasses import held_by, is_dtensor, is_wrapper, values_of

MOST_ROWS = 1 << 16  # of a parameter; of a longer one, evenly spaced rows are sampled
NUMPY_DTYPES = torch.float16, torch.float32, torch.float64, torch.complex64, torch.complex128
DTYPES = (*NUMPY_DTYPES, torch.bfloat16)
type WeightSample = list[Any]  # a flat array or tensor for each device and dtype


class WeightProbe:
    """Views of the sampled elements. All calls are local, and only `take` never waits for a GPU.

    A parameter that is not finite from the start, such as a trained mask, is left out.
    """

    def __init__(self, optimizers: Sequence[Any]) -> None:
        self._optimizers = optimizers
        self._ignored: set[int] = set()
        self._params: list[Tensor] = []
        self.refresh()
        self._ignored = {id(x) for x in self._params if not _first_column(x).isfinite().all()}
        self.refresh()

    def refresh(self) -> None:
        """Find the parameters and their memory anew. It completes their deferred updates."""
        params = self._find_parameters()
        self._params = [x for x in params if id(x) not in self._ignored and _can_sample(x)]
        self._is_plain = all(_values(param) is param for param in self._params)
        self._addresses = self._find_addresses()
        columns = defaultdict(list)
        for column in map(_first_column, self._params):
            columns[column.device, column.dtype].append(column)
        self._groups = [_with_concatenation(group) for group in columns.values()]

    def has_other_parameters(self) -> bool:
        """Return whether the optimizers hold any that are not sampled. It is much faster."""
        return list(map(id, self._find_parameters())) != list(map(id, self._params))

    def take(self) -> WeightSample:
        if self._find_addresses() != self._addresses:  # as after `param.data = ...`
            self.refresh()
        return [concatenate(columns) for concatenate, columns in self._groups]

    def digests(self) -> list[int]:
        """Return a digest of the sampled elements of each parameter."""
        self.refresh()
        digests: list[int] = []
        for flat, (_, columns) in zip(self.take(), self._groups, strict=True):
            pieces = torch.as_tensor(flat).cpu().split([len(column) for column in columns])
            digests += map(exact_digest, pieces)
        return digests

    def _find_parameters(self) -> list[Tensor]:
        return [param for each in self._optimizers for param in parameters_of(each)]

    def _find_addresses(self) -> list[int]:
        tensors = self._params if self._is_plain else map(_values, self._params)
        return list(map(Tensor.data_ptr, tensors))


def check_finite(sample: WeightSample) -> list[Any]:
    """Return whether each part is finite, as a value on its device."""
    return [(torch if isinstance(x, Tensor) else numpy).isfinite(x).all() for x in sample]


def digest_of(sample: WeightSample) -> int:
    return exact_digest(*map(torch.as_tensor, sample))


def _with_concatenation(columns: list[Tensor]) -> tuple[Callable[[Any], Any], list[Any]]:
    """On the host, numpy takes a fifth of torch's time. `Tensor.numpy` would forbid a resize."""
    if columns[0].is_cpu and columns[0].dtype in NUMPY_DTYPES:
        return numpy.concatenate, list(map(numpy.from_dlpack, columns))
    return torch.cat, columns


def _values(param: Tensor) -> Tensor:
    values: Tensor = values_of(held_by(param) if is_dtensor(param) else param)
    return values


def _can_sample(param: Tensor) -> bool:
    if is_lazy(param):
        return False
    values = _values(param)
    is_dense = values.layout is torch.strided and not is_wrapper(values)
    return is_dense and values.dtype in DTYPES and values.numel() > 0


def _first_column(param: Tensor) -> Tensor:
    values = _values(param).detach()
    if values.dim() == 0:
        return values.view(1)
    stride = -(-len(values) // MOST_ROWS)
    return values.as_strided((-(-len(values) // stride),), (stride * values.stride(0),))
