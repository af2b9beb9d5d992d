"""Detects ranks whose hyperparameters, datasets or weights differ, at no extra message.

The per-step control all-reduce carries a checksum of the hyperparameters. The first step adds one
of the dataset, and every few steps add one weight. A mismatch is reported in the following step.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from math import isnan
from operator import is_
from typing import Any, NamedTuple
from zlib import crc32

import numpy
import torch

from mpitrain.comm import replicas
from mpitrain.data import checks
from mpitrain.gradients.exchange import Gradients
from mpitrain.synchronizers.scheduler_sync import SchedulerSync
from mpitrain.utils.protocols import Comm
from mpitrain.utils.user_code import warn

DRIFT_INTERVAL = 8  # steps
DRIFT_TOLERANCE = 1e-3  # of the mean weight; above rounding, which may differ between processors
_MUTABLE = torch.Tensor, list
SCALE, FORMAT = "the scale of the GradScaler", "the memory format of the model"
REMEDY = (
    "the replicas diverge from here on. Make the same changes to model and optimizer on all "
    "ranks; average a scheduler's input, such as a validation loss, with "
    "comm.all_reduce(torch.tensor(loss), op='mean')"
)


class Checksum(NamedTuple):
    """The checksum of (subject, value) pairs. The collective `compare` raises if they differ."""

    digest: int
    facts: list[tuple[str, Any]]
    compare: Callable[[list[tuple[str, str]]], None]

    def explain(self) -> None:
        self.compare([(subject, str(value)) for subject, value in self.facts])


class CombinedChecksum(NamedTuple):
    """A Checksum plus the checksum `extra`, whose mismatch the collective `report` describes."""

    base: Checksum
    extra: int
    report: Callable[[], None]

    @property
    def digest(self) -> int:
        return self.base.digest + self.extra

    def explain(self) -> None:
        self.base.explain()
        self.report()


class Hyperparameters:
    """Computes the Checksum of an optimizer's options, hashing only those that have changed."""

    def __init__(self, optimizer: torch.optim.Optimizer, compare: Callable[[Any], None]) -> None:
        self.scale: object = None  # the loss scale of the last step
        self._optimizer, self._checksum = optimizer, Checksum(0, [], compare)
        ids = (id(param) for group in optimizer.param_groups for param in group["params"])
        self._indices = {param_id: index for index, param_id in enumerate(ids)}
        self._members: list[list[int]] = []
        self.follow_groups()

    def follow_groups(self) -> bool:
        """Follow parameters that were regrouped or removed; return False if some were added."""
        groups = self._optimizer.param_groups
        members = [list(map(id, group["params"])) for group in groups]
        if members == self._members:
            return True
        if not set(chain(*members)) <= self._indices.keys():
            return False
        self._members = members
        self._keys = [[key for key in group if key != "params"] for group in groups]
        options = [f"{k} of parameter group {g}" for g, keys in enumerate(self._keys) for k in keys]
        self._subjects = [SCALE, FORMAT, *options, "the list of parameters, by group,"]
        self._grouping = str([[self._indices[param_id] for param_id in ids] for ids in members])
        self._objects: list[Any] = [self] * len(self._subjects)  # unlike any option
        self._values: list[Any] = [None] * len(self._subjects)
        self._hashes = [0] * len(self._subjects)
        self._mutable: set[int] = set()  # positions of objects that may change in place
        return True

    def checksum(self, scaler: Any, memory_format: str, groups: Sequence[Any] = ()) -> Checksum:
        """Return the checksum of `groups`, by default those of the optimizer."""
        self.scale = getattr(scaler, "_scale", None)  # a disabled scaler has none
        objects: list[Any] = [self.scale, memory_format]
        for group, keys in zip(groups or self._optimizer.param_groups, self._keys, strict=True):
            objects += map(group.get, keys)
        objects.append(self._grouping)
        if self._mutable or not all(map(is_, objects, self._objects)):
            for i, (new, old) in enumerate(zip(objects, self._objects, strict=True)):
                if new is not old or i in self._mutable:
                    self._values[i] = _comparable(new)
                    self._hashes[i] = crc32(f"{i} {self._values[i]!r}".encode())
            self._objects = objects
            self._mutable = {i for i, x in enumerate(objects) if isinstance(x, _MUTABLE)}
            facts = list(zip(self._subjects, self._values, strict=True))
            self._checksum = Checksum(sum(self._hashes), facts, self._checksum.compare)
        return self._checksum


