"""Folds of tensors on a device: the kernels of native/folds.cu where they were built, else torch.

What `folds` does for numpy, bit for bit; for what MPI brings into device memory, see `aware`. The
kernels were never run on a GPU.
"""

import ctypes
from ctypes import c_double, c_int, c_int64, c_void_p
from functools import cache
from pathlib import Path

from mpitrain.executors.runners.dtypes import OPS

ABI = 1  # MT_CUDA_ABI of native/folds.cu
MAX_SOURCES = 256  # MOST of native/folds.cu
BUILT = Path(__file__).resolve().parents[2] / "_native" / "libmpitrain_cuda.so"


def fold(op, dtype, target, sources, divisor=None):
    """Fold `sources` into `target`, in place; then divide by `divisor` if one is given.

    All are equally long flat tensors of one device; queued on its current stream.
    """
    library, _ = load()
    if library is None or not target.is_cuda or len(sources) > MAX_SOURCES:
        _by_torch(op, dtype, target, sources, divisor)
        return
    import torch

    code = OPS["sum" if op == "mean" and divisor is None else op]
    addresses = (c_void_p * len(sources))(*(source.data_ptr() for source in sources))
    _check(library, library.mt_cuda_fold(
        code, dtype.code, target.data_ptr(), addresses, len(sources), target.numel(),
        divisor or 1.0, torch.cuda.current_stream(target.device).cuda_stream, 0))


def scale(dtype, target, divisor):
    """Multiply 16-bit floats by 1/divisor in float32 and round once, in place."""
    import torch

    library, _ = load()
    if library is None or not target.is_cuda:
        factor = torch.tensor(1.0, device="cpu") / torch.tensor(float(divisor), device="cpu")
        target.copy_(target.float() * factor)
        return
    _check(library, library.mt_cuda_scale(
        dtype.code, target.data_ptr(), target.numel(), divisor,
        torch.cuda.current_stream(target.device).cuda_stream, 0))


@cache
def load(path=BUILT):
    """Return (the library, ''), or (None, why there is none). It loads without a driver."""
    try:
        library = ctypes.CDLL(str(path))
        if library.mt_cuda_abi() != ABI:
            return None, f"{path} has another interface; run `make native`"
    except (OSError, AttributeError) as error:
        return None, str(error) if path.exists() else f"{path.name} is not built: there was no nvcc"
    library.mt_cuda_error.restype = ctypes.c_char_p
    library.mt_cuda_fold.argtypes = [c_int, c_int, c_void_p, c_void_p, c_int, c_int64, c_double,
                                     c_void_p, c_int]
    library.mt_cuda_scale.argtypes = [c_int, c_void_p, c_int64, c_double, c_void_p, c_int]
    library.mt_cuda_pack.argtypes = [c_void_p, c_void_p, c_int, c_int, c_void_p]
    return library, ""


def _check(library, code):
    if code:
        raise RuntimeError(f"CUDA: {library.mt_cuda_error(code).decode()}")


def _by_torch(op, dtype, target, sources, divisor):
    if dtype.kind == "complex" and op in ("sum", "mean"):  # torch's own addition multiplies by 1
        target, *sources = (tensor.view(tensor.real.dtype) for tensor in (target, *sources))
    combine = _combine(op, dtype)
    total = target.float() if dtype.kind == "half" else target.clone()
    for source in sources:
        total = combine(total, source.float() if dtype.kind == "half" else source)
    target.copy_(total if divisor is None else total / divisor)


def _combine(op, dtype):
    import torch

    if dtype.kind == "bool":
        return torch.logical_or if op in ("sum", "max") else torch.logical_and
    if op in ("sum", "mean"):
        return torch.add
    if op == "prod":
        return _complex_product if dtype.kind == "complex" else torch.mul
    if dtype.kind == "int":
        return torch.maximum if op == "max" else torch.minimum
    return _largest if op == "max" else _smallest


def _largest(a, b):
    import torch

    return torch.where(a == b, _bits(a, b, torch.bitwise_and),
                       torch.where((a > b) | a.isnan(), a, b))


def _smallest(a, b):
    import torch

    return torch.where(a == b, _bits(a, b, torch.bitwise_or),
                       torch.where((a < b) | a.isnan(), a, b))


def _bits(a, b, combine):
    """Combine the bits of equal floats: they differ only where one is +0 and the other -0."""
    import torch

    word = {4: torch.int32, 8: torch.int64}[a.element_size()]
    return combine(a.view(word), b.view(word)).view(a.dtype)


def _complex_product(a, b):
    import torch

    return torch.complex(a.real * b.real - a.imag * b.imag, a.real * b.imag + a.imag * b.real)
