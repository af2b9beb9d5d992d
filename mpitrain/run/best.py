"""Keeps the best model of a run in the subfolder `best`, with the value that it has reached.

A run that resumes from an earlier step meets its best values again. The training state has the
best so far, so that `keep_best` gives the same answers. The value in this folder decides whether
the model is replaced.
"""

import math
import os
from collections.abc import Mapping
from typing import Any

from torch.nn import Module

from mpitrain.checkpoint.agree import on_root
from mpitrain.checkpoint.checkpoints import Checkpoints
from mpitrain.checkpoint.contents.parts import Parts
from mpitrain.checkpoint.find import Finder
from mpitrain.checkpoint.reading.reader import Reader
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.errors import Unreadable
from mpitrain.utils.protocols import Group


def is_better(value: float, best: float | None, mode: str) -> bool:
    if best is None:
        return not math.isnan(value)
    return value < best if mode == "min" else value > best


class BestModel:
    """All calls are collective. `is_resumed`: Whether the folder's model is this run's."""

    def __init__(self, directory: str, comm: Group, is_resumed: bool) -> None:
        self._path = os.path.join(directory, "best")
        self._comm = comm
        self._is_unread = is_resumed
        self._value: float | None = None
        self._checkpoints: Checkpoints | None = None

    def is_beaten_by(self, value: float, mode: str) -> bool:
        if self._is_unread:
            self._value, self._is_unread = self._read_value(), False
        return is_better(value, self._value, mode)

    def save(self, step: int, value: float, model: Module, modules: Mapping[str, Module]) -> None:
        """Save `model`, and the further `modules`, such as a moving average of it."""
        if self._checkpoints is None:
            self._checkpoints = Checkpoints(self._path, keep=1, comm=self._comm)
        self._checkpoints.save(step, model=model, extra={"best": value}, state=modules)
        self._checkpoints.close()
        self._value = value

    def _read_value(self) -> float | None:
        """A `load` would count as this start's resume."""
        index = Finder(Directory(self._path)).find_newest(self._comm, Parts(), verify=False)
        if index is None:
            return None

        def read() -> Any:
            with Reader(index) as reader:
                return (reader.tree("extra") or {}).get("best")

        value: float | None = on_root(self._comm, read, Unreadable)
        return value
