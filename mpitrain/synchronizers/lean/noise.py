"""Measures by how much the replicas' deltas exceed their mean.

That ratio is 1 if all replicas move alike, and the root of their number if they move independently.
No rank has the exact mean, and the norm of the one-bit mean is off by a quarter. So each rank
reduces its delta to a short sketch: the sum of its rows, with random signs. The sketches add up to
that of the deltas' sum, whose norm they estimate within about 6 %.

    round r        each rank takes the sketch and the squared norm of its delta
    round r + 1    they have reached the host, and the rank status adds them up for the outer step
    round r + 2    the learning rate follows
"""

from collections.abc import Iterable, Sequence
from math import isfinite, sqrt
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from mpitrain.synchronizers.local_steps.drift import SAMPLE
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.gpu_streams import HostCopy

WIDTH = 127  # of a sketch; a prime, so that its columns are not those of a weight
MAX_ROWS = 2 * SAMPLE // WIDTH + 1
WEIGHT = 0.5  # of the latest round in the moving average
DIGITS = 6  # of a measurement, which then does not depend on the order of a sum
NO_TERMS = (0.0,) * (2 + WIDTH)


class NoiseEstimate:
    """A moving average of the ratio, equal on all ranks."""

    def __init__(self, tools: Tools, replicas: int) -> None:
        self._comm, self._sum_over_shards = tools.comm, tools.shards.sum
        self.replicas = replicas
        self.is_divided = False  # each rank of a node has another part of its replica's delta
        self._signs: dict[torch.device, Tensor] = {}
        self._signal = 1.0  # the average of (mean's norm / deltas' norm)^2
        self.ratio = 1.0  # as it was known when this round began
        self._current: Tensor | None = None  # the squared norm and the sketch of this round
        self._previous: HostCopy | None = None  # those of the last one

    @property
    def latest_ratio(self) -> float:
        return 1 / sqrt(min(max(self._signal, 1 / self.replicas), 1.0))

    @torch.no_grad()
    def add_deltas(self, flats: Iterable[Tensor]) -> None:
        """Take this rank's delta of a fragment into account. Local."""
        for flat in (flat for flat in flats if flat.numel()):
            terms = _norm_and_sketch(flat, self._signs_on(flat.device))
            if self._current is not None:
                terms += self._current.to(terms.device)
            self._current = terms

    def status_terms(self) -> Sequence[float]:
        """Return whether this rank has moved in the last round, its norm and sketch. Local."""
        if self._previous is None:
            return NO_TERMS
        squared_norm, *sketch = self._previous.result().tolist()
        return float(squared_norm > 0), squared_norm, *sketch

    def update(self, sums: Sequence[float]) -> None:
        """Take the `sums` of all replicas' `status_terms`. Collective within a replica."""
        count, squared_norms, *sketch = sums
        if self.is_divided:
            count = self.replicas
        squares = [sum(x * x for x in sketch), count * squared_norms]
        totals = torch.tensor(squares, dtype=torch.float64, device="cpu")
        self._sum_over_shards(totals)
        common, total = totals.tolist()
        if total > 0 and isfinite(common + total):
            self._signal += WEIGHT * (round(common / total, DIGITS) - self._signal)
        self._previous = None

    def end_round(self) -> None:
        self.ratio = self.latest_ratio
        self._previous = None if self._current is None else HostCopy(self._current)
        self._current = None

    def equalize(self) -> None:
        """Update now, so that the state is equal on all ranks, as a save needs. Collective."""
        terms = torch.tensor(self.status_terms(), dtype=torch.float64, device="cpu")
        self.update(self._comm.all_reduce(terms, "sum").tolist())
        self._current = None

    def state_dict(self) -> dict[str, Any]:
        previous = self._previous and self._previous.result().tolist()
        return {"signal": self._signal, "ratio": self.ratio, "previous": previous}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._signal, self.ratio = state.get("signal", 1.0), state.get("ratio", 1.0)
        self._current = self._previous = None
        if previous := state.get("previous"):
            self._previous = HostCopy(torch.tensor(previous, dtype=torch.float64, device="cpu"))

    def _signs_on(self, device: torch.device) -> Tensor:
        """Return a column of signs, the same on all ranks."""
        if device not in self._signs:
            generator = torch.Generator().manual_seed(0)
            bits = torch.randint(2, (MAX_ROWS, 1), generator=generator, device="cpu")
            self._signs[device] = (2 * bits - 1).to(device, torch.float32)
        return self._signs[device]


def _norm_and_sketch(flat: Tensor, signs: Tensor) -> Tensor:
    """Return the squared norm of `flat` and its sketch, in float64. A long one is sampled."""
    values = torch.view_as_real(flat).flatten() if flat.is_complex() else flat
    spacing = len(values) // SAMPLE
    if spacing > 1:
        rows = values.unfold(0, WIDTH, WIDTH * spacing)
    else:
        spacing, rows = 1, F.pad(values, (0, -len(values) % WIDTH)).view(-1, WIDTH)
    squared_norm = torch.linalg.vector_norm(rows).double().square()
    sketch = (rows * signs[: len(rows)]).sum(0).double()
    return torch.cat([spacing * squared_norm[None], sqrt(spacing) * sketch])
