"""The logical bytes of tensors and arrays: reading some of them, and filling a tensor with them."""

import numpy
import torch

from mpitrain.checkpoint.contents.dtensors import is_dtensor
from mpitrain.checkpoint.format import bulk
from mpitrain.checkpoint.format.dtypes import dtype_name
from mpitrain.errors import UsageError
from mpitrain.utils.flatten import buffer_of
from mpitrain.utils.subclasses import is_wrapper, values_of


def check_plain(tensor, path):
    """Raise UsageError unless `tensor` is dense data in memory."""
    if is_dtensor(tensor):
        raise UsageError(f"{path} is a DTensor, which only model= and optimizer= may hold; give "
                         "several sharded models as one torch.nn.ModuleDict, and several "
                         "optimizers as a list in optimizer=")
    if isinstance(tensor, torch.Tensor) and (tensor.layout != torch.strided or tensor.is_quantized
                                             or tensor.is_meta):
        what = "on the meta device" if tensor.is_meta else f"of layout {tensor.layout}"
        raise UsageError(f"{path} is {what}; a checkpoint holds dense tensors with data")
    dtype_name(tensor, path)


def bytes_of(tensor, lo, hi):
    """Return the logical bytes lo..hi of a tensor or array: without a copy where it is contiguous.

    lo and hi are multiples of the element size.
    """
    if isinstance(tensor, (bytes, bytearray, memoryview)):
        return memoryview(tensor)[lo:hi]
    if isinstance(tensor, numpy.ndarray):
        tensor = numpy.ascontiguousarray(tensor)
        return memoryview(tensor.reshape(-1).view(numpy.uint8))[lo:hi]
    if type(tensor) is torch.Tensor and _plain(tensor):  # half as many calls of torch
        return buffer_of(tensor)[lo:hi]
    flat = tensor.detach().resolve_conj().resolve_neg().reshape(-1)
    size = flat.element_size()
    part = flat[lo // size:hi // size].cpu().contiguous()  # flat may still have strides
    return memoryview(part.view(torch.uint8).numpy())


def copy_into(memory, at, tensor, lo, hi):
    """Copy the logical bytes lo..hi of a tensor or array into the buffer `memory`, from `at` on."""
    if isinstance(tensor, torch.Tensor) and not _plain(tensor):
        size = tensor.element_size()
        flat = tensor.detach().resolve_conj().resolve_neg().reshape(-1)[lo // size:hi // size]
        target = torch.frombuffer(memory, dtype=torch.uint8, count=hi - lo, offset=at)
        target.copy_(flat.contiguous().view(torch.uint8))
    else:
        bulk.copy(memoryview(memory)[at:at + hi - lo], bytes_of(tensor, lo, hi))


def empty(dtype, shape):
    """Return a new CPU tensor of a dtype named as in the file."""
    kind = getattr(torch, "uint8" if dtype == "text" else dtype)
    return torch.empty(shape, dtype=kind, device="cpu")


def fill(tensor, read):
    """Overwrite `tensor`, wherever and however it lies: read(buffer) fills its logical bytes."""
    target = values_of(tensor).detach()
    direct = _plain(target)
    plain = target if direct else torch.empty(target.shape, dtype=target.dtype, device="cpu")
    if plain.numel():
        read(memoryview(plain.reshape(-1).view(torch.uint8).numpy()))
    if not direct:
        target.copy_(plain)


def _plain(tensor):
    """Say whether the logical bytes lie in this process's memory as they are."""
    return (tensor.device.type == "cpu" and tensor.is_contiguous() and not tensor.is_conj()
            and not tensor.is_neg() and not is_wrapper(tensor))
