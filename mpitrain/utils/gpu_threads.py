"""Makes the rank's GPU the current device of mpitrain's own threads.

The current device belongs to a thread, and a new thread starts on GPU 0. There it would create a
second CUDA context, which costs memory and fails in exclusive-process mode, and a CUDA-aware MPI
would be called in the wrong context. This module does not import torch or initialize CUDA.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch

GPU_TYPES = ("cuda", "xpu")  # ROCm is "cuda"; Apple's "mps" is not supported
_selected: torch.device | None = None
_thread = threading.local()


def gpu_type(initialized: bool = False) -> str | None:
    """Return the type of torch's GPUs; None if none is available, or if asked, `initialized`."""
    torch = sys.modules["torch"]
    accelerator = getattr(torch.accelerator.current_accelerator(), "type", None)
    # An extension's device type hides the built-in ones from torch.accelerator.
    for kind in [accelerator] if accelerator in GPU_TYPES else GPU_TYPES:
        module = torch.get_device_module(kind)
        if module.is_initialized() if initialized else module.is_available():
            return kind
    return None


def select(device: torch.device) -> None:
    """Record the GPU that this process communicates on."""
    global _selected
    _selected = device


def selected() -> torch.device | None:
    return _selected


def bind() -> None:
    """Make the selected GPU current in this thread, if there is one.

    Long-lived threads call it before each piece of work, because they may start before the GPU is
    selected. It calls torch only when the selection has changed.
    """
    if _selected is not None and getattr(_thread, "device", None) is not _selected:
        _set_device(_selected)


def inherit(target: Callable[[], None]) -> Callable[[], None]:
    """Return `target` for a new thread, to run on the calling thread's GPU and stream."""
    device = _selected
    stream = None
    torch = sys.modules.get("torch")
    if torch and (kind := gpu_type(initialized=True)):
        current = torch.get_device_module(kind).current_stream()
        # GPU 0's default stream is also current in a thread that has chosen nothing.
        if current.device_index or current.stream_id:
            device, stream = current.device, current

    def run() -> None:
        if device is not None:
            _set_device(device)
        if torch and stream is not None:
            torch.accelerator.set_stream(stream)
        target()

    return run


def on_current_stream(task: Callable[[], None]) -> Callable[[], None]:
    """Return `task` for a long-lived thread, to run on the calling thread's current stream."""
    if _selected is None:
        return task
    module = sys.modules["torch"].get_device_module(_selected.type)
    stream = module.current_stream(_selected)

    def run() -> None:
        bind()
        with module.stream(stream):
            task()

    return run


@contextlib.contextmanager
def transferring() -> Iterator[None]:
    """Mark this thread's operations as a collective's own, which must not wait for a collective."""
    before, _thread.is_transferring = is_transferring(), True
    try:
        yield
    finally:
        _thread.is_transferring = before


def is_transferring() -> bool:
    return getattr(_thread, "is_transferring", False)


def _set_device(device: torch.device) -> None:
    _thread.device = device
    # The thread must survive a failed GPU. The next operation on it reports the error.
    with contextlib.suppress(RuntimeError):
        sys.modules["torch"].get_device_module(device.type).set_device(device)
