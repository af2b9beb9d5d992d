"""Carries the messages of one round of `gather`, over torch.distributed or over a channel."""

from collections.abc import Sequence
from operator import itemgetter
from typing import Any

import numpy
import torch
import torch.distributed as dist
from torch import Tensor

TAG = 0x4835  # keeps the messages apart from the program's own
Messages = list[tuple[int, Tensor]]  # with the rank at the other end


class TorchTransfer:
    """Uses torch's default process group, in which our ranks are `torch_ranks`. Collective."""

    def __init__(self, torch_ranks: Sequence[int]) -> None:
        self._torch_ranks = torch_ranks
        self._device = torch.device("cpu")
        if "cpu:" not in dist.get_backend_config():  # NCCL or XCCL
            self._device = torch.device(torch.accelerator.current_device_index())
            # A group's first operation creates its communicator, which needs all ranks, and some
            # may have nothing to transfer. If only a part of the ranks saves, the program must
            # have used the group before.
            if len(torch_ranks) == dist.get_world_size():
                dist.barrier(device_ids=[self._device.index])

    def __call__(self, sends: Messages, receives: Messages) -> None:
        operations, copies = [], []
        for rank, view in receives:
            buffer = view
            if view.device != self._device or not view.is_contiguous():
                buffer = torch.empty(view.shape, dtype=view.dtype, device=self._device)
                copies.append((view, buffer))
            operations.append(dist.P2POp(dist.irecv, buffer, self._torch_ranks[rank], tag=TAG))
        for rank, part in sends:
            buffer = part.to(self._device).contiguous()
            operations.append(dist.P2POp(dist.isend, buffer, self._torch_ranks[rank], tag=TAG))
        for work in dist.batch_isend_irecv(operations) if operations else ():
            work.wait()
        for view, buffer in copies:
            view.copy_(buffer)


def over_channel(channel: Any, size: int, sends: Messages, receives: Messages) -> None:
    """Transfer contiguous tensors through host memory. Collective over the `size` ranks."""
    sends = sorted(sends, key=itemgetter(0))
    receives = sorted(receives, key=itemgetter(0))
    sent, received = _nbytes_by_rank(sends, size), _nbytes_by_rank(receives, size)
    flat = torch.from_numpy(numpy.empty(sent.sum(), "u1"))
    for (_, part), block in zip(sends, _blocks(flat, sends), strict=True):
        block.copy_(part.view(torch.uint8))
    work = channel.all_to_all_v(flat, sent, received, what="checkpoint")
    work.wait(block=True)
    for (_, view), block in zip(receives, _blocks(work.value, receives), strict=True):
        view.view(torch.uint8).copy_(block)


def _nbytes_by_rank(messages: Messages, size: int) -> Any:
    nbytes = numpy.zeros(size, numpy.int64)
    for rank, tensor in messages:
        nbytes[rank] += tensor.nbytes
    return nbytes


def _blocks(flat: Tensor, messages: Messages) -> Sequence[Tensor]:
    return flat.split_with_sizes([tensor.nbytes for _, tensor in messages])
