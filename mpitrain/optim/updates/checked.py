"""Proven: updates in parts only for an optimizer that has shown that it may be updated so.

Before the first step, before steps 2, 4, 8 and so on, after a change of buckets, after a load, when
a hyper-parameter is switched on and when two parameters come to share memory, the optimizer is
tried on copies of some parameters as they are then (`proof`), and nothing is updated before. As
soon as it fails on some rank, all ranks go on with its own step on all parameters, what wait_free
does, from the same parameters and state, and a warning says why.
"""

import warnings
from typing import Any

from mpitrain.errors import UsageError
from mpitrain.optim.updates.lasting import Lasting
from mpitrain.optim.updates.shardability import (
    Traits,
    Unproven,
    meet,
    objection,
    places_of,
    prove,
    switches,
)
from mpitrain.optim.updates.twin import options_of
from mpitrain.optim.updates.whole import Whole

REHEARSAL, REPEAT = 12, 3  # steps of the first proof: past warm-ups and every fifth or tenth step


class Proven:
    """The update in parts of a schedule for as long as it is proven; see the module.

    parts: the update. schedule: its name, for the warning.
    """

    def __init__(self, parts: Lasting, schedule: str, comm: Any) -> None:
        self._now: Any = parts  # a Lasting, or a Whole
        self._schedule = schedule
        self._comm = comm
        self._steps = 0
        self._places: list[int] = []  # where the parameters lie
        self._tried: Any = None  # the switches as they were when it was tried; None: try again
        reason = objection(parts.inner)
        if reason is not None:
            self._give_up(reason)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._now, name)  # state, state_dict, traits: of what is in charge

    @property
    def replaced(self) -> bool:
        """Whether the optimizer's own step has taken the place of updates in parts."""
        return isinstance(self._now, Whole)

    @property
    def state(self) -> Any:
        """The optimizer's state by parameter."""
        return self._now.state

    @state.setter
    def state(self, state: Any) -> None:
        self._now.state = state

    def step(self, closure: Any = None) -> Any:
        """Update all parameters, or begin to. Collective."""
        parts = self._now
        if isinstance(parts, Lasting):
            if closure is not None:
                raise UsageError(
                    "this schedule takes no closure: it updates piece by piece; "
                    "choose schedule='wait_free'"
                )
            parts.ready()
            self._steps += 1
            on = switches(options_of(parts.inner))
            if (
                self._tried != on
                or parts.outdated
                or self._steps & (self._steps - 1) == 0
                or self._tied(parts)
            ):
                self._try(parts)
                self._tried = on
        return self._now.step(closure)

    def _tied(self, parts: Lasting) -> bool:
        """Say whether a program has just let two parameters share memory. Local."""
        before, self._places = self._places, places_of(parts.gradients.params)
        return before != self._places and meet(self._places)

    def load_state_dict(self, state_dict: Any) -> None:
        """Load a plain torch state dict. Local."""
        self._now.load_state_dict(state_dict)
        self._tried = None

    def synchronize(self, gradients: bool = True) -> None:
        """Return when parameters, and gradients if asked for, are readable. Collective."""
        self._now.synchronize(gradients)

    def clip_grad_norm_(self, max_norm: float, norm_type: float) -> Any:
        """Scale the gradients to a norm of at most `max_norm`; return the norm before."""
        return self._now.clip_grad_norm_(max_norm, norm_type)

    def detach(self) -> None:
        """Remove the hooks from the model, whose parameters are there when it returns. Local."""
        self._now.detach()

    def _try(self, parts: Lasting) -> None:
        """Let the optimizer show that it may go on in parts; all ranks decide alike. Collective."""
        found: Traits | str | None = objection(parts.inner)
        try:
            first, examples = self._steps == 1, parts.examples()
            found = found or prove(parts.inner, examples, REHEARSAL if first else REPEAT, first)
        except Unproven as error:
            found = str(error)
        everywhere = self._comm.all_gather_object(found)
        refused = [one for one in everywhere if isinstance(one, str)]
        reason = (
            refused[0]
            if refused
            else parts.accept(Traits(*(all(trait) for trait in zip(*everywhere, strict=True))))
        )
        if reason is not None:
            self._give_up(reason)

    def _give_up(self, reason: str) -> None:
        """Go on with the optimizer's own step. Collective, once there was a step."""
        parts = self._now
        if self._comm.rank == 0:
            since = f" from step {self._steps} on" if self._steps > 1 else ""
            warnings.warn(
                f"{type(parts.inner).__name__} {reason}: schedule={self._schedule!r} "
                f"updates as 'wait_free' does{since}, all parameters at step()",
                stacklevel=6 if self._steps else 5,
            )  # the program's line
        parts.dissolve()
        self._now = Whole(parts.inner, parts.gradients)
