"""Averages the values of `Run.log` over steps and ranks, and passes them on.

A value stays on its device until the next *record*, which costs one all-reduce for all of them.
Rank 0 then writes metrics.jsonl, updates the progress line, and calls the program's loggers.
"""

import math
import os
import time
from collections import defaultdict
from collections.abc import Callable, Container, Sequence
from typing import Any

import numpy
import torch
from torch import Tensor

from mpitrain.errors import UsageError
from mpitrain.optim.method.method import Method
from mpitrain.runtime.progress import Progress, duration, metric
from mpitrain.utils.log import get_logger
from mpitrain.utils.protocols import Group
from mpitrain.utils.subclasses import is_dtensor

LOG = get_logger(__name__)
RESERVED = "kind", "step", "time", "launch"  # the keys of a row in metrics.jsonl
BELOW_LOOP = -1  # in place of a batch's number
LINE_SECONDS = 30.0  # between two progress lines in a log file
type Logger = Callable[[dict[str, float], int], object]
type Rows = dict[tuple[int, bool], dict[str, float]]  # by step, and whether logged in a batch


class LoggedValues:
    """The values since the last record. Only `reduce` communicates."""

    def __init__(self, comm: Group) -> None:
        self._comm = comm
        self._series: dict[str, list[tuple[Any, int, int]]] = {}  # value, step, batch
        self._names: list[str] = []  # that all ranks know, in one order

    def add(self, values: dict[str, Any], step: int, batch: int) -> None:
        for name, value in values.items():
            if type(value) is Tensor and value.is_cpu and value.numel() == 1:
                value = value.item()
            elif type(value) is not float:
                value = _copy_number(name, value)
            try:
                self._series[name].append((value, step, batch))
            except KeyError:
                if name in RESERVED:
                    raise UsageError(f"log({name}=...): choose another name") from None
                self._series[name] = [(value, step, batch)]

    def find_bad(self, batches: Container[int]) -> dict[str, float]:
        """Return the values of these batches that are not finite."""
        return {
            name: float(value)
            for name, series in self._series.items()
            for value, _, batch in series
            if batch in batches and not math.isfinite(value)
        }

    def clear(self) -> None:
        for series in self._series.values():
            series.clear()

    def reduce(self, step: int) -> Rows:
        """Return the means, and forget the values. Collective.

        A mean belongs to the last step at which its name was logged.
        """
        has_new_names = not self._series.keys() <= set(self._names)
        sums = [float(has_new_names)]
        for name in self._names:
            sums += self._summarize(self._series.get(name, ()), step)
        sums = self._comm.all_reduce(torch.from_numpy(numpy.array(sums)), "sum").tolist()
        if sums[0]:
            by_rank = self._comm.all_gather_object(list(self._series))
            self._names = list(dict.fromkeys(sum(by_rank, self._names)))
            return self.reduce(step)

        rows: Rows = defaultdict(dict)
        for number, name in enumerate(self._names):
            total, count, last_steps, in_batch, ranks = sums[1 + 5 * number : 6 + 5 * number]
            if count:
                rows[round(last_steps / ranks), bool(in_batch)][name] = total / count
        self.clear()
        return rows

    @staticmethod
    def _summarize(series: Sequence[tuple[Any, int, int]], step: int) -> list[float]:
        if not series:
            return [0.0] * 5
        values = [value for value, _, _ in series]
        on_device = [value for value in values if type(value) is not float]
        total = sum(value for value in values if type(value) is float)
        if on_device:
            total += torch.stack(on_device).cpu().double().sum().item()
        _, last_step, batch = series[-1]
        return [total, len(series), min(last_step, step), batch != BELOW_LOOP, 1.0]


def _copy_number(name: str, value: Any) -> float | Tensor:
    """Return a float, or a copy on the GPU: the program may go on to change its tensor."""
    if is_dtensor(value):
        value = value.full_tensor()
    if isinstance(value, Tensor) and value.numel() == 1:
        return value.item() if value.is_cpu else value.detach().reshape(()).clone()
    if isinstance(value, int | float | numpy.number | numpy.bool):
        return float(value)
    shape = tuple(getattr(value, "shape", ()))
    shown = f"a tensor of shape {shape}" if shape else f"{value!r:.40}"
    raise UsageError(f"log({name}={shown}): give a number, or a tensor of one element")


