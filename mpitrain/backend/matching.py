"""Checks that the ranks of a gather, scatter or all-to-all agree on types and sizes.

These collectives move bytes between pairs of ranks, so nothing else would notice a difference. The
check is one all-reduce of three numbers per rank.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any
from zlib import crc32

import numpy
import torch

from mpitrain.backend.context import Context
from mpitrain.backend.work import AsyncWork, Finish, as_torch
from mpitrain.errors import Disagreement

_DTYPES = (x for x in vars(torch).values() if isinstance(x, torch.dtype))
CODES = {dtype: crc32(str(dtype).encode()) for dtype in _DTYPES}
NAMES = {code: str(dtype).removeprefix("torch.") for dtype, code in CODES.items()}


def start_check(
    ctx: Context, opts: Any, name: str, dtype: torch.dtype, sent: Sequence[int], expected: int
) -> Finish:
    """Compare the ranks' arguments of the collective `name`. All ranks must call it.

    Args:
        sent: The elements that this rank sends to each rank.
        expected: The elements that it receives from all ranks together.

    Returns:
        For an asynchronous call, the function that completes the check. Otherwise None.

    Raises:
        Disagreement: On all ranks, if the types differ or a rank gets more or less than it expects.
    """
    table: Any = numpy.zeros((3, ctx.size), numpy.int64)
    table[0, ctx.rank] = CODES[dtype]
    table[1] = sent
    table[2, ctx.rank] = expected
    work = ctx.start(opts, "all_reduce", table, "sum")
    check = partial(_check, name, table, ctx.wrap(opts, work, []))
    if opts.asyncOp:
        return check
    check()
    return None


def _check(name: str, table: Any, work: AsyncWork) -> None:
    work.wait()
    codes, sent, expected = table.tolist()
    if len(set(codes)) > 1:
        rank = next(rank for rank, code in enumerate(codes) if code != codes[0])
        found = f"rank 0 passes {NAMES[codes[0]]} and rank {rank} {NAMES[codes[rank]]}"
        raise as_torch(Disagreement(f"{name}: {found}; all ranks must use the same dtype"))
    if sent != expected:
        rank = next(rank for rank, count in enumerate(sent) if count != expected[rank])
        found = f"rank {rank} is sent {sent[rank]} elements, but its output has {expected[rank]}"
        raise as_torch(Disagreement(f"{name}: {found}; the sizes must agree between the ranks"))


def in_order(first: Finish, second: Finish) -> Finish:
    """Return a function that calls those of the two that are not None."""
    if first is None or second is None:
        return first or second
    return lambda: (first(), second())
