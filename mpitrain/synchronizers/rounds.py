"""Rounds: what the optimizer asks of a synchronizer from step to step, and the simplest answer.

A round ends where the control word is read, so that a wish to save or to stop takes effect there.
In between nobody waits for all others. Whoever asks for one model of all ranks (`synchronize`, a
save) ends the round early, for everyone. Ranks that go their own ways: see `apart`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import torch


class Tools(NamedTuple):
    """What a synchronizer makes its Rounds of."""

    comm: Any  # the Communicator
    optimizer: torch.optim.Optimizer  # the wrapped one
    params: Sequence[torch.Tensor]  # all that it trains
    codes: dict[int, Any]  # {index: compressor} of those that do not travel dense
    buffers: Any  # those of the model, which follow
    meter: Any  # counts what is sent
    feed: Callable[[bool], None]  # say whether gradients are to travel to all ranks
    carry: Callable[[], Any]  # return a new transport for moves
    keep: Callable[[str, Any], None]  # take a Kept into checkpoints, by what it is
    lane: Callable[[str], Any]  # return a lane of the method's own. Collective
    companions: Any  # the schedulers and the scaler


class Rounds(Protocol):
    """What the optimizer asks from step to step."""

    stays: bool  # set where ranks must not begin to go their own ways: within `join`

    @property
    def local(self) -> bool:
        """Whether ranks go their own ways now: gradients do not travel to all."""

    @property
    def level(self) -> bool:
        """Whether all ranks have the same model now."""

    @property
    def uneven(self) -> bool:
        """Whether ranks train within `join`, and meet though some have no batch left."""

    @property
    def drift(self) -> float:
        """How far this rank was from the others at the last meeting, see `Traffic`."""

    @property
    def clerk(self) -> Any:
        """Who stands in for this rank where others go on without it, see `clerk`; or None."""

    @property
    def resumable(self) -> bool:
        """Whether `state` is complete now, without a synchronization first."""

    def begin(self) -> None:
        """The parameters are about to be updated. Local."""

    def step(self) -> bool:
        """They are: meet if that is due; return whether a round has ended. Collective."""

    def finish(self) -> None:
        """End the round now, if one is under way. Collective."""

    def join(self, word: Callable[[], Any]) -> contextlib.AbstractContextManager[Any]:
        """Return a context whose body may have another number of steps on each rank.

        word(): read the control word, in step with the others.
        """

    def state(self) -> dict[str, Any]:
        """Return what a checkpoint holds: plain values and tensors. Local."""

    def load(self, state: dict[str, Any]) -> None:
        """Go on from what `state` has returned. Local."""


class EveryStep:
    """Bulk synchronous: the gradients are the mean, and each step is a round."""

    stays = False
    local = False
    level = resumable = True
    uneven = False
    clerk = None
    drift = 0.0

    def begin(self) -> None:
        """Nothing is to be remembered."""

    def step(self) -> bool:
        """Nothing is left to do."""
        return True

    def finish(self) -> None:
        """Nothing is under way."""

    def join(self, word: Callable[[], Any]) -> contextlib.AbstractContextManager[Any]:
        """Nothing is to be done: see `mpitrain.optim.joining`, or there is one rank."""
        return contextlib.nullcontext()

    def state(self) -> dict[str, Any]:
        """Return nothing."""
        return {}

    def load(self, state: dict[str, Any]) -> None:
        """Take nothing."""
