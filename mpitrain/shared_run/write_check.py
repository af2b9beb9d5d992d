"""Notices a write to the trained weights, which the outer step of a shared run would repeat.

It cannot be corrected: the other jobs write at other steps, or not at all.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from mpitrain.synchronizers import DiLoCo
from mpitrain.synchronizers.local_steps.weight_samples import WeightSamples
from mpitrain.synchronizers.rounds import Tools
from mpitrain.utils.optimizer_list import members_of

CASE = "repeated_write"
REPEATED = (
    "the program has written to trained weights between two steps, and the outer step of a "
    "SharedRun with DiLoCo would apply that several times. This round is dropped. Use LocalSGD, or "
    "write to a checkpoint and start a new run from it with start_from"
)


class WriteCheck:
    """Only rank 0 watches, because its weights are the ones that the job hands in. Local."""

    def __init__(self, tools: Tools, synchronizer: Any) -> None:
        is_diloco = isinstance(synchronizer, DiLoCo)
        self.is_needed = is_diloco and (synchronizer.lr != 1 or synchronizer.momentum > 0)
        indices = range(len(tools.params)) if self.is_needed and tools.comm.rank == 0 else ()
        self._samples = WeightSamples(tools.params, indices, mergeable=tools.mergeable)
        self._is_evaluating = False
        for member in members_of(tools.optimizer) if indices else ():
            tools.cleanup.callback(member.register_step_pre_hook(self._before_update).remove)
            tools.cleanup.callback(member.register_step_post_hook(self._after_update).remove)

    def _before_update(self, *_: object) -> None:
        self._samples.find_writes()

    def _after_update(self, *_: object) -> None:
        self._samples.retake()

    def has_found_write(self) -> bool:
        if not self._is_evaluating:
            self._samples.find_writes()
        self._samples.read()
        return bool(self._samples.written)

    def restart(self) -> None:
        """The run has replaced the weights."""
        self._samples.retake()
        self._samples.read()
        self._samples.forget(set(self._samples.written))

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        self._samples.find_writes()
        self._is_evaluating = True
        try:
            yield
        finally:
            self._is_evaluating = False
            self._samples.retake()