def _comparable(value: Any) -> Any:
    """Return a value whose repr is equal on all ranks if the value is; None if there is none."""
    if isinstance(value, torch.Tensor):
        return value.tolist() if value.is_cpu and value.numel() <= 16 else None
    if isinstance(value, (int, float, numpy.number)):
        return float(value)
    if isinstance(value, (tuple, list)):
        return [_comparable(item) for item in value]
    return value if isinstance(value, str) else None


class DriftCheck:
    """Samples single weights, and warns once if they differ between ranks.

    The cause is in the program: per-rank noise, an embedding with `max_norm`, a load on one rank.
    """

    def __init__(self, params: Sequence[torch.Tensor], names: Sequence[str], comm: Comm) -> None:
        named = zip(names, params, strict=True)
        self._params = [
            (n, p) for n, p in named if p.is_floating_point() and p.numel() and p.is_cpu
        ]
        self._comm, self._samples = comm, 0

    def with_weight(self, checksum: Checksum) -> Checksum | CombinedChecksum:
        if not self._params:
            return checksum
        self._samples += 1
        name, param = self._params[self._samples % len(self._params)]
        position = crc32(f"{self._samples}".encode()) % param.numel()
        weight = param.detach()[tuple(map(int, numpy.unravel_index(position, param.shape)))].item()
        report = partial(self._report, name, param, weight)
        return CombinedChecksum(checksum, crc32(f"{weight:.4g}".encode()), report)

    def _report(self, name: str, param: torch.Tensor, weight: float) -> None:
        samples = self._comm.all_gather_object((weight, param.detach().abs().mean().item()))
        first, limit = samples[0][0], DRIFT_TOLERANCE * max(mean for _, mean in samples)
        for rank, (other, _) in enumerate(samples):
            if not (abs(other - first) <= limit or isnan(other) and isnan(first)):
                self._params = []
                if self._comm.rank in (0, rank):
                    warn(
                        f"the ranks have different models: a weight of {name!r} is {first:.6g} on "
                        f"rank 0 and {other:.6g} on rank {rank}. The program changes weights or "
                        "gradients differently on each rank, for example with random numbers or "
                        "by loading on one rank only. check_every=1 finds the first such step"
                    )
                return


def with_dataset(checksum: Checksum, comm: Comm) -> CombinedChecksum:
    return CombinedChecksum(checksum, *checks.take_noted(comm))


class ConsistencyCheck:
    """Chooses what the ranks compare at the end of each round."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        gradients: Gradients,
        comm: Comm,
        sync: SchedulerSync,
    ) -> None:
        compare = partial(replicas.compare, comm=comm, remedy=f": {REMEDY}")
        self.hyperparameters = Hyperparameters(optimizer, compare)
        self._drift = DriftCheck(gradients.params, gradients.names, comm)
        self._gradients, self._comm, self._sync = gradients, comm, sync

    def checksum(self, step: int, rounds: Any) -> Checksum | CombinedChecksum | None:
        """Return what this rank has used for step number `step`; None if ranks may differ."""
        if self._comm.size == 1 or rounds.uneven:
            return None
        gradients = self._gradients
        scaler = self._sync.active_scaler() if self._sync.may_scale or step == 0 else None
        if rounds.local:  # each rank has its own loss scale, and its own estimates in the groups
            checksum = self.hyperparameters.checksum(None, "", rounds.user_options.groups)
        else:  # ranks that only follow in join() do not call their scaler
            scaler = None if gradients.attendance.joining else scaler
            checksum = self.hyperparameters.checksum(scaler, gradients.places.format)
        if step == 0:
            return with_dataset(checksum, self._comm)
        if step % DRIFT_INTERVAL == 0 and gradients.keeper is None and rounds.level:
            return self._drift.with_weight(checksum)  # no update is pending, so weights are equal
        return checksum
