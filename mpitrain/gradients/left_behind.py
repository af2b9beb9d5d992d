"""Hooks that stay with their module: a copy, a pickle or a script of the module has none of them.

What is saved must load where mpitrain is not installed, and TorchScript cannot compile our hooks.
So while a module has such a hook it also has methods of its own, by which Python asks for what
is copied or pickled, and torch.jit.script for what it is to compile: the module without them.
A module that is scripted already takes no hooks, so ours are never called for it.

torch.compile(module) compiles the module's forward and calls its hooks beside it. There the
compiler would take each hook for a program of its own, and what a hook looked at once for constant:
so it is told to leave them alone. Where a module is called within compiled code, its hooks are
compiled with it.
"""

from collections import OrderedDict
from functools import partial
from weakref import ref

import torch

from mpitrain.utils import torch_compat
from mpitrain.utils.torch_compat import disable_dynamo, eval_frame_callback, skip_code

_HOOKS = (*torch_compat.FORWARD_HOOKS, torch_compat.STATE_DICT_HOOKS,
          torch_compat.STATE_DICT_POST_HOOKS)


def before(module, function, beside=None):
    """Call function(module, args) before each forward of `module`; return a handle to remove it.

    beside: what is called instead where the hook runs beside compiled code, and before the module
    is scripted; `function`, if None.
    """
    return _Handle(module, module.register_forward_pre_hook, _Hook(function, beside))


def after(module, function):
    """Call function(module, args, output) after each forward; return a handle to remove it."""
    return _Handle(module, module.register_forward_hook, _Hook(function))


def on_read(module, function):
    """Call function(module, ...) before `module` is saved, copied or scripted; return a handle."""
    return _Handle(module, module.register_state_dict_pre_hook, _Hook(function, function))


def on_state_dict(module, function):
    """Call function(module, entries, prefix, ...) after each state_dict(); return a handle."""
    return _Handle(module, module.register_state_dict_post_hook, _Hook(function))


class LeftBehind:
    """A hook that does nothing. Models pickled whole by the first release refer to this name."""

    def __call__(self, *args):
        return None


class _Handle:
    def __init__(self, module, register, hook):
        self._module, self._handle = ref(module), None  # a finalizer may hold the handle
        if isinstance(module, torch.jit.ScriptModule):
            return
        self._handle = register(hook)
        for name, method in _METHODS.items():
            if method is _scriptable or hasattr(type(module), name):
                module.__dict__[name] = partial(method, ref(module))

    def remove(self):
        if self._handle is None or (module := self._module()) is None:
            return
        self._handle.remove()
        if not any(_ours(module)):
            for name in _METHODS:
                module.__dict__.pop(name, None)


class _Hook:
    """Calls `function`, or `beside`, see `before`."""

    def __init__(self, function, beside=None):
        skip_code(_Hook.__call__.__code__)
        self._function = function
        self.beside = beside

    def __call__(self, *args):
        if torch.compiler.is_compiling() or eval_frame_callback() in (None, False):
            return self._function(*args)
        return _uncompiled(self.beside or self._function, args)


@disable_dynamo
def _uncompiled(function, args):
    return function(*args)


def _ours(module, names=_HOOKS):
    return [hook for name in names for hook in module.__dict__[name].values()
            if type(hook) is _Hook]


def _attributes(module):
    """Return the module's attributes without our hooks and methods."""
    state = {name: value for name, value in vars(module).items() if name not in _METHODS}
    for name in _HOOKS:
        state[name] = OrderedDict((number, hook) for number, hook in state[name].items()
                                  if type(hook) is not _Hook)
    return state


def _without_hooks(name, module, *args):
    """Call the method `name` of the module's class, which may read `__dict__` in any way."""
    module = module()
    for hook in _ours(module, [torch_compat.STATE_DICT_HOOKS]):
        hook(module)
    attributes = vars(module)
    object.__setattr__(module, "__dict__", _attributes(module))
    try:
        return getattr(module, name)(*args)
    finally:  # keep what the method has set on the module, or deleted from it
        ours = {key: attributes[key] for key in attributes.keys() & {*_HOOKS, *_METHODS}}
        changed = vars(module) | ours
        attributes.clear()
        attributes.update(changed)
        object.__setattr__(module, "__dict__", attributes)


def _scriptable(module):
    """Return a module of the same parameters for torch.jit.script to compile."""
    module = module()
    for hook in _ours(module):
        if hook.beside is not None:
            hook.beside(module, ())
    plain = object.__new__(type(module))  # copy.copy would refuse a parametrized module
    vars(plain).update(_attributes(module))
    children = torch_compat.CHILDREN
    vars(plain)[children] = dict(vars(plain)[children])  # torch puts what it compiles there
    own = getattr(plain, "__prepare_scriptable__", None)
    return plain if own is None else own()


_METHODS = {name: partial(_without_hooks, name)
            for name in ("__getstate__", "__reduce_ex__", "__deepcopy__")}
_METHODS["__prepare_scriptable__"] = _scriptable
