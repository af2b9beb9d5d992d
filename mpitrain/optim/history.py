"""What a `DistributedOptimizer` keeps when its `Coordinator` is replaced or closed."""

from typing import Any

import torch

from mpitrain.compressors.stats import Meter
from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
from mpitrain.utils.protocols import Comm
from mpitrain.utils.traffic import Traffic


class SaveRequests:
    """Tells whether the control all-reduce of the last step has brought a request to save."""

    def __init__(self, comm: Comm) -> None:
        self.in_last_step = False
        self._control = comm.control
        self._seen = comm.control.saves  # it counts the requests for all optimizers of `comm`

    def end_round(self) -> None:
        self.in_last_step = self._control.saves > self._seen
        self._seen = self._control.saves

    def continue_round(self) -> None:
        self.in_last_step = False


class OptimizerHistory:
    """Each `Coordinator` of one optimizer continues these counts."""

    def __init__(
        self, optimizer: torch.optim.Optimizer, comm: Comm, scaler: torch.amp.GradScaler | None
    ) -> None:
        self.steps = 0
        self.meter = Meter(comm.size, comm.nodes, comm.rank)
        self.save_requests = SaveRequests(comm)
        self.scheduler_sync = SchedulerSync(optimizer, scaler)

        # What the last one has left at its release.
        self.waited = 0.0  # seconds
        self.traffic = Traffic(sent=0, dense=0, encoding=0.0, residual=0.0, drift=0.0)
        self.layout: dict[str, Any] = {}
