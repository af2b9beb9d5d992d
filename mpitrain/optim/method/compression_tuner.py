"""Measures during training whether compression is faster than sending dense gradients.

Compression trades computation for bytes. That helps on a slow network, but not within a node,
where copying a gradient is faster than encoding it.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median
from typing import Any

import torch

from mpitrain.gradients.bucket_assignment import prices
from mpitrain.utils.protocols import Work

BENCHMARK_STEP = 8  # the buckets are planned by then
NBYTES = 1 << 20  # of the benchmark's message
SHORT_NBYTES, SLOW_SECONDS = 32 << 10, 1e-3  # on so slow a link, long messages take seconds
WARMUP_STEPS = 80  # bucket autotuning is over by then
TRIALS, TRIAL_STEPS = 12, 4  # the first step of a trial is not timed
MIN_SPEEDUP = 1.03  # less than this is noise


@dataclass
class CompressionBenchmark:
    """Times one message dense and compressed, and leaves the ratio in `gain`.

    A released name: the library does not run it, and `name`, `remedy` and `warns` have no effect.
    """

    dense: Callable[[Any], Work]
    compressed: Callable[[Any], Work]
    all_reduce_max: Callable[[torch.Tensor], None]
    device: torch.device
    name: str
    gain: float = 0.0  # dense time / compressed time; 0 until it is measured
    steps: int = 0
    remedy: str = "leave it out"

    def step(self, warns: bool) -> None:
        self.steps += 1
        if self.steps != BENCHMARK_STEP:
            return
        for nbytes in (SHORT_NBYTES, NBYTES):
            dense, compressed = (
                prices.measured(start, self.all_reduce_max, nbytes, (nbytes,), device=self.device)
                for start in (self.dense, self.compressed)
            )
            self.gain = dense(nbytes) / compressed(nbytes)
            if self.gain > 1 and dense(nbytes) > SLOW_SECONDS:  # a longer one would gain more
                break


class CompressionTuner:
    """Times whole steps with and without compression, and ends with `use(faster)`.

    It serves compressor="auto". Single messages would mislead, as backward hides some of them.
    With `over_nccl` the host runs ahead of the GPU, so it waits for it around each trial.
    """

    gain = 0.0  # not measured for a single message

    def __init__(
        self,
        use: Callable[[bool], None],
        all_reduce_max: Callable[[torch.Tensor], None],
        over_nccl: bool = False,
    ) -> None:
        self._over_nccl = over_nccl
        self._use, self._all_reduce_max = use, all_reduce_max
        self._steps, self._last_time = -WARMUP_STEPS, 0.0
        self._seconds = torch.zeros(2, TRIALS // 2, dtype=torch.float64, device="cpu")

    def step(self, warns: bool = False) -> None:
        self._steps += 1
        if not 0 <= self._steps <= TRIAL_STEPS * TRIALS:
            return
        trial, position = divmod(self._steps - 1, TRIAL_STEPS)
        if self._over_nccl and position in (0, TRIAL_STEPS - 1):
            torch.cuda.current_stream().synchronize()
        now = time.perf_counter()
        if trial >= 0 and position > 0:
            self._seconds[trial % 2, trial // 2] += now - self._last_time
        self._last_time = now
        if self._steps % TRIAL_STEPS == 0:
            self._use(self._steps // TRIAL_STEPS % 2 == 1)
        if self._steps == TRIAL_STEPS * TRIALS:
            self._all_reduce_max(self._seconds.view(-1))
            dense, compressed = map(median, self._seconds.tolist())
            self._use(dense > MIN_SPEEDUP * compressed)
