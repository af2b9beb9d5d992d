"""Letters: messages from one rank to another, and what the two know of each other, for `mixing`."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple

import torch

from mpitrain.compressors import RankContext
from mpitrain.synchronizers.compressed import tensors_of


class Letter(NamedTuple):
    """What travels of one part: this rank's and, as long, the peer's."""

    part: Any
    both: torch.Tensor  # (2 n,), numbers or the bytes of a message
    work: Any
    weight: float  # of what arrives; 0: nothing does
    gives: float  # of what the rank itself has sent, which it has so much less of
    known: tuple[torch.Tensor, torch.Tensor] | None  # what the peer knows of us, and we of it


def code_of(part: Any) -> Any:
    """Return the compressor of `part`; None if its message would be no shorter."""
    code = part.bucket.kind and part.bucket.kind[2]
    if code is None or sum(_lengths(code, tensors_of(part))) >= part.span.nbytes:
        return None
    return code


def written(code: Any, part: Any, known: torch.Tensor, seat: RankContext) -> torch.Tensor:
    """Return a message, with room for another, of what the peer does not know; it does now."""
    change, tensors = part.span - known, tensors_of(part)
    if hasattr(code, "drawn"):
        code = code.drawn(seat._replace(place=part.span.storage_offset()).seed(seat.rank))
    lengths = _lengths(code, tensors)
    both = torch.zeros(2 * sum(lengths), dtype=torch.uint8, device=change.device)
    for message, (lo, hi) in zip(both.split([*lengths, sum(lengths)]), tensors, strict=False):
        code.encode(change[lo:hi], message, None)
    read(code, part, both[: sum(lengths)], known)
    return both


def read(code: Any, part: Any, message: torch.Tensor, known: torch.Tensor) -> None:
    """Add what `message` stands for to what is known."""
    tensors = tensors_of(part)
    for piece, (lo, hi) in zip(message.split(_lengths(code, tensors)), tensors, strict=True):
        change = torch.empty_like(known[lo:hi])
        code.sum(piece[None], change)
        known[lo:hi].add_(change)


def lost(code: Any) -> float:
    """Return which share of random numbers a message loses, as squares; over 1: it adds noise."""
    return _lost(code)


@cache
def _lost(code: Any) -> float:
    values = torch.randn(4096, generator=torch.Generator().manual_seed(0))
    message = torch.zeros(code.length(len(values)), dtype=torch.uint8)
    code.encode(values, message, None)
    arrived = torch.empty_like(values)
    code.sum(message[None], arrived)
    return float((values - arrived).square().sum() / values.square().sum())


def _lengths(code: Any, tensors: Sequence[tuple[int, int]]) -> list[int]:
    """Return the bytes of the message for each of the tensors."""
    return [code.length(hi - lo) for lo, hi in tensors]
