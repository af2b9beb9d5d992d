"""Finds out whether the program has hooks that run after a gradient is accumulated.

Such a hook may read or change the `p.grad` of any parameter, so no gradient may be moved into its
bucket before backward has ended. A hook of `register_hook` or `register_multi_grad_hook` gets its
gradients as arguments, and does not count.
"""

from collections.abc import Iterable
from functools import partial
from typing import Any

from torch.utils.hooks import RemovableHandle

from mpitrain.utils.torch_compat import current_autograd_node


class ProgramHooks:
    """Watches the parameters that mpitrain's post-accumulate-grad hooks `handles` are on.

    torch lists the hooks of an AccumulateGrad node only to one who adds another, which is too slow
    for every gradient. So after any new hook, a backward looks at its first node. It looks at all
    only if it is the first backward, or if the program is known to have hooks.
    """

    def __init__(self, handles: Iterable[RemovableHandle]) -> None:
        self._tables: list[Any] = [handle.hooks_dict_ref() for handle in handles]
        self._next_id = -1  # torch numbers all hooks; with this number next, none is new
        self._on_parameters = False
        self._on_nodes = False  # since the last call of `exist`

    def exist(self) -> bool:
        """Return whether there are any. Call it in the first hook of a backward."""
        next_id = RemovableHandle.next_id
        if next_id == self._next_id and not (self._on_parameters or self._on_nodes):
            return False
        crowded = (table for table in self._tables if len(table) > 1)
        hooks = (hook for table in crowded for hook in table.values())
        self._on_parameters = not all(map(_is_ours, hooks))
        self._next_id = next_id + self.look_at_node()
        on_nodes = self._on_nodes
        self._on_nodes = False
        return self._on_parameters or on_nodes

    def look_at_node(self) -> int:
        """Note whether the node that is running has hooks. Return how many this has numbered."""
        node = current_autograd_node()
        if node is None or self._on_nodes:
            return 0
        handle = node.register_hook(_do_nothing)
        self._on_nodes = len(handle.hooks_dict_ref()) > 1
        handle.remove()
        return 1


def _is_ours(hook: object) -> bool:
    function = hook.func if isinstance(hook, partial) else hook
    return str(getattr(function, "__module__", "")).startswith("mpitrain.")


def _do_nothing(*gradients: object) -> None:
    pass
