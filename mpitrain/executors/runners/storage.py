"""Checks that a tensor's memory exists, and stays where a collective in flight writes to it.

Collectives work on raw addresses, but torch can move a tensor to other memory at any time:
share_memory_(), set_(), resize_() or an assignment to `.data`.
"""

import ctypes
from collections.abc import Callable
from typing import Any

from mpitrain.errors import UsageError


def is_tensor(x: object) -> bool:
    """Return whether `x` is a torch tensor, without importing torch."""
    return hasattr(x, "data_ptr")


def has_storage(x: Any) -> bool:
    """Return whether the elements of the strided tensor `x` are in memory at its address.

    They are not in a wrapper such as a DTensor, inside torch.func, or if the storage was freed.
    """
    try:
        return x.data_ptr() > x.storage_offset() * x.itemsize or not x.numel()
    except RuntimeError:
        return False


def retained(flat: Any) -> Any:
    """Return an alias of the flat tensor `flat` that may move while collectives are in flight.

    It is for buffers of which a program holds views, such as p.grad: share_memory_() on one view
    moves all. The old memory then stays allocated, and `guard` copies results out of it.
    """
    if not flat.is_cpu or not flat.numel():
        return flat
    alias = flat.new_empty(0).set_(flat.untyped_storage()[:])  # a slice does not own its memory
    alias.untyped_storage().mpitrain_allocation = flat
    return alias


def guard(x: Any, address: int, what: str) -> Callable[[], None]:
    """Return what to call when the collective `what` on the tensor `x` at `address` has ended.

    If `x` has moved, that delivers the result to a `retained` tensor, and else raises UsageError.
    """
    storage = x.untyped_storage()
    # Holding the storage keeps the memory through set_() and `.data = ...`. For a retained one it
    # would count as a user of the gradients' memory, see `AliasTracker`.
    memory = getattr(storage, "mpitrain_allocation", storage)
    nbytes = None if memory is storage else x.nbytes

    def check() -> None:
        if x.data_ptr() == address:
            return
        same_shape = x.nbytes == nbytes and x.is_cpu and x.is_contiguous()
        if not (same_shape and 0 <= address - memory.data_ptr() < memory.nbytes):
            raise UsageError(
                f"{what}: the tensor moved to other memory before wait() returned, "
                "so the result is lost; call wait() before share_memory_(), set_(), "
                "resize_() or an assignment to .data"
            )
        ctypes.memmove(x.data_ptr(), address, x.nbytes)

    return check
