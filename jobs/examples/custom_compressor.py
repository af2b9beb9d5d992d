"""Write a compressor: this one quantizes gradients to int16, with one scale per message.

    mpitrain launch -n 2 jobs/examples/custom_compressor.py

It takes a few steps and prints the bytes sent. This file needs no other.
"""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

import mpitrain as mt
from mpitrain.compressors.exchange import two_step


@dataclass(frozen=True)
class Int16:
    unit: ClassVar[int] = 4  # shards are multiples of 4 elements
    feedback: ClassVar[bool] = False  # True enables error feedback
    talk = staticmethod(two_step)  # all-to-all, sum, all-gather

    def length(self, count: int) -> int:
        """Return the message size in bytes, a multiple of 8."""
        return 8 + (count + 3) // 4 * 8

    def encode(self, values: Tensor, message: Tensor, residual: Tensor | None) -> None:
        scale, integers = split(message, values.numel())
        scale.fill_(values.abs().amax() / 32767 if len(values) else 0.0)
        integers.copy_((values / scale.clamp(min=1e-38)).round())
        if residual is not None:
            torch.sub(values, integers * scale, out=residual)

    def sum(self, messages: Tensor, total: Tensor) -> None:
        """Decode the rows of `messages` and write their sum to `total`."""
        total.zero_()
        for message in messages:
            scale, integers = split(message, total.numel())
            total.add_(integers * scale)


def split(message: Tensor, count: int) -> tuple[Tensor, Tensor]:
    return message[:4].view(torch.float32), message[8 : 8 + 2 * count].view(torch.int16)


if __name__ == "__main__":
    comm = mt.init()
    model = torch.nn.Linear(256, 256).to(comm.device)
    sgd = torch.optim.SGD(model.parameters())
    optimizer = mt.DistributedOptimizer(sgd, model, compressor=Int16())
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randn(8, 256, device=comm.device)).square().mean().backward()
        optimizer.step()
    if comm.rank == 0:
        print(optimizer.traffic)
