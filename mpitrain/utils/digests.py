"""Fast summaries of a tensor's values, to see whether they have changed or differ between ranks."""

from zlib import crc32

import torch

from mpitrain.utils.subclasses import (
    data_of,
    has_only_codes,
    is_quantized,
    is_wrapper,
    plain_values,
    values_of,
)

COLUMNS = 251  # a prime, so that permuted rows of a matrix change the sums
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32}


def digest(tensor: torch.Tensor) -> int:
    """Return a checksum of the shape and bits. It reads the tensor once, on its own device."""
    if is_quantized(tensor):
        first, *others = map(digest, data_of(tensor))
        return crc32(repr(others).encode(), first) if others else first
    flat = plain_values(tensor).detach().contiguous().as_strided((tensor.numel(),), (1,))
    bits = flat.view(_INTEGERS.get(flat.element_size(), torch.int64))
    rest = bits.numel() % COLUMNS
    sums = bits[rest:].view(-1, COLUMNS).sum(0, dtype=bits.dtype)  # they wrap around
    summary = torch.cat([bits[:rest], sums]).cpu().numpy()
    return crc32(summary.tobytes(), crc32(repr(tuple(tensor.shape)).encode()))


def sketch(flat: torch.Tensor) -> torch.Tensor:
    """Return a few hundred sums that, unlike a digest, are close if the 1-D tensors are."""
    flat = plain_values(flat)
    if flat.numel() <= 4 * COLUMNS:
        return flat.clone()
    return torch.cat([flat.unfold(0, COLUMNS, COLUMNS).sum(0), flat[-COLUMNS:]])


def are_close(first: torch.Tensor, second: torch.Tensor, tolerance: float) -> bool:
    """Return whether two sketches differ by no more than rounding, or `tolerance` of their mean."""
    if (first.shape, first.dtype) != (second.shape, second.dtype):
        return False
    rounding = torch.finfo(first.dtype).eps
    mean = first.abs().double().nan_to_num(posinf=0).mean().nan_to_num()  # 0 if it is empty
    limit = max(rounding, tolerance) * float(mean)
    return torch.allclose(first, second, rtol=rounding, atol=limit, equal_nan=True)


def has_mean(tensor: torch.Tensor) -> bool:
    """Return whether `tensor` holds floats and is a plain tensor or `Parameter`."""
    return type(tensor.data) is torch.Tensor and holds_floats(tensor)


def holds_floats(tensor: torch.Tensor) -> bool:
    """Return whether a tensor of any subclass has floats that can be averaged."""
    tensor = values_of(tensor)
    if is_wrapper(tensor):  # a frozen one may implement only the operators of a forward pass
        return tensor.requires_grad and not has_only_codes(tensor)
    dispatches = type(tensor.data).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
    if dispatches or torch.nn.parameter.is_lazy(tensor):
        return False
    dense = tensor.layout is torch.strided and not tensor.is_meta
    return dense and (tensor.is_floating_point() or tensor.is_complex())
