"""A synchronizer's tensor for each parameter, which checkpoints store by the parameter's name."""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from mpitrain.synchronizers.local_steps.replica import wide_dtype
from mpitrain.synchronizers.rounds import Tools


class ParameterState:
    """A tensor like each trainable parameter, of at least 32 bits. It begins as zeros.

    A save stores one rank's, so the synchronizer must keep it equal on all ranks.

    Args:
        tools: The argument of the synchronizer's `rounds`.
        kind: Its key in checkpoints.

    Example:
        `for param, velocity in ParameterState(tools, "velocity"): ...`
    """

    def __init__(self, tools: Tools, kind: str) -> None:
        self._params = tools.params
        self._tensors: dict[int, Tensor] = {}  # by parameter index
        tools.register_state(kind, self)

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each parameter that is trainable now, with its tensor."""
        for index, param in enumerate(self._params):
            if param.requires_grad:
                yield param, self._tensor_of(index)

    def _tensor_of(self, index: int) -> Tensor:
        if index not in self._tensors:
            param = self._params[index]
            self._tensors[index] = torch.zeros_like(param, dtype=wide_dtype(param))
        return self._tensors[index]

    def state_dict(self, names: Sequence[str]) -> dict[str, Tensor]:
        return {names[index]: tensor for index, tensor in self._tensors.items()}

    def load_state_dict(self, names: Sequence[str], tensors: dict[str, Tensor]) -> None:
        """Copy `tensors`. A trainable parameter that has none gets zeros."""
        self._tensors = {}
        for index, name in enumerate(names):
            if name in tensors:
                self._tensor_of(index).copy_(tensors[name])
            elif self._params[index].requires_grad:
                self._tensor_of(index)  # torch.distributed.checkpoint reads only what is there
