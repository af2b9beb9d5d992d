"""Warns when a program ends within a round of local steps. All of it is local.

A check is due from a step that leaves the replicas apart until the next synchronization or load.
`averaged_model()` ends it too, once the program has read the model's state in such a block: it
need not do so in the last one, because it may keep only its best model. A check outlives its
optimizer.
"""

import atexit
import os
import sys
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache

from torch.jit import ScriptModule
from torch.nn import Module

from mpitrain.gradients import left_behind
from mpitrain.runtime.preemption.signals import is_stopping
from mpitrain.utils.user_code import warn

_due: dict[ExitCheck, str] = {}  # with the program's name for what has `synchronize()`


class ExitCheck:
    """The check of one method. It does nothing until `enable`."""

    def __init__(self, model: Module) -> None:
        self._model = weakref.ref(model)
        self._owner = ""
        self._reads_average = False
        note_equal(model)  # a new method begins with equal replicas

    def enable(self, owner: str) -> None:
        self._owner = owner
        _register()

    def disable(self) -> None:
        """For an adapter that ends the last round itself, or a model that is thrown away."""
        self._owner = ""
        self.clear()

    def set_due(self, replicas_differ: bool) -> None:
        if replicas_differ and self._owner:
            _due[self] = self._owner
        else:
            self.clear()

    def clear(self) -> None:
        _due.pop(self, None)

    @contextmanager
    def watching_reads(self) -> Iterator[None]:
        """Note whether the block, in which the model holds the mean, saves or copies it."""
        with ExitStack() as hooks:
            # A read of the model, of a wrapper or of a part reaches a module without children.
            modules = self._modules() if self._owner and not self._reads_average else []
            for leaf in [module for module in modules if not list(module.children())]:
                self._reads_average |= isinstance(leaf, ScriptModule)  # it takes no hook
                hooks.callback(left_behind.on_read(leaf, self._note_read).remove)
            if self._reads_average:
                self.clear()
            yield

    def _note_read(self, *_: object) -> None:
        self._reads_average = True
        self.clear()

    def _modules(self) -> list[Module]:
        model = self._model()
        return [] if model is None else list(model.modules())


def note_equal(model: Module) -> None:
    """End the checks of `model`, which has got the same weights on all ranks."""
    for check in list(_due):
        if id(model) in map(id, check._modules()):
            check.clear()


@cache
def _register() -> None:
    atexit.register(warn_if_due)
    os.register_at_fork(after_in_child=_due.clear)


def warn_if_due() -> None:
    """Warn once, whatever the number of methods, unless the program has failed or was stopped."""
    if not _due or hasattr(sys, "last_value") or is_stopping():
        return
    warn(
        "the program has ended within a round of local steps, so its ranks hold different models: "
        f"call {min(_due.values())}.synchronize() on all ranks after the last step, before you "
        "save or export the model",
        stacklevel=2,  # no line of the program is left to name, and ours would not help
    )
