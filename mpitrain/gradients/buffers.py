"""Buffers: those of a model (running statistics of a batch norm), kept equal beside the gradients.

A buffer may be needed by a graph whose backward is still to come: the second of two losses, or one
that is kept. Such a buffer is left as it is until the next update, after which no graph of these
parameters is of use; the others are overwritten as backward ends. To autograd neither is a change
(`data`): it would refuse a backward through a mask that was overwritten with the same mask.
"""

from __future__ import annotations

from typing import Any

import torch

from mpitrain.utils import flatten


class Buffers:
    """The persistent buffers of a model, made equal in every pass.

    mode: "broadcast": rank 0's, what DDP does; "mean": floating ones averaged, others left alone;
    "local": left alone. Buffers that no state dict holds (masks, tables) are left alone. lane: with
    broadcast and all_reduce -> Work.
    """

    def __init__(self, model: torch.nn.Module, mode: str, lane: Any) -> None:
        self.mode = mode
        self.lane = lane
        self._places = (
            []
            if mode == "local"
            else [
                (module, name)
                for module in model.modules()
                for name in module._buffers
                if name not in module._non_persistent_buffers_set
            ]
        )
        self._moving: list[Any] = []
        self._needed: list[tuple[torch.Tensor, ...]] = []  # memory, value there, value to be

    def start(self) -> None:
        """Submit the buffers as they are now."""
        self._needed.clear()  # what they are to be is on its way anew
        if self._places:
            self._submit()

    @torch.no_grad()
    def _submit(self) -> None:
        for part in flatten.buckets(self._tensors()):
            flat = flatten.join(part)
            if self.mode == "mean":
                work = self.lane.all_reduce(flat, op="mean", what="buffers")
            else:
                work = self.lane.broadcast(flat, root=0, what="buffers")
            self._moving.append((work, flat, part))

    def finish(self) -> None:
        """Wait, and overwrite the buffers that no graph needs."""
        if self._moving:
            self._overwrite()

    @torch.no_grad()
    def _overwrite(self) -> None:
        for work, flat, part in self._moving:
            work.wait()
            pairs = flatten.split(flat, [buffer.data for buffer in part])
            for buffer, (memory, value) in zip(part, pairs, strict=True):
                if buffer._use_count() == 1:
                    memory.copy_(value)
                elif not torch.equal(memory, value):
                    self._needed.append((memory, memory.clone(), value))
        self._moving.clear()

    def update(self) -> None:
        """Overwrite those that a graph has needed, unless the program has changed them since."""
        if self._needed:
            with torch.no_grad():
                for memory, before, value in self._needed:
                    if torch.equal(memory, before):
                        memory.copy_(value)
            self._needed.clear()

    def _tensors(self) -> list[torch.Tensor]:
        found = {}  # by identity: a shared module is met once
        for module, name in self._places:
            buffer = module._buffers.get(name)
            if buffer is not None and (self.mode != "mean" or buffer.is_floating_point()):
                found[id(buffer)] = buffer
        return list(found.values())