class Reporter:
    """Writes rows, lines and the program's logs. All calls are local, and only rank 0's write."""

    def __init__(self, directory: str, rank: int) -> None:
        path = os.path.join(directory, "metrics.jsonl")
        self.progress = Progress(0, path, rank=rank, interval=LINE_SECONDS)
        self.loggers: list[Logger] = []
        self._rank = rank
        self._failed: set[int] = set()  # the ids of loggers that have raised
        self._speed = ""  # as last shown
        self._latest: dict[str, float] = {}  # of the values that were logged in batches
        self.begin(0, 0, 0.0)

    def begin(self, step: int, batches: int, waited: float) -> None:
        """Measure the speed from here on."""
        self._before = time.perf_counter(), step, batches, waited
        self._origin: tuple[float, float] | None = None  # a time, and the share that was done then

    def measure(
        self, step: int, batches: int, global_batch: int | None, waited: float
    ) -> dict[str, float]:
        """Return the speed since the last call. waited: The seconds of exposed communication."""
        now = time.perf_counter()
        then, first_step, first_batch, waited_then = self._before
        if step <= first_step:
            return {}
        self._before = now, step, batches, waited
        speed = {"seconds_per_step": (now - then) / (step - first_step)}
        if global_batch:
            speed["samples_per_second"] = (batches - first_batch) * global_batch / (now - then)
        if waited:
            speed["exposed_per_step"] = (waited - waited_then) / (step - first_step)
        return speed

    def write(
        self, rows: Rows, step: int, speed: dict[str, float], methods: Sequence[Method]
    ) -> None:
        """Record the means, and the `speed` at `step`."""
        if self._rank != 0:
            return
        if speed:
            rows.setdefault((step, True), {})
        for (row_step, in_batch), values in sorted(rows.items(), key=_training_first):
            more: dict[str, Any] = {}
            if (row_step, in_batch) == (step, True):
                more = {**speed, **_traffic(methods)}
            if in_batch:
                self._latest |= values
            kind = "step" if in_batch else "validation"
            self.progress.record(kind, step=row_step, **more | values)
            if values:
                self._call_loggers(values, row_step)

    def _call_loggers(self, values: dict[str, float], step: int) -> None:
        for logger in self.loggers:
            try:
                logger(dict(values), step)
            except Exception:  # a server that is down must not cost the run its next save
                if id(logger) not in self._failed:
                    self._failed.add(id(logger))
                    LOG.warning("a logger has failed at step %d", step, exc_info=True)

    def show(self, place: str, speed: dict[str, float], share_done: float | None) -> None:
        """Update the progress line, which begins with `place`. `speed` is empty between records."""
        if self._rank != 0:
            return
        is_due = bool(speed) and (share_done == 1 or not self._speed)  # the first and the last
        words = [place, *(f"{name} {value:.4g}" for name, value in self._latest.items())]
        if "samples_per_second" in speed:
            self._speed = f"{metric(speed['samples_per_second'])} samples/s"
        elif speed:
            self._speed = f"{metric(1 / speed['seconds_per_step'])} steps/s"
        words.append(self._speed)
        if share_done is not None:
            now = time.perf_counter()
            then, share_then = self._origin = self._origin or (now, share_done)
            if share_then < share_done < 1:
                seconds = (now - then) * (1 - share_done) / (share_done - share_then)
                words.append(f"eta {duration(seconds)}")
        self.progress.show("  ".join(filter(None, words)), always=is_due)

    def end(self, kind: str, text: str, **values: Any) -> None:
        """Record and print how a loop has ended."""
        self.progress.record(kind, **values)
        self.progress.say(text)


def _training_first(item: tuple[tuple[int, bool], Any]) -> tuple[int, bool]:
    (step, in_batch), _ = item
    return step, not in_batch


def _traffic(methods: Sequence[Method]) -> dict[str, Any]:
    method = next((each for each in methods if not each.is_plain), None)
    return {} if method is None else {"traffic": method.traffic}
