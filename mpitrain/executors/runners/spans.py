"""What a user hands to a verb, seen as one contiguous span of one dtype.

A torch tensor or numpy array that is contiguous and in host memory is used where it lies. Anything
else (strided, a list of tensors) is copied into a staging span first and back after: the span's
`settle` does the latter. What is on a device stays there, see `crossing`: its span has no address.
"""

from ctypes import addressof, c_char

import numpy

from mpitrain.errors import UsageError
from mpitrain.executors.devices.device import device_of
from mpitrain.executors.runners.dtypes import dtype_of, known
from mpitrain.executors.runners.storage import has_storage, is_tensor
from mpitrain.utils import huge_pages

_strided = set()  # torch's layout of that name: to ask for the name takes longer
_memory = c_char.from_buffer
_extension = {"again": None}
_locators = {}  # by the type of an operand: the function that says where it begins, or None


class Span:
    """`count` elements of `dtype` at `address`; `owner` keeps them alive.

    On a device, a Device, `owner` is the flat tensor there, and `address` is 0.
    """

    __slots__ = ("address", "count", "device", "dtype", "owner", "settle")

    def __init__(self, address, count, dtype, owner, settle=None, device=None):
        self.address = address
        self.count = count
        self.dtype = dtype
        self.owner = owner
        self.settle = settle  # () -> None: copies the result back; None where it lies in place
        self.device = device


def is_array(x):
    """Say whether `x` is a numpy array."""
    return isinstance(x, numpy.ndarray)


def check_one(x, verb):
    """Raise UsageError unless `x` is one tensor or array."""
    if not (is_tensor(x) or is_array(x)):
        raise UsageError(f"{verb} takes one torch tensor or numpy array, not {type(x).__name__} "
                         f"{x!r:.60}")
    if is_tensor(x):
        _check_storage(x, verb)


def _check_storage(x, verb):
    if x.layout not in _strided:
        _check_layout(x, verb)
    if not has_storage(x) and not x.is_meta:  # device_of has the message for meta tensors
        raise UsageError(f"{verb}: this {type(x).__name__} has no ordinary storage: it wraps other "
                         "tensors, or its storage was freed; pass a plain tensor, such as "
                         "x.to_local() of a DTensor")


def span_of(x, verb, writable=True):
    """Return the Span of a tensor, an array or a list of them. Local.

    writable: whether the result is to be copied back where `x` is not used in place.
    Raises UsageError for another type, a read-only array, a sparse tensor, a kind of memory that is
    refused, an empty list or a list of mixed dtypes or devices.
    """
    if hasattr(x, "data_ptr"):
        return plain_span(x) or _tensor_span(x, verb)
    if isinstance(x, numpy.ndarray):
        return _array_span(x, verb, writable)
    if isinstance(x, (list, tuple)):
        return _fused_span(list(x), verb, writable)
    remedy = "; pass torch.as_tensor(x)" if hasattr(x, "__cuda_array_interface__") else ""
    raise UsageError(f"{verb} takes a torch tensor, a numpy array or a list of them, not "
                     f"{type(x).__name__} {x!r:.60}{remedy}")


