"""Copies device tensors through host memory, for the operations that pass MPI a plain address.

These are gather, scatter, all-to-all, send and receive. The copies block the host. The engine
stages the other collectives itself, without blocking.
"""

import torch
from torch import Tensor

from mpitrain.backend.work import Finish
from mpitrain.executors.devices.device import device_of


def to_host(x: Tensor, what: str) -> Tensor:
    """Return `x`, or a copy in host memory once the current stream has computed it."""
    if x.is_cpu:
        return x
    device_of(x, what)  # raises for unsupported devices
    return x.detach().cpu()


def receive_buffer(output: Tensor, what: str) -> tuple[Tensor, Finish]:
    """Return contiguous host memory to receive into, and the function that fills `output`."""
    if output.is_cpu and output.is_contiguous():
        return output, None
    buffer = torch.empty(output.shape, dtype=output.dtype, device="cpu")
    return buffer, in_stream_order(output, what, lambda: output.detach().copy_(buffer))


def in_stream_order(output: Tensor, what: str, finish: Finish) -> Finish:
    """Make `finish` write after the work queued so far, even if it runs on another stream."""
    if output.is_cpu or finish is None:
        return finish
    device = device_of(output, what)
    queued = device.record()

    def ordered() -> None:
        device.order(queued)
        finish()

    return ordered
