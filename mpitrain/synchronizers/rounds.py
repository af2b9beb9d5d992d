"""The interface between a synchronizer and the optimizer, DDP or FSDP2.

A synchronizer gets `Tools`, and returns `Rounds`. A round is the steps between two points at which
all ranks wait for each other, and at which a request to save or stop takes effect.
`synchronize()` and a save end the round early on all ranks.

For local steps, `LocalRounds` implements all of `Rounds` around a smaller `LocalMethod`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch

if TYPE_CHECKING:
    from mpitrain.compressors import Compressor, ResidualBuffer
    from mpitrain.compressors.stats import Meter
    from mpitrain.gradients.buffers import Buffers
    from mpitrain.synchronizers.divided.division import NodeDivision
    from mpitrain.synchronizers.inner.grad_scaler import LossScale
    from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
    from mpitrain.transports.compressed import CompressedTransport
    from mpitrain.utils.protocols import Channel, Comm

Closure = Callable[[], Any] | None
Step = Callable[[Closure], Any]  # the step() of the wrapped optimizer


class NamedState(Protocol):
    """Per-parameter tensors, such as `ParameterState`. `names` are those of `Tools.params`."""

    def state_dict(self, names: Sequence[str]) -> dict[str, torch.Tensor]: ...
    def load_state_dict(self, names: Sequence[str], tensors: dict[str, torch.Tensor]) -> None: ...


class NodeGroups(NamedTuple):
    """The communicators of a collective that crosses between nodes only once."""

    node: Comm  # the ranks of this node
    peers: Comm | None  # those with this local rank, one on each node; None if a node has none
    shards: int  # the number of local ranks that have peers


class ReplicaShards(NamedTuple):
    """How FSDP2 divides a replica among ranks. Otherwise `ids` is empty, and `sum` does nothing."""

    ids: Sequence[int]  # by parameter index; see `sharding_ids`
    sum: Callable[[torch.Tensor], object]  # adds up a CPU tensor over those ranks; collective there
    whole: Sequence[torch.Tensor] = ()  # by parameter index: the DTensor of which it is a shard


class Tools(Protocol):
    """What a synchronizer may use: the argument of `Synchronizer.rounds`."""

    # What is trained
    optimizer: torch.optim.Optimizer  # the wrapped optimizer
    params: list[torch.Tensor]  # its parameters; see `on_master_weights` for what may stand in
    shards: ReplicaShards
    mergeable: Collection[int]  # the indices of those into which `eval()` may merge an adapter
    buffers: Buffers  # synchronizes the model's buffers
    scheduler_sync: SchedulerSync  # copies the state of the schedulers to a rank that is behind
    loss_scale: LossScale  # aligns the GradScaler between the ranks

    # Communication
    comm: Comm
    codecs: dict[int, Compressor]  # by parameter index; dense parameters have no entry
    meter: Meter  # counts the bytes sent
    cleanup: ExitStack  # closes with the method; a callback must not refer to the rounds

    def open_channel(self, name: str) -> Channel:
        """Return a new ordered queue of collectives. Collective."""

    def new_transport(self, residuals: ResidualBuffer | None = None) -> CompressedTransport:
        """Return a transport that averages through `codecs`. Checkpoints hold its residuals."""

    def average_model(self) -> None:
        """Write the mean that `averaged_model()` shows to `params`, and count it. Collective."""

    def average_others(self, indices: Collection[int]) -> None:
        """Average the model's frozen weights that differ, except these of `params`. Collective."""

    def reduce_gradients(self, on: bool) -> None:
        """Turn the all-reduce of the gradients in backward on or off."""

    def node_groups(self) -> NodeGroups | None:
        """Return None where collectives are not to be split by node. Collective."""

    # State
    def register_state(self, kind: str, state: NamedState) -> None:
        """Add per-parameter state to checkpoints, under the key `kind`.

        A save stores one rank's, so it must be equal on all ranks after `Rounds.finish`.
        """

    def divide_state(self) -> NodeDivision | None:
        """Let the ranks of a node divide the state; None if they cannot. Collective, once."""


class CheapSaves(Protocol):
    """Stands in for the exact means of an evaluation, of `synchronize()` and of a save."""

    def evaluating(self) -> AbstractContextManager[Sequence[torch.Tensor]]:
        """Return a context with stand-ins for `Tools.params`, whose values only the model takes."""

    def average_weights(self, indices: Collection[int]) -> list[int]:
        """Average what it can of these `Tools.params`, and return the indices. Collective."""

    def equalize_optimizer_state(self) -> None:
        """Give all ranks the same state, as a checkpoint needs. Collective."""


