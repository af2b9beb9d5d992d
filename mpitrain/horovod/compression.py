"""Horovod's tensor compressors."""

from typing import Any, Protocol

import torch

from mpitrain.errors import UsageError


class TensorCompressor(Protocol):
    def compress(self, tensor: torch.Tensor, /) -> Any: ...
    def decompress(self, tensor: torch.Tensor, ctx: Any, /) -> Any: ...


class NoneCompressor:
    """Sends tensors unchanged."""

    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, Any]:
        return tensor, None

    @staticmethod
    def decompress(tensor: torch.Tensor, ctx: Any) -> torch.Tensor:
        return tensor


class FP16Compressor:
    """Sends floating-point tensors as float16."""

    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, Any]:
        return (tensor.half() if tensor.is_floating_point() else tensor), tensor.dtype

    @staticmethod
    def decompress(tensor: torch.Tensor, ctx: Any) -> torch.Tensor:
        return tensor.to(ctx)


class Compression:
    """The built-in compressors. A custom one needs the same `compress` and `decompress`."""

    none = NoneCompressor
    fp16 = FP16Compressor


def check_compression(compression: Any) -> None:
    """Refuse mpitrain's compressors: they need their own exchange, and state per parameter."""
    if not (hasattr(compression, "compress") and hasattr(compression, "decompress")):
        raise UsageError(
            f"compression={compression!r} lacks compress or decompress: pass hvd.Compression.none "
            "or .fp16. To compress gradients with mpitrain's methods, replace "
            "hvd.DistributedOptimizer by mpitrain.DistributedOptimizer(optimizer, model, "
            "compressor=...), and remove synchronize() and skip_synchronize(); see docs/horovod.md"
        )
