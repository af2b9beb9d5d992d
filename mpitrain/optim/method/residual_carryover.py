"""Applies error-feedback residuals that no later compressed message will carry.

That happens when local steps begin, or when a checkpoint is loaded with another compressor. Each
rank then adds its residuals to its own next step, so their mean reaches the model at no extra
message. "gradients" are added during backward, so that clipping sees them; "moves" (parameter
deltas) are added to the parameters.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import Node, get_gradient_edge
from torch.utils.hooks import RemovableHandle

from mpitrain.utils.torch_compat import never_compile

Key = tuple[str, int]  # (kind, parameter index)
State = dict[str, dict[str, Tensor]]  # {kind: {"NAME" or ":note:NAME": tensor}}
Unused = dict[tuple[str, str], dict[int, Tensor]]  # {(kind, note): {parameter index: tensor}}
DESCRIPTIONS = {
    "factor": "low-rank factors (compressor='power_sgd' keeps them)",
    "momentum": "momentum of gradients (compressor='dgc' keeps it)",
    "outer momentum": "outer momentum (synchronizer='diloco' keeps it)",
    "codec residuals": "residuals of the momentum (synchronizer='one_bit_adam' keeps them)",
    "replica weights": "the weights behind averaged_model() (the same mesh keeps them)",
    "": "residuals (a compressor with error feedback, such as 'top_k', keeps them)",
}
APPLIED = torch.empty(0, device="cpu")  # keeps the key, which `average` needs on all ranks


class ResidualCarryover:
    """The residuals that one rank has yet to apply to `params`. scale() is the loss scale."""

    def __init__(self, params: Sequence[Tensor], scale: Callable[[], float]) -> None:
        self._params = params
        self._scale = scale
        self._residuals: dict[Key, Tensor] = {}
        self.pending: set[Key] = set()
        self.added: set[Key] = set()  # to the current gradients, which zero_grad() may discard
        self._hooks: dict[Key, tuple[Node, RemovableHandle]] = {}  # a hook dies with its node

    def add(self, kind: str, residuals: Mapping[int, Tensor]) -> None:
        """Queue residuals by parameter index. All ranks give the same indices."""
        new = {(kind, index): tensor for index, tensor in residuals.items()}
        self._residuals |= new
        self._queue(new)

    def add_to_shard(self, index: int, grad: Tensor) -> None:
        """Add a pending residual in place, to a gradient that does not come from autograd."""
        if (key := ("gradients", index)) in self.pending and key not in self.added:
            self.added.add(key)
            grad.add_(self._residuals[key].to(grad), alpha=self._scale())

    def step(self, step: Callable[[Any], Any], closure: Any) -> Any:
        """Return step(closure), with the pending residuals applied."""
        for kind, index in self.pending:
            if kind == "moves":
                param = self._params[index]
                param.detach().add_(self._residuals[kind, index].to(param.device))
                self.added.add((kind, index))
        result = step(closure)
        for key in self.added & self.pending:
            self._residuals[key] = APPLIED
            self.pending.discard(key)
        self.added.clear()
        if not self.pending:
            self.remove_hooks()
        return result

    def replace(self, old: ResidualCarryover | None = None) -> None:
        """Drop all residuals, and take those that `old` has for the same parameters."""
        self._residuals = {}
        self.pending = set()
        self.added = set()
        indices = {id(param): index for index, param in enumerate(self._params)}
        for (kind, index), residual in old._residuals.items() if old else ():
            if old and (new := indices.get(id(old._params[index]))) is not None:
                self._residuals[kind, new] = residual
        self._queue(key for key, residual in self._residuals.items() if residual is not APPLIED)

    def remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.popitem()[1][1].remove()

    def average(self, mean: Callable[[Tensor], None]) -> None:
        """Average the residuals over the ranks with the in-place all-reduce `mean`."""
        for key in sorted(self._residuals):
            param = self._params[key[1]]
            residual = self._residuals.pop(key)
            dtype = torch.promote_types(param.dtype, torch.float32)
            flat = torch.zeros(param.numel(), dtype=dtype, device=param.device)
            if residual is not APPLIED:
                flat.copy_(residual.reshape(-1))
            mean(flat)
            if flat.any():
                self._residuals[key] = flat.view(param.shape)
        self.pending = set()
        self._queue(self._residuals)

    def state_dict(self, names: Sequence[str]) -> State:
        state: State = {}
        for kind, index in self.pending:
            state.setdefault(kind, {})[names[index]] = self._residuals[kind, index]
        return state

    def _queue(self, keys: Iterable[Key]) -> None:
        self.pending.update(keys)
        for key in self.pending - self._hooks.keys():
            if key[0] == "gradients":
                self._hooks[key] = self._hook(key)

    def _hook(self, key: Key) -> tuple[Node, RemovableHandle]:
        """Hook the accumulation into p.grad. A tensor hook would fire in autograd.grad() too."""
        param = self._params[key[1]]
        requires_grad = param.requires_grad
        node = get_gradient_edge(param.requires_grad_(True)).node
        param.requires_grad_(requires_grad)
        return node, node.register_prehook(lambda grads: self._add_to_gradient(key, *grads))

    @never_compile
    def _add_to_gradient(self, key: Key, grad: Tensor | None) -> tuple[Tensor] | None:
        """Return `grad` plus the pending residual, or None to leave it as it is.

        Gradients that accumulate get it once. If the program has set `param.grad` to None, the
        residual was discarded with it, and is added again.
        """
        if key not in self.pending:
            return None
        if grad is None or grad.layout is not torch.strided:
            return None
        _, index = key
        if key in self.added and self._params[index].grad is not None:
            return None
        self.added.add(key)
        return (torch.add(grad, self._residuals[key].to(grad), alpha=self._scale()),)


def split_key(key: str) -> tuple[str, str]:
    """Return the note, or "", and the parameter name in a key of `State`."""
    note, _, name = key[1:].partition(":") if key.startswith(":") else ("", "", key)
    return note, name


def split_state(
    state: State, names: Sequence[str], is_used: Callable[[str, str, int], bool]
) -> tuple[State, Unused]:
    """Split saved state by is_used(kind, note, parameter index). Unused zeros are left out."""
    indices = {name: index for index, name in enumerate(names)}
    used: State = {kind: {} for kind in state}
    unused: Unused = {}
    for kind, tensors in state.items():
        for key, tensor in tensors.items():
            note, name = split_key(key)
            if name not in indices or is_used(kind, note, indices[name]):
                used[kind][key] = tensor
            elif tensor.any():
                unused.setdefault((kind, note), {})[indices[name]] = tensor
    return used, unused


def describe_unused(unused: Unused) -> list[str]:
    return sorted({DESCRIPTIONS.get(note or kind, DESCRIPTIONS[""]) for kind, note in unused})
