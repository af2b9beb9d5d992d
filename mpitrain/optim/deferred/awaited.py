"""Awaited: a parameter whose new values are on their way; whatever touches it waits for them first.

While it is under way the parameter's class is `Awaited`, which torch asks before it carries out any
function of it: in a module's forward, with or without grad, in an average after the step, in a
state dict, in a copy. The first touch waits and gives all parameters of the bucket their class
back, so a parameter at rest costs nothing. Shape, dtype and the like are answered without waiting.

A module's own parameters are awaited as it is called (`Watch`), which also covers what torch does
not ask about: C++ code, torch.func and compiled regions.

Known and accepted: a tensor that shares memory with a parameter, taken before the step (a cached
`p.detach()`), is not asked: call `optimizer.synchronize()` before reading it.
"""

import os
import threading

import torch
from torch.nn import Parameter

from mpitrain.gradients import left_behind
from mpitrain.utils import torch_compat
from mpitrain.utils.torch_compat import COMPILED_CALL, PARAMETERS

_waits = {}  # id of a parameter under way -> the Waiter that brings it, and holds it

_FREE = frozenset({*(getattr(torch.Tensor, name).__get__ for name in (
    "shape", "dtype", "device", "layout", "ndim", "requires_grad", "is_leaf", "grad", "grad_fn",
    "is_sparse", "is_cpu", "is_cuda", "is_meta", "is_quantized", "itemsize", "nbytes",
    "grad_dtype", *torch_compat.TENSOR_METADATA) if hasattr(torch.Tensor, name)),
    torch.Tensor.grad.__set__, torch.Tensor.requires_grad.__set__,
    torch.Tensor.size, torch.Tensor.dim, torch.Tensor.stride, torch.Tensor.numel,
    torch.Tensor.is_floating_point, torch.Tensor.is_complex, torch.Tensor.element_size,
    torch.Tensor.is_contiguous, torch.Tensor.requires_grad_, torch.Tensor.register_hook,
    torch.Tensor.register_post_accumulate_grad_hook, torch.is_floating_point, torch.is_complex})


# what moves a parameter to shared memory moves all that lie in one tensor with it
_MAY_MOVE = frozenset({torch.Tensor.share_memory_, torch.Tensor.data.__get__})


