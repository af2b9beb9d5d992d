"""Agreement: what the ranks compare of each step beside their calls, with no message of its own.

Hyper-parameters always; in the first step the data that is read; now and then a weight.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from mpitrain.comm import replicas
from mpitrain.data import checks
from mpitrain.optim.drift import Drift
from mpitrain.optim.hyperparameters import REMEDY, Also, Hyperparameters, Told
from mpitrain.synchronizers.scheduler_sync import SchedulerSync


class Agreement:
    """What the ranks of `comm` are to agree on about an optimizer.

    params: its parameters, called `names`.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        params: Sequence[torch.nn.Parameter],
        names: Sequence[str],
        comm: Any,
        companions: SchedulerSync,
    ) -> None:
        self._hyperparameters = Hyperparameters(
            optimizer, lambda found: replicas.compare(found, comm, f": {REMEDY}")
        )
        self._drift = Drift(params, names, comm)
        self._comm, self._companions = comm, companions

    @property
    def scale(self) -> Any:
        """The scale of the GradScaler that has called the last step, None if none has."""
        return self._hyperparameters.scale

    def reach(self, step: int, gradients: Any, rounds: Any) -> None:
        """Read the control word, and tell the next one what is compared. Collective.

        Called by step() when a round has ended; `step` steps were made before.
        """
        self._comm.control.finish(gradients.lane.lane, self._told(step, gradients, rounds))

    def _told(self, step: int, gradients: Any, rounds: Any) -> Told | Also | None:
        if self._comm.size == 1 or rounds.uneven:  # who follows has hyper-parameters of before
            return None
        alone = gradients.attendance.joining or rounds.local  # a GradScaler of its own, or none
        scaler = self._companions.active_scaler()
        scaler = None if alone else scaler
        told = (
            self._hyperparameters.tell(scaler, "", rounds.user_options.groups)
            if rounds.local
            else self._hyperparameters.tell(scaler, gradients.places.format)
        )
        if step == 0:
            return beside(told, self._comm)
        readable = gradients.keeper is None and rounds.level  # all parameters, equal on all ranks
        return self._drift.beside(told, step) if readable else told


def beside(told: Told, comm: Any) -> Also:
    """Add the checksum of the sampler's dataset to what the ranks compare."""
    return Also(told, *checks.take_noted(comm))
