"""Gives a synchronizer access to the channels and the stored state of its method."""

from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack

import torch

from mpitrain.compressors import ResidualBuffer
from mpitrain.optim.method.communication import Communication
from mpitrain.optim.method.method_state import CODEC, MethodState
from mpitrain.optim.method.model_average import ModelAverage
from mpitrain.synchronizers.divided.division import NodeDivision
from mpitrain.synchronizers.inner.grad_scaler import LossScale
from mpitrain.synchronizers.inner.scheduler_sync import SchedulerSync
from mpitrain.synchronizers.protocol import SynchronizerTraits
from mpitrain.synchronizers.rounds import NamedState, NodeGroups, ReplicaShards, Tools
from mpitrain.transports.compressed import CompressedTransport
from mpitrain.utils.protocols import Channel


class MethodTools(Tools):
    """Implements `Tools`. `set_hooks` attaches or detaches the gradient hooks."""

    def __init__(
        self,
        *,
        optimizer: torch.optim.Optimizer,
        params: Sequence[torch.Tensor],
        shards: ReplicaShards,
        scheduler_sync: SchedulerSync,
        loss_scale: LossScale,
        traits: SynchronizerTraits,
        communication: Communication,
        state: MethodState,
        model_average: ModelAverage,
        set_hooks: Callable[[bool], None],
        cleanup: ExitStack,
    ) -> None:
        self.optimizer = optimizer
        self.params = list(params)
        self.shards = shards
        mergeable = model_average.mergeable_ids()
        self.mergeable = {i for i, x in enumerate(shards.whole or params) if id(x) in mergeable}
        self.scheduler_sync = scheduler_sync
        self.loss_scale = loss_scale
        self.comm = communication.comm
        self.codecs = communication.codecs
        self.meter = communication.meter
        self.buffers = communication.model_buffers
        self.cleanup = cleanup
        self._traits = traits
        self._communication = communication
        self._state = state
        self._model_average = model_average
        self._set_hooks = set_hooks

    def open_channel(self, name: str) -> Channel:
        channel: Channel = self._communication.channels.open(name)
        return channel

    def new_transport(self, residuals: ResidualBuffer | None = None) -> CompressedTransport:
        transport = self._communication.new_blocking_transport(residuals)
        gradient_residuals = self._communication.transport.residuals
        if self._traits.codec is not None:
            self._state.register(CODEC, transport.residuals)
        elif not self._traits.sends_gradients:
            self._state.register("moves", transport.residuals)
        elif gradient_residuals is not None:
            transport.residuals = gradient_residuals
        return transport

    def average_model(self) -> None:
        self.meter.send(self._model_average.average(self.params), 2)

    def average_others(self, indices: Collection[int]) -> None:
        self._model_average.average_others(indices)

    def reduce_gradients(self, on: bool) -> None:
        self._set_hooks(on)
        residuals = self._communication.transport.residuals
        sends_only_deltas = not (on or self._traits.sends_gradients)
        if sends_only_deltas and residuals is not None:
            self._state.carryover.add("gradients", residuals.release())

    def node_groups(self) -> NodeGroups | None:
        return self._communication.node_groups()

    def register_state(self, kind: str, state: NamedState) -> None:
        self._state.register(kind, state)

    def divide_state(self) -> NodeDivision | None:
        self._state.division = self._communication.new_division()
        return self._state.division
