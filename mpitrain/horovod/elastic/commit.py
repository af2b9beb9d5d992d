"""A copy of an elastic program's state, in the form that a snapshot takes.

It is a pickle without the tensors, which are copied beside it. Horovod's state may hold any object.
"""

import io
import pickle
from typing import Any

import torch

from mpitrain.errors import UsageError

Commit = dict[str, Any]  # "pickle": its bytes as a tensor; "tensors": a list


def pack(value: object) -> Commit:
    """Return a copy of `value`. Its tensors lose their history."""
    tensors: list[torch.Tensor] = []

    class Pickler(pickle.Pickler):
        def persistent_id(self, item: Any) -> object:
            if type(item) is not torch.Tensor or item.layout is not torch.strided:
                return None
            tensors.append(item.detach().clone())
            return len(tensors) - 1, item.device.type, item.requires_grad and item.is_leaf

    file = io.BytesIO()
    try:
        Pickler(file).dump(value)
    except (pickle.PicklingError, TypeError, AttributeError) as error:
        raise UsageError(
            f"a value of the TorchState cannot be pickled ({error}); leave it out, or give its "
            "object state_dict() and load_state_dict()"
        ) from error
    return {"pickle": torch.frombuffer(file.getbuffer(), dtype=torch.uint8), "tensors": tensors}


def unpack(commit: Commit) -> Any:
    """Return a new copy of the value that was packed."""

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, saved: Any) -> torch.Tensor:
            index, device_type, requires_grad = saved
            tensor: torch.Tensor = commit["tensors"][index].to(device_type, copy=True)
            return tensor.requires_grad_(requires_grad)

    return Unpickler(io.BytesIO(commit["pickle"].numpy())).load()
