"""The evaluations and saves of `LeanDiLoCo`, which send little more than its rounds."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor
from torch.optim import Optimizer

from mpitrain.synchronizers.inner.master_weights import on_master_weights
from mpitrain.synchronizers.lean.one_bit_mean import put_one_bit_mean
from mpitrain.synchronizers.lean.owned_moments import OwnedMoments
from mpitrain.synchronizers.local_steps.averaging import Averaging
from mpitrain.synchronizers.rounds import Tools


class LeanSaves:
    """See `CheapSaves`. Only with `knows_optimizer` may it clear and round optimizer state."""

    def __init__(self, tools: Tools, method: Averaging, knows_optimizer: bool) -> None:
        self._tools, self._method = tools, method
        self._moments = OwnedMoments(tools) if knows_optimizer else None

    @contextmanager
    def evaluating(self) -> Iterator[Sequence[Tensor]]:
        params = cast(list[Tensor], self._tools.params)
        originals = list(params)
        # Autograd must not see the writes: a backward may follow the evaluation.
        params[:] = [param.data.requires_grad_(param.requires_grad) for param in originals]
        try:
            with torch.no_grad(), on_master_weights(self._tools, keeps_copies=True):
                yield params
        finally:
            params[:] = originals

    def average_weights(self, indices: Collection[int]) -> list[int]:
        fragments = self._method.anchored_fragments() if indices else []
        return [i for each in fragments for i in put_one_bit_mean(self._tools, each, indices)]

    def equalize_state(self, optimizer: Optimizer, key: Any, tensors: Sequence[Tensor]) -> bool:
        return self._moments is not None and self._moments.equalize(optimizer, key, tensors)
