"""Checks that the private state of this torch's FSDP2 behaves as `Unit` needs."""

from typing import Any

import torch

from mpitrain.errors import UsageError
from mpitrain.utils.dtensors import shard_of
from mpitrain.utils.private_names import LIBRARIES, require
from mpitrain.utils.torch_compat import FSDP, Unit, units_of


def checked_units(modules: list[Any]) -> list[Unit]:
    """Return the units of `modules`; raise UsageError if this torch does not fit. Collective."""
    require(FSDP)
    try:
        units = units_of(modules)
        if units:
            _try_tiny_model(units[0].mesh)
    except (AttributeError, AssertionError, TypeError, ValueError) as error:
        raise UsageError(
            f"mpitrain cannot replace FSDP2's all-reduce in torch {torch.__version__} ({error}): "
            f"use torch {LIBRARIES['torch'][1]}, or train without a compressor or synchronizer"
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
    (unit,) = units_of([model])
    unit.stop_all_reduce()
    unit.call_after_reduction(lambda: seen.append(0))
    model.set_requires_all_reduce(False)  # FSDP2's own would then hold the gradient back
    inputs = torch.full((1, mesh.shape[-1]), expected, device=device, dtype=torch.float32)
    with torch.enable_grad(), torch.autocast(device, enabled=False):
        model(inputs).sum().backward()
    if list(map(round, seen)) != [expected, 0] or unit.requires_all_reduce or unit.find_change():
        raise ValueError(f"the hooks saw {seen} in place of {[expected, 0]}")
