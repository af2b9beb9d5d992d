"""Sparsifies each gradient tensor to its largest elements."""

from dataclasses import dataclass
from math import ceil
from typing import Any, ClassVar

import torch
from torch import Tensor

from mpitrain.compressors import native
from mpitrain.compressors.exchange import gathered
from mpitrain.compressors.protocol import Residual, Segments
from mpitrain.errors import UsageError

_SAMPLE = 1 << 14  # SAMPLE in native/select.c
MAX_ELEMENTS = 1 << 31  # indices are int32


class Sparsifier:
    """Base class of the compressors that send a `share` of the elements, with error feedback."""

    share: float
    unit: ClassVar[int] = 1
    feedback: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_share(self, self.share)

    def _counts(self, segments: Segments) -> list[int]:
        return [ceil(self.share * (segment.end - segment.begin)) for segment in segments]


@dataclass(frozen=True)
class TopK(Sparsifier):
    """Send the largest gradients of each tensor with their indices, with error feedback.

    It falls back to a dense all-reduce when that sends no more bytes. It converges more slowly per
    step than dense gradients.
    Source: Stich et al., Sparsified SGD with memory (NeurIPS 2018), algorithm 1.

    In a hierarchical exchange, each rank of a node compresses whole tensors, as with `GTopK` and
    `FastSGD`. The rank with the largest tensor, often an embedding, can therefore hold much more
    than an equal share of the residuals.

    Args:
        share: Fraction of the elements to send. At 0.01, a rank receives 2 % of the dense bytes
            from each other rank.

    Example:
        >>> compressor = TopK(0.05)  # for DistributedOptimizer(..., compressor=compressor)
    """

    share: float = 0.01
    talk = staticmethod(gathered)

    def length(self, count: int) -> int:
        return 8 * ceil(self.share * count)

    def encode(self, values: Tensor, message: Tensor, left: Residual) -> None:
        select(values, *split_message(message), left)

    def sum(self, messages: Tensor, total: Tensor) -> None:
        sum_sparse(messages, total)


def split_message(message: Tensor) -> tuple[Tensor, Tensor]:
    """Return the two halves of a sparse message: float32 values and int32 indices."""
    half = message.numel() // 2
    return message[:half].view(torch.float32), message[half:].view(torch.int32)


def sum_sparse(messages: Tensor, total: Tensor) -> None:
    if not native.try_rows("mt_sum_largest", messages, total, messages.shape[1] // 8):
        total.zero_()
        for values, indices in map(split_message, messages):
            total.index_add_(0, indices, values.to(total.dtype))


def select(values: Tensor, largest: Tensor, indices: Tensor, residual: Residual) -> None:
    """Fill `largest` and `indices` with the largest of `values` by magnitude, in index order.

    Ties go to the lower index. The native kernel needs about one pass over memory.
    """
    check_indexable(values)
    count = largest.numel()
    if library := native.library_for(values):
        capacity = 2 * count + _SAMPLE
        scratch = torch.empty(2 * capacity, dtype=torch.int32)
        outputs = map(native.address, (largest, indices, residual, scratch))
        library.mt_pack_largest(values.data_ptr(), values.numel(), count, *outputs, capacity)
        return
    magnitudes = values.abs()
    magnitudes.masked_fill_(magnitudes.isnan(), torch.inf)
    top = torch.topk(magnitudes, count, sorted=False)
    cutoff = top.values.min()
    # topk breaks ties arbitrarily, so its n-th tie is replaced by the n-th of all ties.
    tied = top.values == cutoff
    first_ties = _nth_true(magnitudes == cutoff, tied.cumsum(0, dtype=torch.int32))
    chosen = torch.where(tied, first_ties, top.indices).sort().values
    indices.copy_(chosen)
    largest.copy_(values[chosen])
    write_residual(residual, values, chosen, largest)


def _nth_true(mask: Tensor, n: Tensor) -> Tensor:
    """Return the index of the n-th true element of `mask`, counting from 1, for each of `n`."""
    if mask.is_cpu:  # faster there, but on a GPU `nonzero` waits for the device
        return mask.nonzero()[:, 0][n - 1]
    return torch.searchsorted(mask.cumsum(0, dtype=torch.int32), n)


def select_segments(values: Tensor, segments: Segments, counts: list[int]) -> tuple[Tensor, Tensor]:
    """Return the `counts` largest elements of the segments, and their indices within them."""
    largest = torch.empty(sum(counts), dtype=torch.float32, device=values.device)
    indices = torch.empty_like(largest, dtype=torch.int32)
    parts = zip(segments, largest.split(counts), indices.split(counts), strict=True)
    for segment, its_largest, its_indices in parts:
        select(values[segment.begin : segment.end], its_largest, its_indices, None)
    return largest, indices


def write_residual(residual: Residual, values: Tensor, indices: Tensor, sent: Tensor) -> None:
    if residual is not None:
        residual.copy_(values).index_add_(0, indices, sent.to(residual.dtype), alpha=-1)


def check_indexable(values: Tensor) -> None:
    if values.numel() > MAX_ELEMENTS:
        raise UsageError(
            f"a gradient has {values.numel()} elements, but this compressor's indices reach only "
            "2**31: choose another for that parameter, as in compressor={'NAME': 'int8', '*': ...}"
        )


def check_share(compressor: object, share: Any) -> None:
    if isinstance(share, bool) or not (isinstance(share, (int, float)) and 0 < share <= 1):
        raise UsageError(
            f"{type(compressor).__name__}(share={share!r}): give the fraction of the gradients "
            "to send, above 0 and at most 1, such as 0.01"
        )
