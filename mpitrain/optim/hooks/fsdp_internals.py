"""All that mpitrain uses of FSDP2's private state, and a check that this torch behaves as needed.

FSDP2 has no public way to leave out the all-reduce between replicas: its hook runs afterwards.
"""

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch

from mpitrain.errors import UsageError
from mpitrain.utils.dtensors import shard_of


class Unit:
    """Parameters that FSDP2 gathers and reduces together."""

    def __init__(self, group: Any) -> None:
        # A DTensor's own mesh may be an equal one with other process groups, from torch's cache.
        self._group, self.mesh = group, group.mesh_info.mesh
        dim = group.mesh_info.replicate_mesh_dim
        self.replicas = None if dim is None else self.mesh.get_group(dim)
        self._hook = group._all_reduce_hook
        self._own_hook: Any = None
        self.divide_factor = self._own_factor = group.gradient_divide_factor
        self.modules, self.params = group.modules, self._current_params()
        self._forms = [(param.dtype, param.device, param.requires_grad) for param in self.params]

    def _current_params(self) -> list[Any]:
        return [param.sharded_param for param in self._group.fsdp_params]

    @property
    def requires_all_reduce(self) -> bool:
        """What the program has passed to `set_requires_all_reduce`."""
        return self._group.all_reduce_grads

    def stop_all_reduce(self) -> None:
        """Leave each replica its own gradients, scaled so that their mean is FSDP2's result."""
        if self.replicas is None:
            self._group._all_reduce_hook = None
            return
        self._group.mesh_info.replicate_process_group = None
        self._own_factor = self.divide_factor and self.divide_factor / self.replicas.size()
        if self._own_factor and self.mesh.size() == self.replicas.size():
            # With one shard, torch applies the factor once or twice, depending on other options.
            self._own_hook = partial(_divide, self._own_factor, self._hook)
            self._own_factor, self._group._all_reduce_hook = None, self._own_hook
        self._group.gradient_divide_factor = self._own_factor

    def restore_all_reduce(self, average: Callable[[torch.Tensor], object]) -> None:
        """Without a replicate dimension, FSDP2 can only `average` in a hook."""
        if self.replicas is None:
            self._group._all_reduce_hook = average
            return
        self._group.mesh_info.replicate_process_group = self.replicas
        if self._group.gradient_divide_factor is self._own_factor:
            self._group.gradient_divide_factor = self.divide_factor
        if self._own_hook and self._group._all_reduce_hook is self._own_hook:
            self._group._all_reduce_hook = self._hook

    def call_after_reduction(self, function: Callable[[], None]) -> None:
        """Call `function` once, when FSDP2 has reduced all units and waits for the gradients."""
        self._group.fsdp_params[0].grad_offload_event = SimpleNamespace(synchronize=function)

    def find_change(self) -> str:
        """Return what has happened that would let gradients bypass the method, or ""."""
        if self.replicas and self._group.gradient_divide_factor is not self._own_factor:
            return "set_gradient_divide_factor() was called"
        if self._own_hook and self._group._all_reduce_hook is not self._own_hook:
            return "set_all_reduce_hook() was called"
        pairs = zip(self._current_params(), self.params, self._forms, strict=True)
        for param, known, (dtype, device, trained) in pairs:
            if param is not known or (param.dtype, param.device) != (dtype, device):
                return "a parameter was replaced, as by load_state_dict(assign=True) or to(),"
            if param.requires_grad and not trained:
                return "a parameter was unfrozen"
            if trained and count_hooks(param) != 1:
                return "a parameter's post-accumulate-grad hooks were changed"
        return ""


def _divide(factor: float, hook: Any, gradients: torch.Tensor) -> None:
    gradients.div_(factor)
    if hook is not None:
        hook(gradients)


def _units_of(modules: list[Any]) -> list[Unit]:
    groups: list[Any] = []
    for state in dict.fromkeys(module._get_fsdp_state() for module in modules):
        several = getattr(state, "_fsdp_param_groups", None)  # older versions have at most one
        groups += [state._fsdp_param_group] if several is None else several
    return [Unit(group) for group in groups if group is not None]


def count_hooks(param: Any) -> int:
    return len(param._post_accumulate_grad_hooks or ())


def checked_units(modules: list[Any]) -> list[Unit]:
    """Return the units of `modules`; raise UsageError if this torch does not fit. Collective."""
    try:
        units = _units_of(modules)
        if units:
            _try_tiny_model(units[0].mesh)
    except (AttributeError, AssertionError, TypeError, ValueError) as error:
        raise UsageError(
            f"mpitrain cannot replace FSDP2's all-reduce in torch {torch.__version__} ({error}): "
            "use torch 2.13 or 2.14, or train without a compressor or synchronizer"
        ) from error
    return units


def _try_tiny_model(mesh: Any) -> None:
    """Raise ValueError unless a parameter's hook gets the gradient of its own replica, in time."""
    from torch.distributed.fsdp import fully_shard

    device, seen = mesh.device_type, []
    expected = -1.0 - (mesh.get_local_rank(0) if mesh.ndim == 2 else 0)
    model: Any = torch.nn.PReLU(mesh.shape[-1], device=device, dtype=torch.float32)
    fully_shard(model, mesh=mesh)
    model.weight.register_post_accumulate_grad_hook(lambda p: seen.append(shard_of(p.grad).item()))
    (unit,) = _units_of([model])
    unit.stop_all_reduce()
    unit.call_after_reduction(lambda: seen.append(0))
    model.set_requires_all_reduce(False)  # FSDP2's own would then hold the gradient back
    inputs = torch.full((1, mesh.shape[-1]), expected, device=device, dtype=torch.float32)
    with torch.enable_grad(), torch.autocast(device, enabled=False):
        model(inputs).sum().backward()
    if list(map(round, seen)) != [expected, 0] or unit.requires_all_reduce or unit.find_change():
        raise ValueError(f"the hooks saw {seen} in place of {[expected, 0]}")
