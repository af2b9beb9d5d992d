"""Flights: means of all ranks that are used some steps after they have left.

Each step sends numbers of the shape of the parameters; what has left first arrives first. For one
mean that all wait for, or that is used before the next leaves, see `averaging`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch

from mpitrain.compressors import list_compressors
from mpitrain.errors import UsageError
from mpitrain.gradients.arena import Part
from mpitrain.synchronizers.replica import Flats, Replica, trained
from mpitrain.synchronizers.rounds import Tools

ROUND = 16  # steps between two control words, for which all ranks wait


class Flight:
    """What travels of one step, in memory of its own that is laid out like `replica`."""

    def __init__(self, replica: Replica, flats: Flats, count: int) -> None:
        self.replica, self.flats = replica, flats
        self.views = replica.views_of(flats)
        self.parts = [
            Part(part.index, part.bucket, _same(flats, part), part.what)
            for part in replica.arena.parts
        ]
        self.told = torch.zeros(count + 1, device="cpu")  # who trained; who had what parameter
        self.used = [True] * len(self.views)  # whether this rank has something for each of them
        self.work: Any = None  # of `told`
        self._size = 0

    @property
    def factor(self) -> float:
        """What makes the mean over all ranks one over those that trained; 0: none did. Local."""
        trains = float(self.told[0])
        return self._size / trains if trains else 0.0

    def send(self, transport: Any, lane: Any, size: int) -> None:
        """Submit it."""
        self._size = size
        for slot, used in zip(self.replica.arena.slots, self.used, strict=True):
            slot.used = used  # what is owed waits where there may be no update to pay into
        transport.begin(self.replica.arena, False)
        for part in self.parts:
            part.work = transport.start(part)
        transport.residuals.commit()
        self.work = lane.all_reduce(self.told, op="sum", what="who has trained")

    def done(self) -> bool:
        """Say whether the mean is there."""
        return self.work.done() and all(part.work.done() for part in self.parts)

    def wait(self) -> None:
        """Return when it is."""
        for part in self.parts:
            part.work.wait(block=True)
            part.work = None
        self.work.wait(block=True)


class Flights:
    """Those under way, and the memory of those that have landed."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools
        self._lane = tools.lane("who trains")
        self._transport: Any = None
        self._replica: Replica | None = None
        self._under_way: deque[Flight] = deque()
        self._free: list[Flight] = []

    def __len__(self) -> int:
        return len(self._under_way)

    @property
    def replica(self) -> Replica:
        """The layout of the next flight: of all parameters that were ever trained."""
        assert self._replica is not None, "lay_out() comes first"
        return self._replica

    @property
    def outgrown(self) -> bool:
        """Whether parameters are trained that were not before. The same on all ranks."""
        return self._replica is None or bool(self._unplaced())

    def grown(self, level: bool) -> bool:
        """Say whether it is to be laid out anew. Local, for ranks that are at different steps.

        level: they have just met. Raises UsageError if they have not.
        """
        if self.outgrown and not level:
            raise UsageError(
                "parameters are trained that were frozen, while other ranks are at "
                "another step: call opt.synchronize() on all ranks before that"
            )
        return self.outgrown

    def lay_out(self) -> None:
        """Make room for all that is trained now."""
        if not self.outgrown:
            return
        known = [slot.index for slot in self._replica.arena.slots] if self._replica else []
        self._transport = self._transport or self._tools.carry()
        self._replica = Replica(
            self._tools.params, self._tools.codes, sorted([*known, *self._unplaced()])
        )
        self._free = [self._flight(self._replica.arena.flats)]

    def blank(self) -> Flight:
        """Return a flight to be filled, wholly."""
        if self._free:
            return self._free.pop()
        return self._flight(
            {kind: torch.zeros_like(flat) for kind, flat in self.replica.arena.flats.items()}
        )

    def _flight(self, flats: Flats) -> Flight:
        return Flight(self.replica, flats, len(self._tools.params))

    def send(self, flight: Flight) -> None:
        """Let it leave. Collective."""
        flight.send(self._transport, self._lane, self._tools.comm.size)
        self._under_way.append(flight)

    def here(self) -> bool:
        """Say whether the next one has landed by itself."""
        return bool(self._under_way) and self._under_way[0].done()

    def receive(self) -> Flight:
        """Wait for the next one; return it."""
        flight = self._under_way.popleft()
        flight.wait()
        return flight

    def go_on(self) -> None:
        """Let messages that come in two phases begin the second. Collective."""
        if self._under_way:
            self._transport.turn()

    def put(self, flight: Flight) -> None:
        """Take back its memory."""
        if flight.replica is self._replica:
            self._free.append(flight)

    def _unplaced(self) -> list[int]:
        known = {slot.index for slot in self._replica.arena.slots} if self._replica else set()
        return [i for i in trained(self._tools.params) if i not in known]


