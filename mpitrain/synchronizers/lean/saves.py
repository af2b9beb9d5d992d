"""The evaluations and saves of `LeanDiLoCo`, which send little more than its rounds."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from mpitrain.comm.metered import metered
from mpitrain.synchronizers.inner.master_weights import on_master_weights
from mpitrain.synchronizers.inner.optimizer_state import average_optimizer_state
from mpitrain.synchronizers.lean.averaging import LeanAveraging
from mpitrain.synchronizers.lean.one_bit_mean import put_one_bit_mean
from mpitrain.synchronizers.lean.owned_moments import OwnedMoments
from mpitrain.synchronizers.rounds import Tools


class LeanSaves:
    """See `CheapSaves`. Only with `knows_optimizer` may it clear and round optimizer state."""

    def __init__(self, tools: Tools, method: LeanAveraging, knows_optimizer: bool) -> None:
        self._tools, self._method = tools, method
        self._equalize = OwnedMoments(tools).equalize if knows_optimizer else None

    @contextmanager
    def evaluating(self) -> Iterator[Sequence[Tensor]]:
        params = self._tools.params
        originals = list(params)
        # Autograd must not see the writes: a backward may follow the evaluation.
        params[:] = [param.data.requires_grad_(param.requires_grad) for param in originals]
        try:
            with torch.no_grad(), on_master_weights(self._tools, keeps_copies=True):
                yield params
        finally:
            params[:] = originals

    def average_weights(self, indices: Collection[int]) -> list[int]:
        if not indices:
            return []
        fragments = self._method.fragments
        fragments.broadcast_anchors()
        indices = set(indices) - self._method.writes.written_on_any_rank(indices)
        return [i for each in fragments.all for i in put_one_bit_mean(self._tools, each, indices)]

    def equalize_optimizer_state(self) -> None:
        tools = self._tools
        # Otherwise a row that its owner has not used would get zeros.
        self._method.share_moments(for_save=True)
        average_optimizer_state(tools.optimizer, metered(tools.comm, tools.meter), self._equalize)
