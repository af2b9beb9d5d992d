"""Creates the `Pending` gradients of a deferred schedule, and reuses them between passes."""

import sys

import torch

from mpitrain.gradients.pending import Pending
from mpitrain.utils import torch_compat


@torch_compat.never_compile
def _answer(cls, func, types, args=(), kwargs=None):
    return cls.__torch_dispatch__(func, types, args, kwargs)


# What training loops do to gradients. At the first operator without a rule for a class like this,
# torch 2.13 loads DTensor to see whether it is one: 500 modules, 35 MB, a second of each rank.
for _name in ("zero_", "_foreach_zero_", "add_.Tensor", "mul_.Tensor", "div_.Tensor", "clamp_",
              "copy_", "_foreach_mul_.Tensor", "_foreach_clamp_min_.Scalar", "_foreach_norm.Scalar",
              "_amp_foreach_non_finite_check_and_unscale_", "linalg_vector_norm", "abs", "isnan",
              "mul.Tensor", "pow.Tensor_Scalar", "sum", "mean", "clone", "detach", "view",
              "_to_copy"):
    torch.library.register_torch_dispatch(f"aten::{_name}", Pending, _answer)


class StandIns(dict):
    """A Pending for each of `slots`, by the parameter's index, that serves in every pass.

    One that a program has kept, as it may keep any gradient, is of the pass that it was made in, or
    of a later one that adds to it, as autograd adds to what was kept.
    """

    def __init__(self, slots, keeper):
        super().__init__((slot.index, Pending(slot, keeper)) for slot in slots)
        self._alone = self._references()

    def renew(self, value_of):
        """Let kept ones be what value_of(slot) says, and make others in their place.

        For a new pass, before its gradients are written where the means are.
        """
        counts = self._references()
        if counts == self._alone:
            return
        for index, count, alone in zip(list(self), counts, self._alone, strict=True):
            pending = self[index]
            grad = pending.slot.param.grad
            if count > alone and type(grad) is not Pending and (
                    grad is None or not pending.slot.holds(grad)):
                pending.left = value_of(pending.slot)
                self[index] = Pending(pending.slot, pending.keeper)

    def _references(self):
        return [sys.getrefcount(pending) for pending in self.values()]
