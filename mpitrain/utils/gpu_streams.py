"""Orders mpitrain's GPU work among the streams of a program that uses several.

Autograd calls a hook on the stream of its forward operation, so one bucket may be written, launched
and read on different streams.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from mpitrain.utils import gpu_threads
from mpitrain.utils.gpu_threads import GPU_TYPES


class SharedStreams:
    """The streams that use some common buffers. With one stream per GPU, nothing ever waits.

    As a context manager it is a barrier on the GPU: the block's kernels run after the earlier work
    of all these streams, and before their later work. So the block may also free a tensor that
    another of them has allocated, without `record_stream`.
    """

    def __init__(self) -> None:
        self.by_device: dict[torch.device, list[torch.Stream]] = {}

    def add(self, *devices: torch.device) -> None:
        """Add the current stream of each GPU. A new one waits for the blocks that it has missed."""
        for device in devices:
            if device.type in GPU_TYPES:
                known = self.by_device.setdefault(device, [])
                current = torch.accelerator.current_stream(device)
                if current not in known and not _is_capturing(device):
                    self.wait()
                    known.append(current)

    def wait(self) -> None:
        """Make the current stream wait for the others."""
        for current, other in self._pairs():
            current.wait_stream(other)

    def __enter__(self) -> None:
        if self.by_device:
            self.add(*self.by_device)
            self.wait()

    def __exit__(self, *_: object) -> None:
        if self.by_device:
            for current, other in self._pairs():
                other.wait_stream(current)

    def _pairs(self) -> list[tuple[torch.Stream, torch.Stream]]:
        pairs = []
        for device, known in list(self.by_device.items()):  # each device has an autograd thread
            current = torch.accelerator.current_stream(device)
            if known != [current] and not _is_capturing(device):
                pairs += [(current, other) for other in known if other != current]
        return pairs


class SideStream:
    """A stream for work that must not queue behind the program's."""

    def __init__(self, device: torch.device) -> None:
        self._module = torch.get_device_module(device.type)
        self._stream = self._module.Stream(device, priority=-1)  # the link waits for its kernels

    def make_current(self) -> None:
        torch.accelerator.set_stream(self._stream)

    def wait_for_current(self) -> None:
        self._stream.wait_stream(self._current())

    def make_current_wait(self) -> None:
        self._current().wait_stream(self._stream)

    @contextmanager
    def in_order(self) -> Iterator[None]:
        """Run a block on it, after the current stream's earlier work and before its later work."""
        current = self._current()
        if current == self._stream:
            yield
            return
        self.wait_for_current()
        self.make_current()
        try:
            yield
        finally:
            torch.accelerator.set_stream(current)
            self.make_current_wait()

    def _current(self) -> Any:
        return self._module.current_stream(self._stream.device)


def side_stream_if_any() -> SideStream | None:
    """Return a new stream on the current GPU, or None if the program does not use that GPU."""
    kind = gpu_threads.gpu_type(initialized=True)
    if kind is None:
        return None
    module = torch.get_device_module(kind)
    device = module.current_stream().device
    # GPU 0 is also current in a program that has chosen none. A stream would take memory there.
    return SideStream(device) if device.index or module.memory_reserved(device) else None


class HostCopy:
    """A copy of a small tensor on its way to the host, behind the work on the current stream."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self._event: torch.Event | None = None
        is_gpu = tensor.device.type in GPU_TYPES
        self._copy = tensor.to("cpu", non_blocking=is_gpu, copy=True)
        if is_gpu:
            self._event = torch.accelerator.current_stream(tensor.device).record_event()

    def is_ready(self) -> bool:
        return self._event is None or self._event.query()

    def result(self) -> torch.Tensor:
        """Return the copy. The host waits only if the GPU has not got that far."""
        if self._event is not None and not self.is_ready():
            self._event.synchronize()
        return self._copy


def is_capturing() -> bool:
    """Return whether the current CUDA stream is being captured into a graph."""
    try:
        return torch.cuda.is_current_stream_capturing()
    except RuntimeError:  # torch has no CUDA, or the node has no GPU
        return False


def _is_capturing(device: torch.device) -> bool:
    """A CUDA graph, as of a backward under `no_sync`, cannot wait for a stream outside it."""
    return device.type == "cuda" and is_capturing()