def check_one_at_a_time(option: Any, compressor: Any) -> None:
    """Raise UsageError if several messages under way are too many for the compressor."""
    for code in list_compressors(compressor):
        if code.feedback:
            raise UsageError(
                f"synchronizer={option!r} with compressor={code!r}: what it leaves "
                "behind is known when a message has arrived, and the next has left by "
                "then; choose compressor='int8', or synchronizer=Stale(steps=1)"
            )


def _same(flats: Flats, part: Any) -> torch.Tensor:
    """Return the place of `part` in `flats`."""
    kind = "flags" if part.bucket.kind is None else part.bucket.kind
    lo = part.span.storage_offset()
    return flats[kind][lo : lo + part.span.numel()]


def fill(flight: Flight, tensors: Sequence[torch.Tensor | None]) -> None:
    """Write one of `tensors` into each place of the flight, zeros where there is none."""
    found = [
        (view, tensor)
        for view, tensor in zip(flight.views, tensors, strict=True)
        if tensor is not None
    ]
    for view, tensor in zip(flight.views, tensors, strict=True):
        if tensor is None:
            view.zero_()
    if found:
        with torch.no_grad():
            torch._foreach_copy_([view for view, _ in found], [tensor for _, tensor in found])


def load(flight: Flight, params: Sequence[torch.Tensor], fresh: bool) -> None:
    """Fill the flight with this rank's gradients; with zeros unless they are `fresh`."""
    slots = flight.replica.arena.slots
    grads = [params[slot.index].grad if fresh else None for slot in slots]
    fill(
        flight,
        [
            grad.to_dense() if grad is not None and grad.layout is not torch.strided else grad
            for grad in grads
        ],
    )
    flight.used = [grad is not None for grad in grads]
    told = [float(fresh)] + [0.0] * len(params)
    for slot, grad in zip(slots, grads, strict=True):
        told[1 + slot.index] = float(grad is not None)
    flight.told.copy_(torch.tensor(told))


def evaluated(closure: Callable[[], Any] | None) -> Any:
    """Return the loss of step(closure), where the update is for later."""
    if closure is None:
        return None
    with torch.enable_grad():
        return closure()


def step_with(
    flight: Flight, factor: float, optimizer: torch.optim.Optimizer, params: Sequence[torch.Tensor]
) -> None:
    """Update the parameters with `factor` times the gradients that have arrived.

    p.grad is this rank's own before and after.
    """
    own = [param.grad for param in params]
    if factor != 1:
        for flat in flight.flats.values():
            flat.mul_(factor)
    for param in params:
        param.grad = None
    used = (flight.told[1:] > 0).tolist()
    for slot, view in zip(flight.replica.arena.slots, flight.views, strict=True):
        if used[slot.index]:
            param = params[slot.index]
            param.grad = view.to(param.dtype)
    try:
        optimizer.step()
    finally:
        for param, grad in zip(params, own, strict=True):
            param.grad = grad


def finish(replica: Replica) -> None:
    """Return when devices have done what this thread has given them: another one goes on."""
    for flat in replica.arena.flats.values():
        if flat.device.type != "cpu":
            torch.get_device_module(flat.device).synchronize(flat.device)
