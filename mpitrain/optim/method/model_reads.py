"""Keeps a state dict of the model right if a save ends the round after it was read.

Most entries are views of the weights, and follow them. Those that a module has converted are
written again. The program's own copies are out of reach: they hold one replica. Unless the model
is read again before the next step, such a save is refused then.
"""

import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from mpitrain.gradients import left_behind
from mpitrain.runtime.preemption.signals import is_stopping
from mpitrain.utils import refusals
from mpitrain.utils.dtensors import shard_of
from mpitrain.utils.subclasses import address_of
from mpitrain.utils.user_code import warn

CASE = "inexact_resume"
COPIED_TOO_EARLY = (
    "the model's state was copied within a round of local steps, and then the method's was saved, "
    "which ends the round. So that checkpoint has the weights of one replica, from which training "
    "did not continue: call synchronize() on all ranks before you read the model"
)


class ModelReads:
    """Follows the reads of `model` from one step to the next. All of it is local."""

    def __init__(
        self, model: Module, trained: Sequence[Tensor], in_sync: Callable[[], bool]
    ) -> None:
        self._in_sync = in_sync
        self._model = weakref.ref(model)
        self._trained = trained
        self._reads: list[_Read] = []  # of this rank's replica
        self._has_whole_read = False  # of a model that all ranks have
        self._is_suspended = False
        self._warning_at_exit: weakref.finalize[..., Any] | None = None

    def watch(self, cleanup: ExitStack) -> None:
        model = self._model()
        cleanup.callback(left_behind.on_read(model, self._begin_read).remove)
        cleanup.callback(left_behind.on_state_dict(model, self._note_entries).remove)

    def note_step(self) -> None:
        self._reads, self._has_whole_read = [], False

    @property
    def _is_on_replica(self) -> bool:
        return not self._in_sync()

    def _begin_read(self, *_: object) -> None:
        if self._is_suspended:
            return
        if self._is_on_replica:
            self._reads.append(_Read())
            return
        self._has_whole_read = True
        self._pop_stale_save()

    def _note_entries(self, _: Module, entries: Mapping[str, Any], prefix: str, *more: Any) -> None:
        if self._is_on_replica and self._reads and not self._is_suspended:
            self._reads[-1].note(entries, prefix, self._trained)

    @torch.no_grad()
    def refresh(self) -> None:
        """Write the weights that ended the round to the converted entries of earlier reads."""
        converted = [entry for read in self._reads for entry in read.converted_entries()]
        self._reads = []
        if not converted or (model := self._model()) is None:
            return
        self._is_suspended = True
        try:
            current = model.state_dict()
        finally:
            self._is_suspended = False
        for key, tensor in converted:
            new = current.get(key)
            fits = isinstance(new, Tensor) and new.shape == tensor.shape
            if fits and address_of(shard_of(new)) != address_of(shard_of(tensor)):
                with torch.inference_mode(tensor.is_inference()):
                    tensor.detach().copy_(current[key])

    def note_save(self) -> None:
        """The program is about to take the method's state, to save it beside the model's."""
        if not (self._is_on_replica and self._reads) or self._has_whole_read:
            return
        if not (any(read.is_held() for read in self._reads) or refusals.is_allowed(CASE)):
            self._pop_stale_save()
            self._warning_at_exit = weakref.finalize(self, warn, COPIED_TOO_EARLY)

    def check_save(self) -> None:
        """Raise if the last save can have had only copies of a replica."""
        if self._warning_at_exit is not None and not is_stopping():
            self._pop_stale_save()
            refusals.refuse(CASE, COPIED_TOO_EARLY)

    def _pop_stale_save(self) -> None:
        if self._warning_at_exit is not None:
            self._warning_at_exit.detach()
        self._warning_at_exit = None


class _Read:
    """The tensors of one state dict, held weakly. A pickle or a copy of the model has none."""

    def __init__(self) -> None:
        self._views: list[weakref.ref[Tensor]] = []  # of trained parameters
        self._others: dict[str, weakref.ref[Tensor]] = {}

    def note(self, entries: Mapping[str, Any], prefix: str, trained: Sequence[Tensor]) -> None:
        model_tensors = {address_of(param) for param in trained if param.requires_grad}
        for key, value in entries.items():
            if key.startswith(prefix) and isinstance(value, Tensor):
                if value.layout is torch.strided and address_of(shard_of(value)) in model_tensors:
                    self._views.append(weakref.ref(value))
                elif value.is_floating_point() and value.layout is torch.strided:
                    self._others[key.removeprefix(prefix)] = weakref.ref(value)

    def is_held(self) -> bool:
        """Say whether the program still has the entries themselves."""
        entries = self._views or list(self._others.values())
        return bool(entries) and all(entry() is not None for entry in entries)

    def converted_entries(self) -> Iterator[tuple[str, Tensor]]:
        for key, entry in self._others.items():
            if (tensor := entry()) is not None:
                yield key, tensor
