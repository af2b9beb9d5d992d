"""Tells what a loop over a Sampler is for: training, an evaluation or a peek.

A program *trains* if it runs a backward pass or an optimizer step. A Sampler is known to serve
training once that has happened between two batches of one loop. Its loops are then never refused.

    peek         An unfinished loop of a few batches, after which the program has not trained. The
                 next loop yields these batches again.
    evaluation   A whole loop without training that runs under `no_grad`, or that follows training
                 on another Sampler. It raises if it leaves out samples.

Training without autograd and without a torch optimizer looks like these. So only MAX_PEEKED batches
are ever yielded again, and `drop_last=True` turns the refusal off.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import threading

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from mpitrain.runtime import steps
from mpitrain.utils import torch_compat

MAX_PEEKED = 8  # batches, until the program trains
_lock = threading.Lock()
_plain_steps = 0  # of torch's optimizers
_probes = 0  # backward passes of `_count_backward_passes`
_training_batches = 0  # that all Samplers have yielded


class NextLoop(enum.Enum):
    """Where the loop begins that follows an unfinished one."""

    REPEATS = enum.auto()
    CONTINUES = enum.auto()
    BEGINS_EPOCH = enum.auto()


def count_training() -> tuple[int, int]:
    """Return a value that changes when this process trains."""
    _watch_optimizers()
    return _count_backward_passes(), steps.made + _plain_steps


@functools.cache
def _watch_optimizers() -> None:
    def count(*_: object) -> None:
        global _plain_steps
        # A DistributedOptimizer may step its inner optimizer later, even during an evaluation.
        if torch.is_grad_enabled() or not steps.made:
            _plain_steps += 1

    register_optimizer_step_post_hook(torch_compat.never_compile(count))


def _count_backward_passes() -> int:
    """Autograd numbers its passes, and shows the number only to a hook within one."""
    global _probes
    numbers = []
    # Autograd refuses to run within a functorch transform, and in some forked processes.
    with _lock, torch.inference_mode(False), torch.enable_grad(), contextlib.suppress(RuntimeError):
        leaf = torch.zeros((), device="cpu", requires_grad=True)
        leaf.register_hook(lambda _: numbers.append(torch_compat.current_graph_task_id()))
        torch.autograd.backward(leaf)
        _probes += 1
        return int(numbers[0]) - _probes
    return 0


class Usage:
    """What the loops over one Sampler have shown so far."""

    def __init__(self) -> None:
        self.trains = False
        self._draws = 0  # consecutive short loops, after each of which the program trained
        self._peeked = 0  # batches that were yielded again since the program last trained
        self._training: tuple[int, int] | None = None  # `count_training` when the last loop began
        self._had_grad = True  # whether grad mode was on then
        self._has_evaluated = False  # a whole loop has run without training
        self._others = _training_batches  # at the end of the last whole loop
        self._idle_loops = 0  # whole loops without training, each after training on other data

    def begin(self) -> None:
        """Note the start of a loop."""
        self._training, self._had_grad = count_training(), torch.is_grad_enabled()

    def note_batch(self) -> None:
        """Note that the loop asks for a batch."""
        global _training_batches
        if not self.trains and self._training is not None:
            self.trains = self._has_trained()
        _training_batches += self.trains

    def note_end(self) -> int:
        """Note the end of a loop; return how many loops so far looked like validations."""
        self.note_batch()
        self._draws = self._peeked = 0
        self._has_evaluated |= not self.trains
        self._idle_loops += not self.trains and self._others != _training_batches
        self._others = _training_batches
        return self._idle_loops

    def is_peek(self, batches: int) -> bool:
        """Return whether the last loop, unfinished after so many batches, is a peek so far."""
        if self._draws or self._peeked + batches > MAX_PEEKED:
            return False
        if self._peeked and not self._had_grad:  # single batches, as for an estimate of the loss
            return False
        return not self._has_trained()

    def leave_unfinished(self, batches: int) -> NextLoop:
        """Note that a new loop follows one that was left after so many batches."""
        if self.is_peek(batches):
            self._peeked += batches
            return NextLoop.REPEATS
        if not self._has_trained():
            return NextLoop.CONTINUES
        self._peeked = 0
        self._draws = self._draws + 1 if batches <= MAX_PEEKED else 0
        if torch.is_grad_enabled():
            self.trains |= self._draws > 1 and self._had_grad
            return NextLoop.CONTINUES
        draws_without_grad = batches == 1 and not (self._had_grad or self._has_evaluated)
        return NextLoop.CONTINUES if self.trains or draws_without_grad else NextLoop.BEGINS_EPOCH

    def leave_finished(self) -> None:
        """Note that a new loop follows one that has read its epoch to the end."""
        if self._peeked and self._has_trained():
            self._peeked = 0

    def _has_trained(self) -> bool:
        return self._training != count_training()
