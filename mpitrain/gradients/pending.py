"""Pending: what p.grad is while its value is not, or not on this rank.

It has the shape, dtype and device of the gradient and no memory. Whatever operator touches it goes
to its keeper, which gives the right answer or raises: never a wrong number, and never a None that
`clip_grad_norm_` would skip in silence. So does what asks for its memory, as a verb does; code in C
that does raises.
"""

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


def in_backward():
    """Say whether autograd is running on this thread."""
    return torch_compat.current_graph_task_id() != -1
