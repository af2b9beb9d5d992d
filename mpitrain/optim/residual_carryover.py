"""Debts: what compressors owe to a model, where another method goes on that would not pay it.

Error feedback adds what it has not sent to the next message. If no such message follows, for local
steps begin, or a checkpoint is loaded into another method, each rank adds it to its own next step:

    gradients   to the next gradient that a parameter has, in backward, so that both are clipped
    moves       to the parameters, as if this rank had moved them

Nothing is sent for that. The mean over the ranks, which is what all lack, so comes to the model.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any
from weakref import WeakMethod

import torch
from torch.autograd.graph import get_gradient_edge

Key = tuple[str, int]  # what is owed, and the number of the parameter
Rest = dict[tuple[str, str], dict[int, torch.Tensor]]  # by what it is, the note, the parameter
WORDS = {
    "factor": "low-rank factors (compressor='power_sgd' keeps them)",
    "momentum": "momentum of gradients (compressor='dgc' keeps it)",
    "outer momentum": "outer momentum (synchronizer='diloco' keeps it)",
    "": "residuals (a compressor with error feedback, such as 'top_k', keeps them)",
}
NOTHING = torch.empty(0, device="cpu")  # in the place of what this rank has paid


class Debts:
    """Those of one rank to `params`. scale(): by what losses are multiplied."""

    def __init__(self, params: Sequence[torch.Tensor], scale: Callable[[], float]) -> None:
        self._params, self._scale = params, scale
        self._owed: dict[Key, torch.Tensor] = {}
        self._open: set[Key] = set()  # those that this rank has not paid
        self._added: set[Key] = set()  # those in gradients of the step that is being made
        self._nodes: dict[Key, Any] = {}  # of autograd, which adds to p.grad there

    def take(self, what: str, owed: Mapping[int, torch.Tensor]) -> None:
        """Owe this from here on: {number of the parameter: as many numbers}. Alike on all ranks."""
        found = {(what, index): tensor for index, tensor in owed.items()}
        self._owed |= found
        self._owe(found)

    def clear(self) -> None:
        """Owe nothing."""
        self._owed, self._open, self._nodes = {}, set(), {}
        self.drop()

    def drop(self) -> None:
        """The gradients are cleared, perhaps without a step. Local."""
        self._added.clear()

    def update(self, step: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Return step(closure), which updates the parameters, with the payments of this step."""
        if not self._open:
            return step

        def paid(closure: Any) -> Any:
            for what, index in [key for key in self._open if key[0] == "moves"]:
                with torch.no_grad():
                    param = self._params[index]
                    param.add_(self._owed[what, index].to(param.device))
                self._added.add((what, index))
            result = step(closure)
            for key in self._added & self._open:
                self._owed[key] = NOTHING
                self._open.discard(key)
                self._nodes.pop(key, None)
            self.drop()
            return result

        return paid

    def _owe(self, keys: Iterable[Key]) -> None:
        """These are to be paid, too."""
        self._open |= set(keys)
        for key in self._open - self._nodes.keys():
            if key[0] == "gradients":
                self._nodes[key] = _before(self._params[key[1]], WeakMethod(self._add), key)

    def _add(self, key: Key, grad: torch.Tensor) -> torch.Tensor | None:
        """Return a gradient with what is owed, None if nothing is to be added."""
        there = key in self._added and self._params[key[1]].grad is not None
        if there or key not in self._open or grad.layout is not torch.strided:
            return None
        self._added.add(key)
        return torch.add(grad, self._owed[key].to(grad), alpha=self._scale())

    def level(self, mean: Callable[[torch.Tensor], None]) -> None:
        """Let every rank owe the mean of what the ranks do. Collective.

        mean(flat): make a flat tensor the mean over the ranks, in place.
        """
        for key in sorted(self._owed):
            param, owed = self._params[key[1]], self._owed.pop(key)
            wide = torch.promote_types(param.dtype, torch.float32)
            flat = torch.zeros(param.numel(), dtype=wide, device=param.device)
            if owed is not NOTHING:
                flat.copy_(owed.reshape(-1))
            mean(flat)
            if flat.any():
                self._owed[key] = flat.view(param.shape)
        self._open = set()
        self._owe(self._owed)

    def named(self, names: Sequence[str]) -> dict[str, dict[str, torch.Tensor]]:
        """Return {what: {name of the parameter: what is owed}}, after `level`. Local."""
        found: dict[str, dict[str, torch.Tensor]] = {}
        for what, index in self._open:
            found.setdefault(what, {})[names[index]] = self._owed[what, index]
        return found


def _before(param: torch.Tensor, change: WeakMethod[Any], key: Key) -> Any:
    """Let change(key, grad) have each gradient before it is added to p.grad; return who asks it.

    While that is held. A hook on the parameter would meet those of torch.autograd.grad, too.
    """
    trained = param.requires_grad
    node = get_gradient_edge(param.requires_grad_(True)).node
    param.requires_grad_(trained)

    def asked(grads: tuple[torch.Tensor | None, ...]) -> Any:
        call, (grad,) = change(), grads
        changed = call(key, grad) if call is not None and grad is not None else None
        return None if changed is None else (changed,)

    node.register_prehook(asked)
    return node


def parted(
    held: Mapping[str, Mapping[str, torch.Tensor]],
    names: Sequence[str],
    goes_on: Callable[[str, str, int], bool],
) -> tuple[dict[str, dict[str, Any]], Rest]:
    """Part what a checkpoint holds: (what a method goes on with, the rest that is not zero). Pure.

    held: {what: {name: tensor}}, as `Kept.named` and `Notes.named` have the names of `names`.
    goes_on(what, note, number of the parameter): whether the method does.
    """
    numbers = {name: number for number, name in enumerate(names)}
    fits: dict[str, dict[str, Any]] = {}
    rest: Rest = {}
    for what, tensors in held.items():
        fits[what] = {}
        for key, tensor in tensors.items():
            note, _, name = key[1:].partition(":") if key.startswith(":") else ("", "", key)
            if name not in numbers or goes_on(what, note, numbers[name]):
                fits[what][key] = tensor
            elif tensor.any():
                rest.setdefault((what, note), {})[numbers[name]] = tensor
    return fits, rest


def told(rest: Rest) -> list[str]:
    """Return in words what that is, and what would keep it."""
    return sorted({WORDS.get(note or what, WORDS[""]) for what, note in rest})
