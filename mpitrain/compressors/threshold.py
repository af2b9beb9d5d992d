"""Sparsifies gradients to the elements whose magnitude exceeds a threshold."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from mpitrain.compressors import native
from mpitrain.compressors.exchange import aligned, break_even_bytes, dense
from mpitrain.compressors.protocol import ExchangeSteps, RankContext, Request, Residual, Segments
from mpitrain.compressors.top_k import split_message, sum_sparse, write_residual
from mpitrain.errors import UsageError


@dataclass(frozen=True)
class Threshold:
    """Send the gradients whose magnitude exceeds `size`, with error feedback.

    The ranks first exchange their counts, and use a dense all-reduce if that sends fewer bytes.
    Source: Aji and Heafield, Sparse communication for distributed gradient descent (EMNLP 2017).

    Args:
        size: The threshold. A good value depends on the model, the loss and the stage of training,
            and must be found by experiment. `TopK` needs no such value.
    """

    size: float = 0.01
    unit: ClassVar[int] = 1
    feedback: ClassVar[bool] = True
    node_split: ClassVar[str] = "elements"

    def __post_init__(self) -> None:
        size = self.size
        if isinstance(size, bool) or not (isinstance(size, (int, float)) and 0 <= size < torch.inf):
            raise UsageError(f"Threshold(size={size!r}): give a finite number >= 0, such as 0.01")

    def talk(
        self,
        codec: Threshold,
        values: Tensor,
        residual: Residual,
        segments: Segments,
        ctx: RankContext,
    ) -> ExchangeSteps:
        indices = indices_above(values, codec.size * ctx.scale)
        counts = torch.zeros(ctx.size, aligned(8) // 8, dtype=torch.int64, device=values.device)
        counts[ctx.rank] = len(indices)
        counts = yield Request("all_gather", counts.view(torch.uint8))
        nbytes = 8 * int(counts.view(torch.int64).max())
        if nbytes >= break_even_bytes(values, segments, ctx.size):
            yield from dense(values, residual)
            return
        if nbytes == 0:
            if residual is not None:
                residual.copy_(values)
            values.zero_()
            return
        messages = torch.zeros(ctx.size, aligned(nbytes), dtype=torch.uint8, device=values.device)
        sent, sent_indices = (half[: len(indices)] for half in split_message(messages[ctx.rank]))
        sent_indices.copy_(indices)
        write_residual(residual, values, indices, sent.copy_(values[indices]))
        sum_sparse((yield Request("all_gather", messages)).view_as(messages), values)
        values.div_(ctx.size)


def indices_above(values: Tensor, size: float) -> Tensor:
    """Return the int32 indices of all magnitudes above `size` and of all NaNs."""
    if library := native.library_for(values):
        indices = torch.empty(values.numel() + 1, dtype=torch.int32)
        count = torch.empty((), dtype=torch.int64)
        outputs = indices.data_ptr(), count.data_ptr()
        library.mt_above(values.data_ptr(), values.numel(), size, *outputs)
        return indices[: int(count)].clone()
    return (~(values.abs() <= size)).nonzero()[:, 0].to(torch.int32)
