"""Measures by how much the replicas' deltas exceed their mean.

That ratio is 1 if all replicas move alike, and the root of their number if they move independently.

    round r        each rank takes the squared norms of its delta and of the decoded mean
    round r + 1    they have reached the host, and the rank status adds them up
    round r + 2    all ranks use the new ratio

The sums span all ranks, so it does not matter how nodes or FSDP2 divide a replica.
"""

from collections.abc import Sequence
from math import isfinite, sqrt
from typing import Any

import torch
from torch import Tensor

from mpitrain.synchronizers.local_steps.drift import Drift, SampledNorm
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.gpu_streams import HostCopy

WEIGHT = 0.3  # of the latest round in the moving average
DIGITS = 6  # of a measurement, which then does not depend on the order of a sum


class NoiseEstimate:
    """A moving average of the ratio, equal on all ranks."""

    def __init__(self, tools: Tools, replicas: int) -> None:
        self._comm, self._sum_over_shards = tools.comm, tools.sum_over_shards
        self._replicas = replicas
        self._signal = self._weight = 0.0  # averages of (mean's norm / deltas' norm)^2, and of 1
        self._drifts: list[Drift] = []  # of this round's exchanges
        self._norms: HostCopy | None = None  # of the last round: own squared norm, and the mean's

    @property
    def ratio(self) -> float:
        return sqrt(self._weight / self._signal) if self._weight else 1.0

    def add_exchange(self, drift: Drift) -> None:
        self._drifts.append(drift)

    def status_terms(self) -> Sequence[float]:
        """Return this rank's squared norms of the last round. Local."""
        own, mean = self._norms.result().tolist() if self._norms else (0.0, 0.0)
        return own, mean if own else 0.0  # a rank without batches had no part in the mean

    def end_round(self, sums: Sequence[float]) -> None:
        """Take the `sums` of all replicas' `status_terms`. Collective within a replica."""
        signal = self._signal_share(torch.tensor(sums, dtype=torch.float64, device="cpu"))
        if signal is not None:
            self._signal += WEIGHT * (signal - self._signal)
            self._weight += WEIGHT * (1 - self._weight)
        self._norms = HostCopy(_squared_norms(self._drifts)) if self._drifts else None
        self._drifts = []

    def equalize(self) -> None:
        """Replace each rank's norms by equal ones with the same effect, for a save. Collective."""
        terms = torch.tensor(self.status_terms(), dtype=torch.float64, device="cpu")
        signal = self._signal_share(self._comm.all_reduce(terms, "sum"))
        self._set_norms(None if signal is None else [1.0, signal])
        self._drifts = []

    def state_dict(self) -> dict[str, Any]:
        norms = self._norms.result().tolist() if self._norms else None
        return {"signal": self._signal, "weight": self._weight, "norms": norms}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._signal, self._weight = state.get("signal", 0.0), state.get("weight", 0.0)
        self._set_norms(state.get("norms"))
        self._drifts = []

    def _set_norms(self, norms: Sequence[float] | None) -> None:
        self._norms = None
        if norms is not None:
            self._norms = HostCopy(torch.tensor(norms, dtype=torch.float64, device="cpu"))

    def _signal_share(self, sums: Tensor) -> float | None:
        """Return the ratio of the squared norms; None if nothing has moved, or is not finite."""
        self._sum_over_shards(sums)
        own, mean = sums.tolist()
        if not (own > 0 and isfinite(own + mean)):
            return None
        return round(min(max(mean / own, 1 / self._replicas), 1.0), DIGITS)


def _squared_norms(drifts: Sequence[Drift]) -> Tensor:
    """Return the sums of the own and of the mean's squared norms, on the model's device."""
    pairs = []
    for own, mean in drifts:
        assert isinstance(own, SampledNorm) and isinstance(mean, SampledNorm)
        pairs.append(torch.cat([own.squared(), mean.squared()]))
    # An empty fragment has its zeros on the host.
    on_device = [pair for pair in pairs if not pair.is_cpu] or pairs
    return torch.stack([pair.to(on_device[0].device) for pair in on_device]).sum(0)
