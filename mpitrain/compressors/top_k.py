"""Top-k: of each tensor only the largest numbers travel, with their places."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil
from typing import Any, ClassVar

import torch

from mpitrain.compressors import native
from mpitrain.compressors.exchange import gathered
from mpitrain.errors import UsageError

_ROOM = 1 << 14  # SAMPLE of native/select.c


@dataclass(frozen=True)
class TopK:
    """The largest `share` of each tensor's gradients travels; the rest is added to the next ones.

    share: 0.01 by default, so that a rank receives 2 % of the bytes for each of the others.

    Where that is no less than the dense gradients take, these travel. It trains more slowly than
    dense gradients at the same number of steps.

        message    | values, float32 | places, int32 |

    Source: Stich et al., Sparsified SGD with memory (NeurIPS 2018), algorithm 1.
    """

    share: float = 0.01
    unit: ClassVar[int] = 1
    feedback: ClassVar[bool] = True
    talk = staticmethod(gathered)

    def __post_init__(self) -> None:
        check_share(self, self.share)

    def length(self, count: int) -> int:
        """Return the bytes of the message for `count` values."""
        return 8 * ceil(self.share * count)

    def encode(
        self, values: torch.Tensor, message: torch.Tensor, left: torch.Tensor | None
    ) -> None:
        """Write the largest of `values` and their places into `message`."""
        select(values, *_parts(message), left)

    def sum(self, messages: torch.Tensor, total: torch.Tensor) -> None:
        """Let `total` be the sum of the numbers in the rows of `messages`, where they belong."""
        if library := native.fitting(total):
            native.summed(library.mt_sum_largest, messages, total, messages.shape[1] // 8)
            return
        total.zero_()
        for message in messages:
            largest, places = _parts(message)
            total.index_add_(0, places, largest.to(total.dtype))


def select(
    values: torch.Tensor, largest: torch.Tensor, places: torch.Tensor, left: torch.Tensor | None
) -> None:
    """Write the largest of `values`, of equal ones the first, and their places, in their order.

    left: where to write the rest, or None. Cost: about one pass over memory in the native part.
    """
    count = largest.numel()
    if library := native.fitting(values):
        room = 2 * count + _ROOM
        scratch = torch.empty(2 * room, dtype=torch.int32)
        library.mt_pack_largest(
            values.data_ptr(),
            values.numel(),
            count,
            largest.data_ptr(),
            places.data_ptr(),
            native.place(left),
            scratch.data_ptr(),
            room,
        )
        return
    sizes = values.abs()
    sizes.masked_fill_(sizes.isnan(), torch.inf)
    least = torch.topk(sizes, count, sorted=False).values.min()
    above = (sizes > least).nonzero()[:, 0]
    equal = (sizes == least).nonzero()[: count - len(above), 0]
    chosen = torch.cat([above, equal]).sort().values
    places.copy_(chosen)
    largest.copy_(values[chosen])
    if left is not None:
        left.copy_(values)
        left.index_add_(0, chosen, largest.to(left.dtype), alpha=-1)


def check_share(code: Any, share: Any) -> None:
    """Raise unless `share` is part of the whole."""
    if isinstance(share, bool) or not (isinstance(share, (int, float)) and 0 < share <= 1):
        raise UsageError(
            f"{type(code).__name__}(share={share!r}): give the share of the gradients "
            "that travels, more than 0 and at most 1, such as 0.01"
        )


def _parts(message: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    half = message.numel() // 2
    return message[:half].view(torch.float32), message[half:].view(torch.int32)