class Awaited(Parameter):
    """The class of a parameter that is on its way."""

    @classmethod
    def __torch_function__(cls, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if func in _FREE:
            with torch_compat.disable_torch_function():
                return func(*args, **kwargs)
        if func in _MAY_MOVE and (own := _waits.get(id(args[0]))):
            for waiter in own.beside:
                waiter.wait()
        _arrive((args, kwargs))
        return func(*args, **kwargs)

    def __deepcopy__(self, memo):
        _arrive(self)
        return self.__deepcopy__(memo)

    def __reduce_ex__(self, protocol):
        _arrive(self)
        return self.__reduce_ex__(protocol)


@torch_compat.disable_dynamo
def _arrive(values):
    for leaf in torch_compat.tree_leaves(values):
        if type(leaf) is not Awaited:
            continue
        if waiter := _waits.get(id(leaf)):
            waiter.wait()
        else:  # a new parameter, made by type(param)(values)
            leaf.__class__ = Parameter


def _wait_before_fork():
    """Bring all parameters that are under way: a forked worker could not receive them."""
    if threading.current_thread() is threading.main_thread():
        for waiter in list(_waits.values()):
            waiter.wait()


os.register_at_fork(before=_wait_before_fork)


class Waiter:
    """Brings the parameters of one bucket: arrive() is called once, by the first that needs one."""

    def __init__(self, params, arrive):
        self.every = params
        self._arrive = arrive
        self._plain = all(type(p) is Parameter for p in params)
        self.under_way = False
        self.beside = ()  # those of all buckets, once a Watch has them

    @torch_compat.disable_dynamo
    def send(self):
        """Let the parameters be awaited from here on, or wait if one is of a class of its own."""
        self.under_way = True
        if not self._plain:
            self.wait()
            return
        for param in self.every:
            _waits[id(param)] = self
            param.__class__ = Awaited

    @torch_compat.disable_dynamo
    def wait(self):
        """Return when the parameters are there."""
        if not self.under_way:
            return
        self.under_way = False
        for param in self.every:
            if type(param) is Awaited:
                param.__class__ = Parameter
            _waits.pop(id(param), None)
        with torch_compat.temporarily_clear_interpreter_stack():  # a transform may be under way
            self._arrive()


_COMPOSITES = (torch.nn.MultiheadAttention, torch.nn.TransformerEncoderLayer,
               torch.nn.TransformerDecoderLayer)  # they read their children's parameters


class Watch:
    """Awaits a module's own parameters as the module is called, from a hook on every module.

    Nobody is asked within compiled code, so a compiled module awaits all parameters below it, from
    outside. A compiled region around it that is no module (a compiled step) has no outside here:
    its parameters are awaited in step(), as soon as it is seen.

    A module's stream is added to `streams`, because another one may have awaited its bucket.
    """

    def __init__(self, model, waiters, streams):
        self._groups, self._handles = {}, []
        for waiter in waiters:
            waiter.beside = waiters
        waiters = {param: waiter for waiter in waiters for param in waiter.every}
        for module in model.modules():
            below = _waiters_of(module, waiters, recurse=True)
            if below:
                whole = isinstance(module, _COMPOSITES) or torch_compat.is_compiled(module)
                own = _waiters_of(module, waiters, recurse=whole)
                group = self._groups[module] = _Group(below, streams)
                group.at_once = isinstance(module, torch.jit.ScriptModule)  # it runs no hooks
                self._handles.append(left_behind.before(module, *_pre_hooks(own, group)))

    def detach(self):
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()
        for module in self._groups:
            compiled = module.__dict__.get(COMPILED_CALL)
            if isinstance(compiled, _FromOutside):
                setattr(module, COMPILED_CALL, compiled.call)

    def send(self):
        """Note that parameters are under way again."""
        for module, group in self._groups.items():
            compiled = module.__dict__.get(COMPILED_CALL)  # by module.compile()
            if compiled is not None and not isinstance(compiled, _FromOutside):
                setattr(module, COMPILED_CALL, _FromOutside(compiled, group))
            if group.at_once:
                group.wait()
            elif table := getattr(module, PARAMETERS):
                _change(table)


class _Group:
    """The waiters of all parameters below a module."""

    def __init__(self, waiters, streams):
        self._waiters, self.streams = waiters, streams
        self.at_once = False  # awaited in step(): compiled code of an unknown region reads them

        @torch.compiler.assume_constant_result
        def trace():
            """Called once, by the compiler, as it follows a call of the module."""
            if any(waiter.under_way for waiter in waiters):
                self.at_once = True
                with torch_compat.not_compiling():
                    self.wait()
            return True
        self.trace = trace

    @torch_compat.disable_dynamo
    def wait(self):
        self.streams.add(*self.streams.by_device)
        for waiter in self._waiters:
            waiter.wait()


def _change(table):
    """Leave `table` as it is, but changed: for what torch 2.10 and 2.11 have compiled already."""
    table[""] = None
    del table[""]


class _FromOutside:
    """The compiled call of a module, which awaits all parameters below the module first."""

    def __init__(self, call, group):
        self.call = call
        self._group = group

    def __call__(self, *args, **kwargs):
        if not torch.compiler.is_compiling():
            self._group.wait()
        return self.call(*args, **kwargs)


def _waiters_of(module, waiters, recurse):
    found = (waiters.get(param) for param in module.parameters(recurse))
    return list(dict.fromkeys(waiter for waiter in found if waiter is not None))


def _pre_hooks(own, group):
    """Return what a module calls first, and what is called beside compiled code."""
    def await_parameters(module, args):
        if torch.compiler.is_compiling():
            group.trace()
            return
        if devices := group.streams.by_device:
            group.streams.add(*devices)
        for waiter in own:
            if waiter.under_way:
                waiter.wait()
    return await_parameters, lambda module, args: group.wait()
