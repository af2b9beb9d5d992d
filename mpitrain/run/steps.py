"""Counts the optimizer's steps through torch's step hooks, and knows when no gradient is pending.

The loop is *at rest* once the program has stepped after its last batch, or its GradScaler has
skipped that step. Only then does a checkpoint, which holds no gradients, resume exactly.
"""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from mpitrain.utils.torch_compat import never_compile, scaler_states

LEAST_IDLE_BATCHES = 64


class StepCounter:
    """Counts the steps of the busiest of `optimizers` in each batch. All calls are local.

    Attributes:
        step: The steps of the whole run.
        is_at_rest: As of the last `end_batch`.
        pending_batches: Those since the loop was last at rest, with the one that the program holds.
    """

    def __init__(self, optimizers: Sequence[Any], scaler: Any) -> None:
        self._optimizers = optimizers
        self._scaler = scaler if scaler and scaler.is_enabled() else None
        self._most_batches = 0  # of one step
        self._stepping: Any = None  # the hooks run twice if a subclass calls its parent's `step`
        self._calls: dict[int, int] = {}  # by the optimizer's id, since the last `end_batch`
        self.reset(0)

    def reset(self, step: int) -> None:
        self.step = self._step_before = step
        self.is_at_rest = True
        self.pending_batches = 0
        self._partial_steps = 0  # since all optimizers have stepped in one batch
        self._calls.clear()
        self._scaler_states = self._scaler and scaler_states(self._scaler)

    def attach(self, before: Callable[[], None], after: Callable[[], None]) -> ExitStack:
        """Count until the result is closed, and call the two functions around each step."""

        def before_step(optimizer: Any, *_: object) -> None:
            self._stepping = optimizer
            before()

        def after_step(optimizer: Any, *_: object) -> None:
            if self._stepping is optimizer:
                self._stepping = None
                calls = self._calls[id(optimizer)] = self._calls.get(id(optimizer), 0) + 1
                self.step = max(self.step, self._step_before + calls)
                after()

        hooks = ExitStack()
        for optimizer in self._optimizers:
            hooks.callback(optimizer.register_step_pre_hook(never_compile(before_step)).remove)
            hooks.callback(optimizer.register_step_post_hook(never_compile(after_step)).remove)
        return hooks

    @property
    def has_stepped(self) -> bool:
        """Whether the program has stepped since the last `end_batch`."""
        return self.step != self._step_before

    @property
    def is_scaler_updated(self) -> bool:
        """Whether the GradScaler, if there is one, was updated since the last `end_batch`."""
        return self._scaler is None or scaler_states(self._scaler) is not self._scaler_states

    @property
    def is_idle(self) -> bool:
        """Whether the batches without a step are too many for an accumulation."""
        return self.pending_batches > max(LEAST_IDLE_BATCHES, 2 * self._most_batches)

    @property
    def awaits_other_optimizers(self) -> bool:
        """Whether one has not stepped with the others, and so may hold gradients.

        False if that has lasted too long for an accumulation: they may take turns.
        """
        return 0 < self._partial_steps <= LEAST_IDLE_BATCHES

    def end_batch(self) -> bool:
        """Note that the program has given control back, and return `is_at_rest`."""
        has_ended_step = bool(self._calls)
        if self._scaler is not None:  # `update` replaces these states, also after a skipped step
            before, self._scaler_states = self._scaler_states, scaler_states(self._scaler)
            has_ended_step |= self._scaler_states is not before
        if has_ended_step:
            self._most_batches = max(self._most_batches, self.pending_batches)
            self._step_before, self.pending_batches = self.step, 0
            is_partial = 0 < len(self._calls) < len(self._optimizers)
            self._partial_steps = self._partial_steps + 1 if is_partial else 0
            self._calls.clear()
        self.is_at_rest = not self.pending_batches
        return self.is_at_rest
