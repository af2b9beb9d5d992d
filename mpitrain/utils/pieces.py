"""Stand-ins for the tensors that a node's ranks divide, so that a checkpoint needs none whole.

Within `Checkpointable.keeping_pieces()`, the state dicts of an object with such state may hold a
`TensorPiece` in place of a tensor, and those that it loads a `StoredTensor`. The file holds whole
tensors, so its contents do not depend on the nodes.

Where one rank gives a `TensorPiece`, all must, also a rank that holds all of the tensor or nothing.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor


@dataclass(frozen=True, eq=False)
class TensorPiece:
    """The elements from `start` on, in row-major order, that this rank holds of a tensor.

    The pieces of each node's ranks make up the whole tensor once. Nodes may divide it differently.
    """

    shape: torch.Size  # of the whole
    start: int
    values: Tensor  # flat and contiguous, on any device; it may be empty


@dataclass(frozen=True, eq=False)
class StoredTensor:
    """A tensor in a checkpoint that is being loaded. It can be read until the load returns."""

    shape: torch.Size
    dtype: torch.dtype
    read: Callable[[int, int], Tensor]  # the elements start to stop, row-major; new, flat, on CPU

    def whole(self) -> Tensor:
        return self.read(0, self.shape.numel()).view(self.shape)

    def __deepcopy__(self, memo: Any) -> StoredTensor:
        return self
