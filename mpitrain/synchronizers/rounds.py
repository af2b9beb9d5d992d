"""The interface between DistributedOptimizer and a synchronizer.

A round is the steps between two control all-reduces, where a request to save or stop takes effect.
Within a round no rank waits for all others. `synchronize()` and a save end the round early on all
ranks. Users' synchronizers depend on the member names of `Tools` and `Rounds`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch

if TYPE_CHECKING:
    from mpitrain.compressors import Compressor
    from mpitrain.compressors.stats import Meter
    from mpitrain.gradients.buffers import Buffers
    from mpitrain.synchronizers.asynchronous.background import BackgroundThread
    from mpitrain.synchronizers.divided.division import NodeDivision
    from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
    from mpitrain.transports.compressed import CompressedTransport
    from mpitrain.utils.protocols import Channel, Comm


class NamedState(Protocol):
    """Per-parameter tensors, such as a `ResidualBuffer`. `names` are those of `Tools.params`."""

    def state_dict(self, names: Sequence[str]) -> dict[str, torch.Tensor]: ...
    def load_state_dict(self, names: Sequence[str], tensors: dict[str, torch.Tensor]) -> None: ...


class NodeGroups(NamedTuple):
    """The communicators of a collective that crosses between nodes only once."""

    node: Comm  # the ranks of this node
    peers: Comm | None  # those with this local rank, one on each node; None if a node has none
    shards: int  # the number of local ranks that have peers


class CheapSaves(Protocol):
    """Stands in for the exact means of an evaluation, of `synchronize()` and of a save."""

    def evaluating(self) -> AbstractContextManager[Sequence[torch.Tensor]]:
        """Return a context with stand-ins for `Tools.params`, whose values only the model takes."""

    def average_weights(self, indices: Collection[int]) -> list[int]:
        """Average what it can of these `Tools.params`, and return the indices. Collective."""

    def equalize_optimizer_state(self) -> None:
        """Give all ranks the same state, as a checkpoint needs. Collective."""


class Tools(NamedTuple):
    """The argument of `Synchronizer.rounds`. The properties are plain names for its fields."""

    comm: Comm
    optimizer: torch.optim.Optimizer  # the wrapped optimizer
    params: Sequence[torch.Tensor]  # its parameters
    codes: dict[int, Compressor]  # by parameter index; dense parameters have no entry
    buffers: Buffers  # synchronizes the model's buffers
    meter: Meter  # counts the bytes sent
    feed: Callable[[bool], None]  # turns the gradient all-reduce in backward on or off
    carry: Callable[..., CompressedTransport]  # creates one for deltas; optionally with `residuals`
    keep: Callable[[str, NamedState], None]  # adds per-parameter state to checkpoints, by name
    lane: Callable[[str], Channel]  # creates a channel; collective
    companions: SchedulerSync  # the schedulers and the GradScaler
    # Writes what `averaged_model()` shows to `params`, and returns the bytes averaged; collective.
    average_model: Callable[[Sequence[torch.Tensor]], int] = lambda params: 0
    shardings: Sequence[int] = ()  # under FSDP2, by parameter index; see `sharding_ids`
    # Lets a node's ranks divide the state of the rounds; None if they cannot. Collective, once.
    divide_state: Callable[[], NodeDivision | None] = lambda: None
    # Under FSDP2, adds up a CPU tensor over the ranks of this replica, in place; collective there.
    sum_over_shards: Callable[[torch.Tensor], object] = lambda values: None
    # None where collectives are not to be split by node. Collective.
    node_groups: Callable[[], NodeGroups | None] = lambda: None

    @property
    def codecs(self) -> dict[int, Compressor]:
        return self.codes

    @property
    def reduce_gradients(self) -> Callable[[bool], None]:
        return self.feed

    @property
    def new_transport(self) -> Callable[..., CompressedTransport]:
        return self.carry

    @property
    def register_state(self) -> Callable[[str, NamedState], None]:
        return self.keep

    @property
    def open_channel(self) -> Callable[[str], Channel]:
        return self.lane

    @property
    def scheduler_sync(self) -> SchedulerSync:
        return self.companions


class Rounds:
    """The calls that the optimizer makes around each step. The defaults are bulk synchronous."""

    stays = False  # set within `join`, where ranks must not switch to local steps
    local = False  # ranks take local steps: backward does not average gradients over all ranks
    level = True  # all ranks have the same model
    uneven = False  # ranks may be at different steps, or out of batches
    resumable = True  # `state` is complete without a synchronization
    drift = 0.0  # this rank's distance from the others at the last synchronization; see `Traffic`
    clerk: BackgroundThread | None = None  # communicates for this rank while it computes
    cheap_saves: CheapSaves | None = None

    def begin(self) -> None:
        """Prepare for the parameter update. Local."""

    def step(self) -> bool:
        """Synchronize after the update if that is due; return whether a round ended. Collective."""
        return True

    def finish(self) -> None:
        """End the current round early. Collective."""

    def before_join(self) -> None:
        """Take the last chance to switch to local steps; see `stays`. On all ranks or none."""

    def join(self, word: Callable[[], object]) -> AbstractContextManager[Any]:
        """Return a context for uneven step counts. `word` runs the control all-reduce."""
        return nullcontext()

    def state(self) -> dict[str, Any]:
        """Return plain values and tensors for a checkpoint. Local."""
        return {}

    def load(self, state: dict[str, Any]) -> None:
        """Resume from the result of `state`. Local."""


class EveryStep(Rounds):
    """Bulk synchronous training: backward averages the gradients, and each step is a round."""


class JobRounds(Rounds, ABC):
    """Bulk synchronous training within a job, whose model is a replica of that of a `JobGroup`."""

    @abstractmethod
    def put_shared_model(self) -> None:
        """Write the result of the last round between the jobs to the model. Collective."""


class JobGroup(ABC):
    """A value of `between` that stands for other jobs; see `SharedRun`."""

    @abstractmethod
    def _attach(self, tools: Tools, model: torch.nn.Module, options: dict[str, Any]) -> JobRounds:
        """Return the rounds that apply the "synchronizer" and "compressor" of `options`."""