class Rounds:
    """A synchronizer at work. The defaults are bulk synchronous; override what differs.

    A training step calls, in this order:

        DistributedOptimizer    DDP and FSDP2
        begin                   before_update, begin    only with local steps
        update                  after_update, update    likewise; here torch has stepped already
        step                    step
    """

    # What kind of method it is
    replaces_step = False  # `update` decides when the optimizer steps, so DDP and FSDP2 refuse it
    owns_buffers = False  # it synchronizes the model's buffers, so DDP need not broadcast them
    capturable = False  # a step needs no call of it, so a CUDA graph may replay the step
    between_jobs = False  # the model is a replica of that of a `JobGroup`; see `put_shared_model`
    cheap_saves: CheapSaves | None = None

    @cached_property
    def has_local_steps(self) -> bool:
        """Whether `local` holds now, or will after a warm-up."""
        return self.local

    # Where the training stands
    local = False  # ranks take local steps: backward does not average gradients over all ranks
    in_sync = True  # all ranks have the same model
    uneven = False  # ranks may be at different steps, or out of batches
    asynchronous = False  # a thread applies the steps of other ranks; see `pop_steps`
    resumable = True  # `state` is complete without a synchronization
    may_switch = True  # to local steps; the optimizer clears it within a `join` that began without

    # What it reports
    drift = 0.0  # this rank's distance from the others at the last synchronization; see `Traffic`
    late = 0  # this rank's updates that came too late; see `Traffic`
    anchorings = 0  # after a write; on a GPU, the replicas may have differed a round before each
    checksum = 0  # DDP and FSDP2 set that of their weights, for the next round to compare
    checksums_differ = False  # between the ranks, in the last round
    optimizer_is_divided = False  # the last round has shown that each rank updates only a part

    # -- a training step -------------------------------------------------------------------------

    def begin(self) -> None:
        """Prepare for a local update. It is called at least once before each. Local."""

    def update(self, step: Step, closure: Closure, unscale: Callable[[], bool]) -> Any:
        """Take a local step, and return the result of step(closure). Local.

        A GradScaler leaves its work to this method: unscale() removes the loss scale from the
        gradients, and returns False if they have overflowed on this rank. The step still counts.
        """
        return step(closure) if unscale() else None

    def before_update(self, closure: Closure) -> Closure:
        """Change the optimizer's settings for one update; return the closure to step with."""
        return closure

    def after_update(self) -> None:
        """Undo `before_update`."""

    def step(self) -> bool:
        """Synchronize after the update if that is due; return whether a round ended. Collective."""
        return True

    def pop_steps(self) -> int:
        """If `asynchronous`, return the steps that the model has made since the last call."""
        return 0

    # -- between steps ---------------------------------------------------------------------------

    def before_program(self) -> None:
        """The program runs next and may write to the weights, although no `step` has ended."""

    def evaluating(self) -> AbstractContextManager[None]:
        """Return a context around `averaged_model()`, whose changes of the weights are undone."""
        return nullcontext()

    def finish(self) -> None:
        """End the current round early. Collective."""

    def put_shared_model(self) -> None:
        """If `between_jobs`, write the result of their last round to the model. Collective."""

    def before_join(self) -> None:
        """Take the last chance to switch to local steps; see `may_switch`. On all ranks or none."""

    def join(self, end_round: Callable[[], object]) -> AbstractContextManager[Any]:
        """Return a context for uneven numbers of local steps.

        A rank that is out of batches must call end_round() whenever the others end a round.
        """
        return nullcontext()

    def state(self) -> dict[str, Any]:
        """Return plain values and tensors for a checkpoint. Local."""
        return {}

    def load(self, state: dict[str, Any]) -> None:
        """Resume from the result of `state`, which is empty if the method is new. Local."""


class EveryStep(Rounds):
    """Bulk synchronous training: backward averages the gradients, and each step is a round."""

    capturable = True


class JobGroup(ABC):
    """A value of `between` that stands for other jobs; see `SharedRun`."""

    @abstractmethod
    def attach(self, tools: Tools, model: torch.nn.Module, options: dict[str, Any]) -> Rounds:
        """Return the rounds that apply the "synchronizer" and "compressor" of `options`."""
