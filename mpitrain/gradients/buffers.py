"""Keeps a model's persistent buffers, such as batch norm statistics, equal on all ranks.

Buffers are overwritten at the end of backward, except those that a live graph still needs (a
second loss, retain_graph=True): they wait for the next update, which invalidates that graph.
Writes go through `.data`, or autograd would refuse a backward through an unchanged mask.
"""

from collections.abc import Iterator

import torch

from mpitrain.utils import flatten, torch_compat
from mpitrain.utils.dtensors import by_sharding, shard_of, sharding_ids
from mpitrain.utils.protocols import Channel, Work
from mpitrain.utils.subclasses import data_of, has_only_codes


class Buffers:
    """Synchronizes buffers in every pass. No call is needed unless `enabled` is true.

    `mode` is "broadcast" (from rank 0, as DDP), "mean" (floating-point buffers only) or "local".
    """

    def __init__(self, model: torch.nn.Module, mode: str, channel: Channel) -> None:
        self._mode, self._channel = mode, channel
        self._names = [
            (module, name)
            for module in model.modules()
            for name in torch_compat.persistent_buffer_names(module)
            if mode != "local"
        ]
        self.enabled = bool(self._names)
        self._in_flight: list[tuple[Work, torch.Tensor, list[torch.Tensor]]] = []
        self._deferred: list[tuple[torch.Tensor, ...]] = []  # (buffer, old value, new value)

    @torch.no_grad()
    def start(self) -> None:
        """Launch the collectives, which supersede any deferred values."""
        self._deferred.clear()
        for buffers in self._buckets():
            flat = flatten.join(buffers)
            if self._mode == "mean":
                work = self._channel.all_reduce(flat, op="mean", what="buffers")
            else:
                work = self._channel.broadcast(flat, root=0, what="buffers")
            self._in_flight.append((work, flat, buffers))

    @torch.no_grad()
    def finish(self, all_buffers: bool = False) -> None:
        """Wait, and overwrite the buffers that no graph needs, or else `all_buffers`."""
        for work, flat, buffers in self._in_flight:
            work.wait()
            pairs = flatten.split(flat, [buffer.data for buffer in buffers])
            for buffer, (data, value) in zip(buffers, pairs, strict=True):
                if all_buffers or torch_compat.use_count(buffer) == 1:
                    data.copy_(value)
                elif not torch.equal(data, value):
                    self._deferred.append((data, data.clone(), value))
        self._in_flight.clear()

    def update(self) -> None:
        """Overwrite the deferred buffers, except those that the program has changed meanwhile."""
        for data, old, new in self._deferred:
            if torch.equal(data, old):
                data.copy_(new)
        self._deferred.clear()

    def synchronize(self) -> None:
        """Make all buffers equal now, also those that a graph needs. Collective."""
        self.start()
        self.finish(all_buffers=True)  # to compare values, the host would wait for a GPU

    def tensors(self) -> list[torch.Tensor]:
        return [shard_of(buffer) for buffer in self._unique()]

    def _buckets(self) -> Iterator[list[torch.Tensor]]:
        buffers = self._unique()
        ids = sharding_ids(buffers) if self._mode == "mean" else ()
        for indices in by_sharding(range(len(buffers)), ids):
            yield from flatten.buckets(shard_of(buffers[index]) for index in indices)

    def _unique(self) -> list[torch.Tensor]:
        unique = {}  # modules may share a buffer
        for module, name in self._names:
            buffer = getattr(module, name, None)
            if isinstance(buffer, torch.Tensor) and (self._mode != "mean" or _has_mean(buffer)):
                unique[id(buffer)] = buffer
        return [tensor for buffer in unique.values() for tensor in data_of(buffer)]


def _has_mean(buffer: torch.Tensor) -> bool:
    return buffer.is_floating_point() and not has_only_codes(buffer)
