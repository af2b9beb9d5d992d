"""Horovod's tensor compressors."""

from typing import Any, NamedTuple, Protocol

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


class GradientEncoding(NamedTuple):
    """How an optimizer's gradients are reduced. The methods need a built-in `compression`."""

    compression: TensorCompressor
    op: str
    predivide: float

    @property
    def engine_op(self) -> str:
        return "mean" if self.op == "Average" else "sum"

    @property
    def is_plain(self) -> bool:
        return self.compression is Compression.none and self.predivide == 1

    def dtype_for(self, x: torch.Tensor) -> torch.dtype:
        """Return the dtype in which `x` is sent."""
        is_narrowed = self.compression is Compression.fp16 and x.is_floating_point()
        return torch.float16 if is_narrowed else x.dtype

    def encode(self, x: torch.Tensor, flat: torch.Tensor) -> torch.Tensor:
        """Copy `x` into `flat`, which is to be reduced, and return that."""
        flat.copy_(x)
        return flat if self.predivide == 1 else flat.mul_(1 / self.predivide)

    def decode(self, flat: torch.Tensor, x: torch.Tensor) -> None:
        """Put the reduced copy into `x`."""
        x.copy_(flat if self.predivide == 1 else flat.mul_(self.predivide))


def check_compression(compression: Any) -> None:
    """Refuse mpitrain's compressors: they need their own exchange, and state per parameter."""
    if not (hasattr(compression, "compress") and hasattr(compression, "decompress")):
        raise UsageError(
            f"compression={compression!r} lacks compress or decompress: pass hvd.Compression.none "
            "or .fp16. To compress gradients with mpitrain's methods, replace "
            "hvd.DistributedOptimizer by mpitrain.DistributedOptimizer(optimizer, model, "
            "compressor=...), and remove synchronize() and skip_synchronize(); see docs/horovod.md"
        )
