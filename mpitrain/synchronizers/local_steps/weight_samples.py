"""Finds the parameters that the program has written to, and those that the optimizer has moved.

Before and after each of the two has run, it takes the checksum of a sample of each parameter.
A sample has an element of every row and of every column, unless that takes more than MAX_COUNT.
torch's version counters show all other writes, except those through `.data`.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from itertools import accumulate, compress
from math import gcd

import torch
from torch import Tensor

from mpitrain.utils.flatten import extent_of
from mpitrain.utils.gpu_streams import HostCopy
from mpitrain.utils.subclasses import is_wrapper, values_of
from mpitrain.utils.torch_compat import version_of

MIN_COUNT, MAX_COUNT = 1 << 10, 1 << 16  # elements of a sample, unless the parameter has fewer
ROUNDING = 2  # times the precision: the mean change from a merge and its reversal
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32}
_WRITTEN, _MOVED = range(2)


class WeightSamples:
    """Watches the `params` with these `indices`. Only `read(wait=True)` waits for a GPU.

    `dtensors` are the same parameters as the program has them under FSDP2. The `mergeable` ones
    are rounded by `eval()` and `train()`, which is no write.

    Attributes:
        written: The indices that `find_writes` has found.
        moved: Likewise for `find_moves`.
        reads_late: Some parameters are on a GPU.
        unsampled: Those of tensor subclasses without plain values, and of tensors with gaps.
    """

    def __init__(
        self,
        params: Sequence[Tensor],
        indices: Iterable[int],
        dtensors: Sequence[Tensor] = (),
        mergeable: Collection[int] = (),
    ) -> None:
        self.written: set[int] = set()
        self.moved: set[int] = set()
        self._indices = list(indices)
        self._params = [params[index] for index in self._indices]
        self._versioned = self._params + [dtensors[i] for i in self._indices if dtensors]
        self.unsampled = {index for index in self._indices if not _can_sample(params[index])}
        groups: dict[tuple[object, object, bool], dict[int, Tensor]] = defaultdict(dict)
        for index in (index for index in self._indices if index not in self.unsampled):
            param = params[index]
            groups[param.device, param.dtype, index in mergeable][index] = param
        self._groups = [_SampleGroup(each, rounds) for (*_, rounds), each in groups.items()]
        self.reads_late = any(is_on_gpu(param) for param in self._params)
        self._versions = list(map(version_of, self._versioned))

    def retake(self) -> None:
        """Accept the weights as they are."""
        self._compare(None)

    def find_writes(self) -> None:
        """Count any change after the last call as the program's."""
        before = self._versions
        self._compare(_WRITTEN)
        if self._versions != before:
            changed = (old != new for old, new in zip(before, self._versions, strict=True))
            self.written.update(compress(self._indices * 2, changed))

    def find_moves(self) -> None:
        """Count any change after the last call as the optimizer's."""
        self._compare(_MOVED)

    def read(self, wait: bool = True) -> None:
        """Update `written` and `moved`. Without `wait`, the latest samples count one call later."""
        for group in self._groups:
            for written, moved in group.read(wait):
                self.written.update(written)
                self.moved.update(moved)

    def forget(self, indices: Collection[int]) -> None:
        """Drop what was found of these parameters. A write that is still unread will count."""
        self.written.difference_update(indices)
        self.moved.difference_update(indices)
        for group in self._groups:
            group.forgotten.update(indices)

    def unread_writes(self, indices: Iterable[int]) -> dict[int, Tensor]:
        """Return whether the last `read` has left a write for later, as booleans on the GPU."""
        wanted = set(indices)
        return {
            index: group.unread[_WRITTEN, position]
            for group in self._groups
            if group.unread is not None
            for position, index in enumerate(group.indices)
            if index in wanted
        }

    def _compare(self, cause: int | None) -> None:
        self._versions = list(map(version_of, self._versioned))
        for group in self._groups:
            group.compare(cause)


class _SampleGroup:
    """The parameters of one device and dtype, whose samples are read together."""

    def __init__(self, params: dict[int, Tensor], ignores_rounding: bool) -> None:
        self.indices = list(params)
        self.unread: Tensor | None = None  # the flags that are on their way to the host
        self.forgotten: set[int] = set()  # the parameters whose unread moves no longer count
        self._views = []  # the arguments of `as_strided`; a view would keep replaced memory alive
        for param in params.values():
            spacing = _spacing(param.numel(), rows=len(param) if param.dim() else 1)
            self._views.append((param, (-(-param.numel() // spacing),), (spacing,)))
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
            if cause == _WRITTEN and self._last_sample is not None:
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


def is_on_gpu(tensor: Tensor) -> bool:
    return tensor.device.type != "cpu"


def _can_sample(param: Tensor) -> bool:
    values = values_of(param)
    return not is_wrapper(values) and 0 < values.numel() == extent_of(values)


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
