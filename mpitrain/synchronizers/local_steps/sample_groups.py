"""Compares checksums of a sample of each parameter, for many parameters at once.

A sample has an element of every row and of every column, unless that takes more than MAX_COUNT.
`compare(cause)` flags each parameter whose sample has changed after the last call, as WRITTEN or
as MOVED; None flags nothing. `read` returns the flagged parameters, and clears the flags.
"""

from collections import defaultdict
from collections.abc import Collection
from ctypes import Structure, c_int64, c_uint8, c_void_p, memset
from functools import cache
from itertools import accumulate, compress
from math import gcd
from typing import Any

import torch
from torch import Tensor

from mpitrain.utils.flatten import extent_of
from mpitrain.utils.gpu_streams import HostCopy
from mpitrain.utils.native import load_library
from mpitrain.utils.subclasses import is_wrapper, values_of

WRITTEN, MOVED = range(2)
MIN_COUNT, MAX_COUNT = 1 << 10, 1 << 16  # elements of a sample, unless the parameter has fewer
ROUNDING = 2  # times the precision: the mean change from a merge and its reversal
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32}


class TorchSamples:
    """For parameters of one device and dtype. Only `read` may wait for a GPU."""

    def __init__(self, params: dict[int, Tensor], ignores_rounding: bool) -> None:
        self.indices = list(params)
        self.unread: Tensor | None = None  # the flags that are on their way to the host
        self.forgotten: set[int] = set()  # the parameters whose unread moves no longer count
        self._views = []  # the arguments of `as_strided`; a view would keep replaced memory alive
        for param in params.values():
            count, spacing = _count_and_spacing(param)
            self._views.append((param, (count,), (spacing,)))
        first = self._views[0][0]
        self._counts = [count for _, (count,), _ in self._views]
        words = -(-first.itemsize // 8)  # of an element
        ends = accumulate(words * count for count in self._counts)
        self._ends = torch.tensor([end - 1 for end in ends], device=first.device)
        self._origin = self._ends.new_zeros(1)
        sample = self._take()
        self._last = self._checksums(sample)
        self._last_sample = sample if ignores_rounding else None
        self._unchanged = torch.zeros_like(self._last, dtype=torch.bool)
        self._changed = [self._unchanged] * 2  # by cause, and by parameter
        self._copy: HostCopy | None = None

    def compare(self, cause: int | None) -> None:
        sample = self._take()
        checksums = self._checksums(sample)
        if cause is not None:
            changed = checksums != self._last
            if cause == WRITTEN and self._last_sample is not None:
                changed &= ~self._is_rounded(self._last_sample, sample)
            self._changed[cause] = self._changed[cause] | changed
        self._last = checksums
        if self._last_sample is not None:
            self._last_sample = sample

    def _take(self) -> Tensor:
        return torch.cat([values_of(param).data.as_strided(*view) for param, *view in self._views])

    def _is_rounded(self, old: Tensor, new: Tensor) -> Tensor:
        size, change = (
            torch.stack(torch._foreach_norm(x.split(self._counts), 1)) for x in (old, new - old)
        )
        return change <= ROUNDING * torch.finfo(old.dtype).eps * size

    def _checksums(self, sample: Tensor) -> Tensor:
        """Sum the bits of each parameter, times their positions so that changes do not cancel."""
        bits = sample.view(_INTEGERS.get(sample.itemsize, torch.int64))
        terms = torch.arange(1, 2 * len(bits), 2, device=bits.device).mul_(bits)
        return terms.cumsum_(0).index_select(0, self._ends).diff(prepend=self._origin)

    def read(self, wait: bool) -> list[tuple[set[int], set[int]]]:
        """Return the written and the moved parameters, for each copy that has reached the host."""
        flags = torch.stack(self._changed)
        self._changed = [self._unchanged] * 2
        found = []
        if self._copy is not None:
            written, moved = self._by_parameter(self._copy.result())
            found.append((written, moved - self.forgotten))
        self.forgotten.clear()
        if wait:
            found.append(self._by_parameter(flags))
            self.unread = self._copy = None
        else:
            self.unread, self._copy = flags, HostCopy(flags)
        return found

    def _by_parameter(self, flags: Tensor) -> tuple[set[int], set[int]]:
        written, moved = flags.tolist()
        return set(compress(self.indices, written)), set(compress(self.indices, moved))


class HostSamples:
    """The same for plain tensors on the CPU, in one call of native/samples.c. Nothing is late."""

    unread = None

    def __init__(self, params: dict[int, Tensor]) -> None:
        self.indices = list(params)
        self.forgotten: set[int] = set()
        self._params = list(params.values())
        self._memory: list[tuple[int, int]] = []
        self._samples = (_Sample * len(params))()
        self._changed = [(c_uint8 * len(params))() for _ in (WRITTEN, MOVED)]
        self._compare = _library().mt_compare_samples
        self.compare(None)

    def compare(self, cause: int | None) -> None:
        memory = [(param.data_ptr(), param.nbytes) for param in self._params]
        if memory != self._memory:  # the program has assigned to `.data`
            self._memory = memory
            for sample, param in zip(self._samples, self._params, strict=True):
                is_readable = param.is_cpu and param.data_ptr() and can_sample(param)
                sample.count, spacing = _count_and_spacing(param) if is_readable else (0, 0)
                sample.first, sample.itemsize = param.data_ptr(), param.itemsize
                sample.stride = spacing * param.itemsize
        self._compare(self._samples, len(memory), None if cause is None else self._changed[cause])

    def read(self, wait: bool) -> list[tuple[set[int], set[int]]]:
        written, moved = (set(compress(self.indices, bytes(flags))) for flags in self._changed)
        for flags in self._changed:
            memset(flags, 0, len(flags))
        return [(written, moved)]


class _Sample(Structure):
    _fields_ = [
        ("first", c_void_p),
        *((name, c_int64) for name in ("count", "stride", "itemsize", "checksum")),
    ]


@cache
def _library() -> Any:
    return load_library([("mt_compare_samples", None, [c_void_p, c_int64, c_void_p])])[0]


def create_groups(
    params: dict[int, Tensor], mergeable: Collection[int]
) -> list[TorchSamples | HostSamples]:
    """Divide `params`, which are by index. The rounding of `mergeable` ones is no write."""
    on_host = {}
    others: dict[tuple[object, object, bool], dict[int, Tensor]] = defaultdict(dict)
    for index, param in params.items():
        if is_on_gpu(param) or is_wrapper(param) or index in mergeable or _library() is None:
            others[param.device, param.dtype, index in mergeable][index] = param
        else:
            on_host[index] = param
    groups = [TorchSamples(each, rounds) for (*_, rounds), each in others.items()]
    return [HostSamples(on_host), *groups] if on_host else [*groups]


def is_on_gpu(tensor: Tensor) -> bool:
    return tensor.device.type != "cpu"


def can_sample(param: Tensor) -> bool:
    values = values_of(param)
    return not is_wrapper(values) and 0 < values.numel() == extent_of(values)


def _count_and_spacing(param: Tensor) -> tuple[int, int]:
    spacing = _spacing(param.numel(), rows=len(param) if param.dim() else 1)
    return -(-param.numel() // spacing), spacing


def _spacing(count: int, rows: int) -> int:
    """A spacing that shares no factor with the shape visits the columns in turn.

    >>> _spacing(768 * 3072, rows=768), _spacing(5000, rows=5000)
    (767, 1)
    """
    widest = min(rows, count // rows, count // MIN_COUNT)
    spacing = max(widest, -(-count // MAX_COUNT))
    while gcd(spacing, count) > 1:
        spacing -= 1
    return spacing
