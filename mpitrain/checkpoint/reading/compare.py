"""Say how two checkpoints differ: names, dtypes, shapes, values; and what is not a tensor."""

import torch

from mpitrain.checkpoint.format.layout import PARTS
from mpitrain.checkpoint.reading.reader import Reader

SHOWN = 60  # characters of a value


def differences(a, b):
    """Yield a line for each difference between two Indexes; provenance does not count."""
    if a.step != b.step:
        yield f"step: {a.step} and {b.step}"
    with Reader(a) as one, Reader(b) as two:
        for part in PARTS:
            if part not in ("provenance", "settings"):
                yield from _documents(part, one.document(part), two.document(part))
        for path in {**a.datasets, **b.datasets}:
            if not path.startswith("/documents/"):
                yield from _tensors(path, one, two)


def _documents(path, a, b):
    """Yield the differences of two JSON values."""
    if isinstance(a, dict) and isinstance(b, dict):
        for key in {**a, **b}:
            if key not in a or key not in b:
                yield f"{path}.{key}: only in the {'first' if key in a else 'second'}"
            else:
                yield from _documents(f"{path}.{key}", a[key], b[key])
    elif a != b:
        yield f"{path}: {str(a)[:SHOWN]} and {str(b)[:SHOWN]}"


def _tensors(path, one, two):
    """Yield the difference of the dataset at `path`, if there is one."""
    a, b = one.index.datasets.get(path), two.index.datasets.get(path)
    if a is None or b is None:
        yield f"{path}: only in the {'first' if b is None else 'second'}"
        return
    if (a.dtype, a.shape) != (b.dtype, b.shape):
        yield f"{path}: {a.dtype} {a.shape} and {b.dtype} {b.shape}"
        return
    x, y = one.tensor(path), two.tensor(path)
    unequal = (x.reshape(-1, 1).view(torch.uint8) != y.reshape(-1, 1).view(torch.uint8)).any(1)
    if unequal.any():
        wide = torch.complex128 if x.is_complex() else torch.float64
        apart = (x.to(wide) - y.to(wide)).abs().reshape(-1)[unequal]
        yield (f"{path}: {int(unequal.sum())} of {x.numel()} elements differ, by at most "
               f"{apart.max().item():.6g}")
