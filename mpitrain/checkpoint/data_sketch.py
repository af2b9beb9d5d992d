"""Summarizes the numbers that a dataset holds in memory, without running the program's code.

The summary is a random projection of some rows, with a tolerance. A checksum would differ between
two machines that round a normalization differently.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import numpy
import torch
from torch.utils import data

from mpitrain.checkpoint.setting_values import SKETCH, attribute

ROWS = 1024  # of a table, at most
ELEMENTS = 2**20  # of a table, at most
TOLERANCE = 1e-5  # for floats, relative to their norm
ARRAYS = (torch.Tensor, numpy.ndarray)


def sketch_data(dataset: Any) -> dict[str, Any]:
    """Return the sketches of the dataset's tables by name; none if it holds no numbers."""
    sketches = {}
    with suppress(TypeError, ValueError, RuntimeError):  # a tensor may have no readable values
        for name, rows in _tables(dataset, ""):
            if arrays := [array for row in rows for array in _arrays(row)]:
                sketches[name] = _sketch(arrays)
    return sketches


def _tables(dataset: Any, name: str) -> Iterator[tuple[str, list[Any]]]:
    """Yield evenly spaced rows of each table that the dataset consists of."""
    kind = type(dataset)
    if kind in (*ARRAYS, list, tuple):
        yield name, _rows(dataset)
    elif issubclass(kind, data.Subset):
        yield from _tables(attribute(dataset, "dataset"), name)
    elif kind in (data.ConcatDataset, data.TensorDataset):
        parts = dataset.datasets if kind is data.ConcatDataset else dataset.tensors
        for index, part in enumerate(parts):
            yield from _tables(part, f"{name}[{index}]")
    else:
        for key, value in _attributes(dataset).items():
            if type(value) in ARRAYS and value.ndim:
                yield f"{name}.{key}", _rows(_without_order(value))


def _attributes(owner: Any) -> dict[str, Any]:
    try:
        return dict(object.__getattribute__(owner, "__dict__"))
    except AttributeError:
        return {}


def _without_order(table: Any) -> Any:
    """Sort distinct integers: they may be indices, which a dataset shuffles in every start."""
    if table.ndim > 1 or "int" not in str(table.dtype):
        return table
    distinct = numpy.unique(table.cpu().numpy() if torch.is_tensor(table) else table)
    return distinct if len(distinct) == len(table) else table


def _rows(table: Any) -> list[Any]:
    if not len(table):
        return []
    width = sum(array.size for array in _arrays(table[0]))
    count = min(len(table), ROWS, max(ELEMENTS // max(width, 1), 1))
    return [table[index] for index in numpy.linspace(0, len(table) - 1, count, dtype=int).tolist()]


def _arrays(row: Any, depth: int = 3) -> Iterator[Any]:
    """Yield the numbers of a sample as flat arrays. Text may be a path in a scratch folder."""
    kind = type(row)
    if kind is torch.Tensor:
        row = row.detach().flatten()[:ELEMENTS].cpu()
        yield (row.half() if row.dtype is torch.bfloat16 else row).numpy()
    elif kind in (numpy.ndarray, bool, int, float) or issubclass(kind, numpy.number):
        array = numpy.asarray(row)
        if array.dtype.kind in "biuf":
            yield array.flat[:ELEMENTS]
    elif kind in (list, tuple) and set(map(type, row)) <= {int, float}:
        yield from _arrays(numpy.array(row[:ELEMENTS]))
    elif kind in (list, tuple, dict) and depth:
        for item in [row[key] for key in sorted(row)] if kind is dict else row:
            yield from _arrays(item, depth - 1)


def _sketch(arrays: list[Any]) -> dict[str, list[float]]:
    """Return a projection of the values, and by how much rounding may move it."""
    epsilons = [numpy.finfo(x).eps for x in {array.dtype for array in arrays} if x.kind == "f"]
    tolerance = max(TOLERANCE, *map(float, epsilons)) if epsilons else TOLERANCE**2
    values = numpy.concatenate(arrays, dtype=float)
    values = numpy.where(numpy.isfinite(values), values, 0.0)
    weights = numpy.random.RandomState(0).standard_normal(len(values))  # the same in all versions
    return {SKETCH: [float(values @ weights), tolerance * float(numpy.linalg.norm(values))]}
