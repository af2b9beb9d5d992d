"""Touched: in debug mode, what touches a parameter under way waits for it, and a warning names it.

Two modes of torch, in the thread that makes the optimizer and from then on, see every call: one the
functions that a program calls (`awaited` lets them wait anyway), the other the operators below
them, by the memory that they touch: a `p.detach()` taken before the step, which nothing else asks.
A module's wait for its own parameters is as it should be and not told. Slow; torch.compile leaves
code alone while the modes are there.
"""

from bisect import bisect_left, bisect_right
from itertools import accumulate
from operator import itemgetter

import torch
from torch.nn import Parameter
from torch.overrides import TorchFunctionMode

from mpitrain.utils import gpu_threads
from mpitrain.utils.flatten import extent_of
from mpitrain.utils.torch_compat import (
    TorchDispatchMode,
    top_dispatch_mode,
    top_function_mode,
    tree_leaves,
)
from mpitrain.utils.user_code import warn


class Touched:
    """The two modes, for parameters of these names; local, and only in debug mode."""

    def __init__(self, params, names):
        self._names = dict(zip(map(id, params), names, strict=True))
        self.watch(())
        self._told = set()
        self._modes = _Functions(self), _Operators(self)
        for mode in self._modes:
            mode.__enter__()

    def watch(self, waiters):
        """Look at the parameters that `waiters` bring, from now on these."""
        spans = [(*_memory(param), param, waiter)  # first byte, last byte + 1
                 for waiter in waiters for param in waiter.every if param.numel()]
        self._waiters, self._spans = waiters, sorted(spans, key=itemgetter(0))
        self._reach = list(accumulate(map(itemgetter(1), self._spans), max))  # spans may overlap
        self._by_id = {id(param): (param, waiter) for _, _, param, waiter in spans}

    def detach(self):
        """Look at nothing. The modes are left where others have been entered since."""
        self.watch(())
        for mode, top in zip(self._modes, (top_function_mode(), top_dispatch_mode()),
                             strict=True):
            if mode is top:
                mode.__exit__(None, None, None)

    def by_object(self, values):
        """Return the (parameter, waiter) under way that are among `values`."""
        found = filter(None, map(self._by_id.get, map(id, tree_leaves(values))))
        return [(param, waiter) for param, waiter in found if waiter.under_way]

    def by_memory(self, values):
        """Return the (parameter, waiter) under way whose memory is that of some of `values`."""
        if gpu_threads.is_transferring() or not any(waiter.under_way for waiter in self._waiters):
            return []
        places = [_memory(leaf) for leaf in tree_leaves(values)
                  if type(leaf) in (torch.Tensor, Parameter) and _readable(leaf)]
        return [(param, waiter) for first, last in places
                for _, hi, param, waiter in self._spans[
                    bisect_right(self._reach, first):
                    bisect_left(self._spans, last, key=itemgetter(0))]
                if first < hi and waiter.under_way]

    def tell(self, what, params):
        """Warn that `what` has touched `params`, once for each."""
        for param in params:
            name = self._names[id(param)]
            if (what, name) not in self._told:
                self._told.add((what, name))
                warn(f"{what} touched parameter {name!r}, whose update was in flight, and "
                     "waited for it: the result is correct, but nothing overlaps; call "
                     "optimizer.synchronize() first if that is intended", stacklevel=4)


class _Functions(TorchFunctionMode):
    def __init__(self, touched):
        super().__init__()
        self._touched = touched

    def __torch_function__(self, func, types, args=(), kwargs=None):
        before = self._touched.by_object((args, kwargs))
        result = func(*args, **(kwargs or {}))
        self._tell(func, [param for param, waiter in before if not waiter.under_way])
        return result

    def _tell(self, func, params):
        self._touched.tell(torch.overrides.resolve_name(func) or str(func), params)


class _Operators(TorchDispatchMode):
    def __init__(self, touched):
        super().__init__()
        self._touched = touched

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        found = self._touched.by_memory((args, kwargs))
        for _, waiter in found:
            waiter.wait()
        self._tell(func, [param for param, _ in found])
        return func(*args, **(kwargs or {}))

    def _tell(self, func, params):
        self._touched.tell(str(func), params)


def _readable(tensor):
    return tensor.layout is torch.strided and tensor.device.type != "meta" and tensor.numel()


def _memory(tensor):
    """Return the first byte of a tensor, and the one behind its last."""
    first = tensor.data_ptr()
    return first, first + extent_of(tensor) * tensor.element_size()
