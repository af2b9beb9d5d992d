"""Drift: whether the models of the ranks part, whatever the reason.

The ranks get the same mean gradients and the same hyper-parameters, so what parts them is the
program: noise that each rank draws for itself, an embedding that forward renormalises (`max_norm`),
weights that one rank alone has loaded. So now and then one weight of the model goes with what the
control word compares, each time another: that costs no message. `check_every` compares all bits.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import isnan
from typing import Any
from zlib import crc32

import torch

from mpitrain.optim.hyperparameters import Also, Told
from mpitrain.utils.user_code import warn

EVERY = 8  # steps
FAR = 1e-3  # of the mean weight: more than rounding, which may differ between processors


class Drift:
    """Looks at `params`, called `names`, of the ranks of `comm`, until it has warned."""

    def __init__(
        self, params: Sequence[torch.nn.Parameter], names: Sequence[str], comm: Any
    ) -> None:
        self._params = [
            (name, p)
            for name, p in zip(names, params, strict=True)
            if p.is_floating_point() and p.numel() and p.is_cpu
        ]
        self._comm = comm
        self._looks = 0

    def beside(self, told: Told | Also, step: int) -> Told | Also:
        """Return `told`, every so many steps with a weight. Local; the same on every rank."""
        if step % EVERY or not self._params:
            return told
        self._looks += 1
        name, param = self._params[self._looks % len(self._params)]
        place = crc32(f"{self._looks}".encode()) % param.numel()
        weight = param.detach()[tuple(_unravel(place, param.shape))].item()
        return Also(told, crc32(f"{weight:.4g}".encode()), partial(self.judge, name, weight))

    def judge(self, name: str, weight: float) -> None:
        """Warn if those of the ranks are far from each other; then look no more. Collective."""
        param = dict(self._params)[name]
        told = self._comm.all_gather_object((weight, param.detach().abs().mean().item()))
        first, limit = told[0][0], FAR * max(size for _, size in told)
        other = next(
            (
                rank
                for rank, (theirs, _) in enumerate(told)
                if not (abs(theirs - first) <= limit or isnan(theirs) and isnan(first))
            ),
            None,
        )
        if other is None:
            return
        self._params = []
        if self._comm.rank not in (0, other):
            return
        warn(
            f"the ranks have different models: a weight of {name!r} is {first:.6g} on rank 0 "
            f"and {told[other][0]:.6g} on rank {other}. The program changes weights or gradients "
            "in another way on each rank: by random numbers of its own, say, or it has loaded "
            "something on one rank only. check_every=1 ends the run where it begins"
        )


def _unravel(place: int, shape: Sequence[int]) -> list[int]:
    """Return the indices of element number `place` of a tensor."""
    found = []
    for size in reversed(shape):
        place, index = divmod(place, size)
        found.append(index)
    return found[::-1]
