"""Pending: what p.grad is while its value is not, or not on this rank.

It has the shape, dtype and device of the gradient and no memory. Whatever operator touches it goes
to its keeper, which gives the right answer or raises: never a wrong number, and never a None that
`clip_grad_norm_` would skip in silence. So does what asks for its memory, as a verb does; code in C
that does raises.
"""

import sys

import torch

from mpitrain.utils import torch_compat


class Pending(torch.Tensor):
    """Stands for the gradient of `slot`; keeper.touch(func, args, kwargs) answers for it."""

    @staticmethod
    def __new__(cls, slot, keeper):
        view = slot.view
        return torch_compat.wrapper_subclass(cls, view.shape, strides=view.stride(),
                                             dtype=view.dtype, device=view.device)

    def __init__(self, slot, keeper):
        self.slot = slot
        self.keeper = keeper
        self.extra = None  # what autograd has added to it since
        self.left = None   # once it is of an earlier pass: the value, or why there is none
        torch_compat.forbid_data_ptr(self)  # not an address of 0

    __torch_function__ = torch_compat.disabled_torch_function

    @classmethod
    @torch_compat.never_compile
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        pending = next(x for x in torch_compat.tree_leaves((args, kwargs))
                       if isinstance(x, Pending))
        return pending.keeper.touch(func, args, kwargs or {})

    def share_memory_(self):
        """Stay where it is: what lies beside it may be under way, and nobody is sent gradients."""
        return self

    def __repr__(self):
        return f"<pending gradient, {tuple(self.shape)}, {self.dtype}>"


def _of_memory(name):
    """Return a method that does on the mean what torch's would do without asking the keeper."""
    @torch_compat.never_compile
    def method(self, *args, **kwargs):
        return self.keeper.touch(getattr(torch.Tensor, name), (self, *args), kwargs)
    return method


# not untyped_storage(), which torch.compile asks for; its data_ptr() raises
for _name in ("data_ptr", "storage", "numpy", "tolist", "__array__", "__reduce_ex__", "__dlpack__"):
    setattr(Pending, _name, _of_memory(_name))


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


def in_backward():
    """Say whether autograd is running on this thread."""
    return torch_compat.current_graph_task_id() != -1