def plain_span(x):
    """Return the Span of a tensor or an array that is used where it lies, in host memory; or None.

    It is the quick way for the usual operand, and leaves the others and all errors to `span_of`.
    """
    try:
        address = (_locators.get(type(x)) or _locator(x))(x)
        dtype = known.get(x.dtype) or dtype_of(x)
    except (AttributeError, TypeError, ValueError, RuntimeError):
        return None
    if not address or dtype.kind == "complex":
        return None
    return Span(address, x.nbytes // dtype.itemsize, dtype, x)


def use_extension(again):
    """Let native/again.c, or with None Python, find where operands lie."""
    _extension["again"] = again
    _locators.clear()


def _locator(x):
    again, kind = _extension["again"], type(x)
    locate = _nowhere
    if kind is numpy.ndarray:
        locate = _native_array_address
    elif kind.__module__ == "torch" and kind.__name__ == "Tensor":
        is_known = again is not None and again.know_tensors(kind)
        locate = again.address if is_known else _tensor_address
    _locators[kind] = locate
    return locate


def _nowhere(x):
    return None


def _native_array_address(x):
    return _array_address(x) if x.dtype.isnative else None


def _tensor_span(x, verb):
    _check_storage(x, verb)
    dtype = known.get(x.dtype) or dtype_of(x)
    plain = x.is_contiguous() and not x.is_neg() and not (dtype.kind == "complex" and x.is_conj())
    if plain and x.is_cpu:
        return Span(x.data_ptr(), x.numel(), dtype, x)
    device = None if x.is_cpu else device_of(x, verb)
    if plain:
        return Span(0, x.numel(), dtype, x.detach().view(-1), device=device)
    staged = x.detach().clone().resolve_conj().resolve_neg().contiguous()

    def settle():
        x.detach().copy_(staged)
        if device is not None:
            device.retain(staged)

    if device is not None:
        return Span(0, staged.numel(), dtype, staged.view(-1), settle, device)
    return Span(staged.data_ptr(), staged.numel(), dtype, staged, settle)


def address_in(x):
    """Return a function that says where the likes of `x`, a tensor or an array, begin in memory.

    It returns None, or raises TypeError or RuntimeError, unless they can be reduced in place there
    and no gradient passes through them. Not for complex numbers or without elements.
    """
    return _tensor_address if is_tensor(x) else _array_address


def _tensor_address(x):
    if x.requires_grad or not (x.is_cpu and x.is_contiguous()) or x.is_neg():
        return None
    address = x.data_ptr()
    return address if address > x.storage_offset() * x.itemsize else None  # else no storage


def _array_address(x):
    return addressof(_memory(x))


def _check_layout(x, verb):
    if str(x.layout) != "torch.strided":
        raise UsageError(f"{verb}: a tensor of layout {x.layout} has no flat buffer; "
                         "pass x.to_dense(), or its values() where the indices agree")
    _strided.add(x.layout)


def _array_span(x, verb, writable):
    kind, flags, count = x.dtype, x.flags, x.size
    dtype = known.get(kind) or dtype_of(x)
    may_write = flags.writeable
    if writable and not may_write:
        _check_writable(x, verb)
    if flags.c_contiguous and kind.isnative:
        # `ctypes.data` takes longer than a short exchange
        address = addressof(_memory(x)) if may_write and count else x.ctypes.data
        return Span(address, count, dtype, x)
    staged = x.astype(x.dtype.newbyteorder("="), order="C", copy=True)

    def settle():
        x[...] = staged

    return Span(staged.ctypes.data, staged.size, dtype, staged, settle if writable else None)


def _check_writable(x, verb):
    if not x.flags.writeable:
        raise UsageError(f"{verb} works in place and the array of shape {x.shape} is read-only; "
                         "pass a copy")


def _fused_span(parts, verb, writable):
    """Copy a list of tensors or arrays into one span: one call instead of many."""
    if not parts:
        raise UsageError(f"{verb}: the list is empty; pass at least one tensor")
    dtypes = {dtype_of(part).name for part in parts}
    if len(dtypes) > 1:
        raise UsageError(f"{verb}: a list holds one dtype, this one holds "
                         f"{', '.join(sorted(dtypes))}; make one call for each")
    if not all(is_tensor(p) for p in parts) and not all(is_array(p) for p in parts):
        raise UsageError(f"{verb}: a list holds torch tensors or numpy arrays, not both")
    if is_tensor(parts[0]):
        import torch

        for part in parts:
            _check_storage(part, verb)
        device = _common_device(parts, verb)
        staged = torch.cat([part.detach().reshape(-1) for part in parts])
        address, count = 0 if device else staged.data_ptr(), staged.numel()
    else:
        for part in parts if writable else ():
            _check_writable(part, verb)
        device = None
        staged = numpy.concatenate([part.reshape(-1) for part in parts])
        address, count = staged.ctypes.data, staged.size

    def settle():
        lo = 0
        for part in parts:
            n = part.numel() if is_tensor(part) else part.size
            if is_tensor(part):
                part.detach().copy_(staged[lo:lo + n].reshape(part.shape))
            else:
                part[...] = staged[lo:lo + n].reshape(part.shape)
            lo += n
        if device is not None:
            device.retain(staged)

    return Span(address, count, dtype_of(parts[0]), staged, settle if writable else None, device)


def _common_device(parts, verb):
    """Return the Device that all tensors of a list are on; None: host memory."""
    places = {str(part.device) for part in parts}
    if len(places) > 1:
        raise UsageError(f"{verb}: a list holds tensors of one device, this one of "
                         f"{', '.join(sorted(places))}; make one call for each")
    return None if parts[0].is_cpu else device_of(parts[0], verb)


def empty_like(x, shape):
    """Return an uninitialised tensor or array of `shape`, of the kind, dtype and place of `x`."""
    if not is_tensor(x):
        return numpy.empty(shape, x.dtype if x.dtype.isnative else x.dtype.newbyteorder("="))
    made = (x.detach() if x.requires_grad else x).new_empty(size=shape)
    if made.nbytes >= huge_pages.MIN_BYTES and made.is_cpu:
        huge_pages.advise(made.data_ptr(), made.nbytes)
    return made


def copy_of(x):
    """Return a copy of a tensor, an array or a list of them, to be overwritten in its stead."""
    if isinstance(x, (list, tuple)):
        return [copy_of(part) for part in x]
    check_one(x, "reduce")
    return x.detach().clone() if is_tensor(x) else x.copy()
