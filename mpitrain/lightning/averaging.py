"""Shows Lightning's hooks one model while the ranks take local steps."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from mpitrain.checkpoint.contents import rng
from mpitrain.comm.replicas import average_differing
from mpitrain.optim.method.method import Method
from mpitrain.utils.subclasses import address_of

from .framework import callbacks


class AveragingScope:
    """Holds `averaged_model()` open across hooks. All methods are collective.

    Only a validation's random numbers are taken back. A hook that shuffles at the end of each
    epoch would otherwise repeat its order. `local` says whether there is a synchronizer.
    """

    def __init__(self, trainer: Any, method: Method, local: bool) -> None:
        self._trainer = trainer
        self._method = method
        self._local = local
        self._block: ExitStack | None = None
        self._own: dict[str, Tensor] = {}  # this rank's derived weights, during a validation
        self.generators: dict[str, bytes] | None = None  # from before the validation that is due

    def open(self) -> None:
        """Put the replicas' mean into the model, until `close`."""
        if self._local and self._block is None:
            self._block = ExitStack()
            self._block.enter_context(self._method.averaged_model())

    def close(self, error: BaseException | None = None) -> None:
        """Continue the round. With an error, this is local."""
        block = self._block
        self._block = None
        self.generators = None
        if block is not None:
            with rng.preserved():
                block.__exit__(None if error is None else type(error), error, None)

    def begin_validation(self) -> None:
        if not self.generators:
            self.generators = rng.capture()
        self.open()
        self._own = {name: x.to("cpu", copy=True) for name, x in self._derived().items()}
        self._average(self._derived())

    def end_validation(self) -> None:
        for name, tensor in self._derived().items():
            tensor.copy_(self._own.get(name, tensor))
        rng.restore(self.generators or {})
        self._own = {}
        self.generators = None

    def full_state_dict(self, keep_divided: bool) -> dict[str, Any]:
        """Return the method's state for a save, which averages the derived weights for good."""
        self._own = {}
        self._average(self._derived())
        with rng.preserved():
            if keep_divided or self._method.state.stays_divided:
                return self._method.state_for_writers()
            return self._method.full_state_dict()

    def synchronize(self) -> None:
        self.close()
        self._method.synchronize()
        self._average(self._derived())

    def finish(self, written: Mapping[str, Tensor]) -> None:
        """Average what hooks have `written` to the model at the end."""
        ignored = self._trainer.model.parameters_to_ignore
        self._average({name: x for name, x in written.items() if name not in ignored})

    def _average(self, tensors: Mapping[str, Tensor]) -> None:
        if self._local:
            average_differing(tensors, self._method.communication.metered_comm)

    def _derived(self) -> dict[str, Tensor]:
        """Return the weights in the callbacks' states, such as moving averages."""
        trainer = self._trainer
        states = {}
        for callback in trainer.callbacks if self._local else ():
            state = callback.state_dict()
            if isinstance(callback, callbacks.WeightAveraging):  # it saves its average as the model
                state = {"state_dict": {}}
                callbacks.WeightAveraging.on_save_checkpoint(
                    callback, trainer, trainer.model, state
                )
            states[callback.state_key] = state
        return self._weights(states)

    def _weights(self, states: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the tensors that are shaped like a parameter, but are not the model's own."""
        module = self._trainer.lightning_module
        shapes = {param.shape for param in module.parameters()}
        own = {address_of(tensor) for _, tensor in _tensors(module, "")}
        weights = {}
        for key, state in states.items():
            found = {name: x for name, x in _tensors(state, key) if x.shape in shapes}
            if any(x.dim() for x in found.values()):  # scalars alone are scores
                weights.update({name: x for name, x in found.items() if address_of(x) not in own})
        return weights


def _tensors(value: Any, name: str, depth: int = 5) -> Iterator[tuple[str, Tensor]]:
    """Yield the dense floating-point tensors in nested containers, which may have cycles."""
    if isinstance(value, torch.nn.Module):
        value = dict([*value.named_parameters(), *value.named_buffers()])
    if isinstance(value, Tensor):
        if value.is_floating_point() and value.layout == torch.strided:
            yield name, value.detach()
    elif isinstance(value, (dict, list, tuple)) and depth > 0:
        items = value.items() if isinstance(value, dict) else enumerate(value)
        for key, item in items:
            yield from _tensors(item, f"{name}.{key}", depth - 1)
