"""The step of synchronizers that compress each rank's momentum: MajorityVote and OneBitAdam.

    backward    leaves this rank's own gradients
    step()      1. a short all-reduce tells which ranks have trained, and which parameters
                2. large parameters exchange a value derived from their momentum, in the method's
                   codec; the others exchange dense gradients
                3. the method updates the former, and the wrapped optimizer the latter

A rank that has overflowed or is out of batches sends zeros, and still sums its chunk.
"""

import time
from abc import abstractmethod
from math import isnan
from typing import Any

import torch
from torch import Tensor

from mpitrain.compressors import Compressor, assign_compressors
from mpitrain.errors import UsageError
from mpitrain.synchronizers.local_steps.rank_status import Summary
from mpitrain.synchronizers.local_steps.replica import Replica, launch, wait
from mpitrain.synchronizers.protocol import CompressorOption
from mpitrain.synchronizers.rounds import Tools
from mpitrain.synchronizers.stale import DelayedGradients
from mpitrain.utils.torch_compat import gradient_dtype

Group = dict[str, Any]  # a parameter group


class MomentumExchange(DelayedGradients):
    """Exchanges and applies an update in every step, so nothing is ever in flight."""

    resumable = True

    def __init__(self, tools: Tools, codec: Any) -> None:
        super().__init__(tools, depth=0)
        self._transport = tools.new_transport()
        self._large: dict[int, Compressor] = assign_compressors(codec, tools.params)
        self._codes: dict[int, Compressor] = {}  # of the parameters that are sent compressed
        self._replica = Replica(tools.params, self._codes, ())
        self._diverged: set[int] = set()  # whose gradient was not finite on some rank

    def _find_diverged(self) -> list[int]:
        """Return the parameters whose gradient is not finite here, if the codec would hide that."""
        return []

    def _can_compress(self, param: Tensor) -> bool:
        """Say whether a large parameter can be sent compressed in this step."""
        return True

    @abstractmethod
    def _write(self, param: Tensor, group: Group, grad: Tensor, out: Tensor, weight: float) -> None:
        """Write this rank's values to `out`. `weight` is all ranks / the ranks that take part."""

    @abstractmethod
    def _update(self, param: Tensor, group: Group, result: Tensor) -> None:
        """Update `param` with the result of the exchange."""

    @torch.no_grad()
    def _exchange(self, summary: Summary | None) -> None:
        start, tools = time.perf_counter(), self._tools
        if summary is not None and not summary.own.training:
            self.replicas_equal = False  # it does not know the hyperparameters of the others
        trained, (trainable, used, compressed) = self._agree_on_parameters()
        if not trained:
            return
        self._lay_out(trainable | used, compressed)
        groups = {id(p): group for group in tools.optimizer.param_groups for p in group["params"]}
        arena, weight = self._replica.arena, tools.comm.size / trained
        for slot in arena.slots:
            slot.used = slot.index in used and id(slot.param) in groups
            if not (slot.used and self._trained):
                slot.view.zero_()
            elif slot.index in compressed:
                grad = _gradient(slot.param)
                self._write(slot.param, groups[id(slot.param)], grad, slot.view, weight)
            else:
                slot.view.copy_(_gradient(slot.param)).mul_(weight)
        launch(self._transport, arena, arena.parts)
        wait(arena.parts)
        self.exchange_seconds = time.perf_counter() - start
        if self.replicas_equal:
            self._step(groups)

    def _agree_on_parameters(self) -> tuple[int, list[set[int]]]:
        """Return how many ranks have trained, and the trainable, used and compressed parameters.

        Collective. A rank without batches could not know them: it skips the updates.
        """
        params = self._tools.params
        flags = [param.requires_grad for param in params]
        flags += [param.grad is not None for param in params]
        flags += [i in self._large and self._can_compress(p) for i, p in enumerate(params)]
        counts = torch.tensor([True, *flags], dtype=torch.float32, device="cpu") * self._trained
        for index in self._find_diverged() if self._trained else ():
            counts[1 + len(params) + index] = torch.nan
        self._queue.channel.all_reduce(counts, op="sum", what="who has trained").wait(block=True)
        self._tools.meter.send(counts.nbytes, 2)
        rows = counts[1:].view(3, len(params)).tolist()
        self._diverged = {index for index, count in enumerate(rows[1]) if isnan(count)}
        return int(counts[0]), [{i for i, count in enumerate(row) if count} for row in rows]

    def _lay_out(self, needed: set[int], compressed: set[int]) -> None:
        """Extend the buffer to `needed`. A parameter that is frozen later keeps its place."""
        indices = sorted(needed.union(self._replica.indices))
        codes = {index: self._large[index] for index in indices if index in compressed}
        if indices != self._replica.indices or codes.keys() != self._codes.keys():
            self._replica.release()
            self._codes, self._replica = codes, Replica(self._tools.params, codes, indices)

    def _step(self, groups: dict[int, Group]) -> None:
        """Update all used parameters, and leave this rank's `.grad` as it was."""
        params = self._tools.params
        own = [param.grad for param in params]
        for param in params:
            param.grad = None
        try:
            for slot in self._replica.arena.slots:
                param = slot.param
                if slot.index in self._diverged:
                    slot.view.fill_(torch.nan)
                if slot.used and slot.index in self._codes:
                    self._update(param, groups[id(param)], slot.view)
                elif slot.used:
                    param.grad = slot.view.to(gradient_dtype(param))
            self._tools.optimizer.step()
        finally:
            for param, grad in zip(params, own, strict=True):
                param.grad = grad


def check_no_compressor(options: object, compressor: CompressorOption) -> None:
    if compressor is not None:
        raise UsageError(
            f"synchronizer={options!r} with compressor={compressor!r}: this synchronizer already "
            "sends one bit per value; leave out compressor"
        )


def _gradient(param: Tensor) -> Tensor:
    """Return the dense gradient; zeros if only other ranks have used `param`."""
    return torch.zeros_like(param) if param.grad is None else param.grad.to_dense()
