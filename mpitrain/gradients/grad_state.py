"""Standing: what p.grad is, from one moment to the next. It is decided here, and nowhere else.

    None            cleared, or no rank had a gradient
     |  autograd
    its own         a tensor of autograd's; the arena's memory, where it adds to a mean there
     |  take        copied into the arena
    None            while the bucket travels: nobody can add to what is under way
     |  hand_out    the pass ends
    the mean        a new tensor of the arena's memory, lent to the program (`lent`), or
    pending         what stands for a mean under way (priority) or in pieces (dear): a keeper has it
     |  program
    anything        what the program puts there; the next pass takes it as it is

keeper: None, or who holds the means when p.grad does not. begin() precedes a pass, send(part) ->
Work submits, stand_in(slot) is what p.grad becomes, open(pending) is what p.grad was, or None;
complete() makes p.grad readable. `waits`: whether the end of backward waits for them.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

import torch

from mpitrain.gradients.pending import Pending

GRAPH = (
    "backward(create_graph=True): p.grad is the mean over the ranks and has no graph, so no "
    "gradient passes through what is computed from it; for a penalty on gradients take those "
    "of torch.autograd.grad(loss, parameters, create_graph=True)"
)


class Standing:
    """The p.grad of the parameters that have a slot in the arena."""

    def __init__(self) -> None:
        self.keeper: Any = None
        self.shared = False  # some p.grad may lie in the arena, and be added to there
        self.direct = False  # none does, nor is one pending, nor has it a graph: just copy them
        self.lacks = False  # this rank has no gradient for some slot of this pass

    def hold(self, keeper: Any) -> None:
        """Let `keeper` hold the means from the next pass on; None: p.grad does."""
        self.keeper = keeper

    def complete(self) -> None:
        """Make p.grad the mean wherever it only stands for one, and be done with the keeper."""
        if self.keeper is not None:
            self.keeper.complete()
            self.keeper = None

    def renew(self, lent: Any) -> None:
        """A backward begins, which will write to the arena: take back what is `lent` of it."""
        self.shared = lent.reclaim()
        self.direct = self.keeper is None and not (self.shared or torch.is_grad_enabled())

    def put(self, slot: Any, grad: Any) -> None:
        """Put `grad` into the slot's slice: as the whole, or added to what was taken before."""
        if type(grad) is Pending:
            grad = grad.keeper.open(grad)
            if grad is slot.view:  # the keeper's answer: the mean, where autograd has added to it
                return
            if grad is None:
                grad = torch.zeros_like(slot.view)
        elif self.shared and slot.holds(grad):
            return
        if grad.requires_grad:  # backward(create_graph=True)
            warnings.warn(GRAPH, stacklevel=2)
            grad = grad.detach()
        if grad.layout is not torch.strided:  # of a module that does not say so: made dense
            grad = grad.to_dense()
        if slot.taken:
            slot.view.add_(grad)
        else:
            slot.view.copy_(grad)

    def await_more(self, slot: Any) -> None:
        """Let autograd add to what was put into the slot: another gradient of it is to come."""
        slot.lend()
        self.shared, self.direct = True, False

    def take(self, slot: Any) -> None:
        """Take the gradient of a parameter that has not fired as often as expected."""
        grad = slot.param.grad
        if grad is None:
            slot.view.zero_()
            slot.used, self.lacks = False, True
        else:
            self.put(slot, grad)
        slot.taken = True
        slot.param.grad = None

    def hand_out(self, slots: Sequence[Any], used: Sequence[bool]) -> None:
        """Let p.grad be the mean; None where no rank had a gradient, as in one process."""
        if self.keeper is None:
            for slot in slots:
                if used[slot.index]:
                    slot.lend()
                else:
                    slot.param.grad = None
            return
        for slot in slots:
            if slot.carry is not None:
                slot.own.add_(slot.carry)
                slot.carry = None
            slot.param.grad = self.keeper.stand_in(slot) if used[slot.index] else None
