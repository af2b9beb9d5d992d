"""Numbers and reads the windows of an HDF5Dataset whose arrays are (trajectory, time, ...).

The windows of a file are numbered by trajectory, and then by their first step. A key without a
time axis gives every window the row of its trajectory.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

import numpy

from mpitrain.data import netcdf
from mpitrain.data.hdf5_files import FileLayout, OpenFile, explain_read_error, read
from mpitrain.errors import UsageError


def parse_window_axis(window_axis: object, keys: Sequence[str]) -> tuple[bool, ...]:
    """Return for each key whether windows may run along its second axis; () for the first axis."""
    if isinstance(window_axis, int | numpy.integer) and window_axis in (0, 1):
        return (True,) * len(keys) if window_axis else ()
    axes = window_axis if isinstance(window_axis, list | tuple) else []
    are_valid = 1 in axes and all(axis in (1, None) for axis in axes)
    if are_valid and len(axes) == len(keys):
        return tuple(axis == 1 for axis in axes)
    raise UsageError(
        f"window_axis={window_axis!r:.80}: give 0, 1, or a list with an entry for each of the "
        f"{len(keys)} keys: 1 for those with a time axis (at least one), and None for the others"
    )


def count_windows(layouts: Sequence[FileLayout], span: int) -> list[tuple[int, int]]:
    """Return (windows, consecutive windows that begin in one chunk) of each file."""
    longest = max((layout.steps for layout in layouts if layout.length), default=0)
    if span > max(1, longest):
        raise UsageError(
            f"the window spans {span} steps, but the longest trajectory has {longest}; give "
            "smaller offsets"
        )
    files = []
    for layout in layouts:
        per_trajectory = max(0, layout.steps - span + 1)
        if layout.chunk_steps >= per_trajectory:
            per_chunk = max(1, layout.chunk_length * per_trajectory)
        else:
            per_chunk = layout.chunk_steps
        files.append((layout.length * per_trajectory, per_chunk))
    return files


class WindowReader:
    """Reads the windows of one open file.

    Args:
        file: The file.
        path: Its name in errors.
        offsets: The steps of a window, counted from its first.
        check_chunks: Whether to refuse chunks that were never written.
    """

    def __init__(
        self, file: OpenFile, path: str, offsets: tuple[int, ...], check_chunks: bool
    ) -> None:
        self._datasets = file.datasets
        self._layout = file.layout
        self._guards = file.guards if check_chunks else [None] * len(file.guards)
        self._path = path
        self._offsets = offsets
        self._even_offsets = _as_range(offsets)

    def read(self, starts: list[tuple[int, int]]) -> Iterator[list[Any]]:
        """Yield for each key the arrays that together hold the windows, along their first axis.

        `starts` has the (trajectory, first step) of each window, sorted. No two share memory.
        """
        for index, dataset in enumerate(self._datasets):
            if not self._layout.has_steps[index]:
                rows = [trajectory for trajectory, _ in starts]
                shape = self._layout.shapes[index]
                yield list(read(dataset, shape, rows, self._path, self._guards[index]))
            elif dataset.chunks is None and not dataset.is_virtual:
                yield [self._read_contiguous(index, *start) for start in starts]
            else:
                groups = _group_overlapping(starts, reach=max(self._offsets) - min(self._offsets))
                yield [array for group in groups for array in self._read_chunked(index, *group)]

    def _read_contiguous(self, index: int, trajectory: int, first: int) -> Any:
        """Return one window. Reading a shared step again costs less than copying it."""
        if (even := self._even_offsets) is not None:
            steps = range(first + even.start, first + even.stop, even.step)
            return self._read_slab(index, trajectory, steps)
        runs = _split_into_runs([first + offset for offset in self._offsets])
        return numpy.concatenate([self._read_slab(index, trajectory, run) for run in runs], axis=1)

    def _read_chunked(self, index: int, trajectory: int, firsts: list[int]) -> list[Any]:
        """Return windows that overlap. Their steps are read in order, to decode a chunk once."""
        windows = [[first + offset for offset in self._offsets] for first in firsts]
        steps = sorted({step for window in windows for step in window})
        # No strides, because HDF5 would copy them out of a chunk element by element.
        slabs = [self._read_slab(index, trajectory, run) for run in _split_into_runs(steps)]
        if len(slabs) == 1 and windows == [steps]:
            return slabs
        frames = (slab[:, place : place + 1] for slab in slabs for place in range(slab.shape[1]))
        by_step = dict(zip(steps, frames, strict=True))
        return [numpy.concatenate([by_step[step] for step in each], axis=1) for each in windows]

    def _read_slab(self, index: int, trajectory: int, steps: range) -> Any:
        """Return an array of (1, steps, ...), with one call of HDF5."""
        dataset = self._datasets[index]
        try:
            slab = dataset[trajectory : trajectory + 1, steps.start : steps.stop : steps.step]
        except OSError as error:
            selection = f"{trajectory}, {steps.start}:{steps.stop}"
            raise explain_read_error(error, dataset, selection, self._path) from error
        guard = self._guards[index]
        if guard is not None and slab.size:
            guard.check_steps(slab[0], trajectory, steps)
        shape = self._layout.shapes[index]
        if shape != dataset.shape:
            return netcdf.pad(slab, dataset, (1, len(steps), *shape[2:]))
        return slab


def _group_overlapping(starts: list[tuple[int, int]], reach: int) -> list[tuple[int, list[int]]]:
    """Return (trajectory, first steps) of each series of windows at most `reach` steps apart."""
    groups: list[tuple[int, list[int]]] = []
    previous_trajectory = previous_first = -1
    for trajectory, first in starts:
        if trajectory != previous_trajectory or first > previous_first + reach:
            groups.append((trajectory, []))
        groups[-1][1].append(first)
        previous_trajectory, previous_first = trajectory, first
    return groups


def _as_range(offsets: tuple[int, ...]) -> range | None:
    """Return the offsets as a range, or None unless they ascend evenly."""
    stride = offsets[1] - offsets[0] if len(offsets) > 1 else 1
    even = range(offsets[0], offsets[-1] + 1, max(1, stride))
    return even if tuple(even) == offsets else None


def _split_into_runs(steps: list[int]) -> list[range]:
    """Return ranges of consecutive steps that together are `steps`."""
    breaks = [place for place in range(1, len(steps)) if steps[place] != steps[place - 1] + 1]
    return [range(steps[a], steps[b - 1] + 1) for a, b in pairwise([0, *breaks, len(steps)])]
