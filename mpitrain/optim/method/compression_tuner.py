"""Measures during training whether compression is faster than sending dense gradients.

Compression trades computation for bytes. That helps on a slow network, but not within a node,
where copying a gradient is faster than encoding it.
"""

import time
from collections.abc import Callable
from statistics import median

import torch

WARMUP_STEPS = 80  # bucket autotuning is over by then
TRIALS, TRIAL_STEPS = 12, 4  # the first step of a trial is not timed
MIN_SPEEDUP = 1.03  # less than this is noise


class CompressionTuner:
    """Times whole steps with and without compression, and ends with `use(faster)`.

    It serves compressor="auto". Single messages would mislead, as backward hides some of them.
    With `over_nccl` the host runs ahead of the GPU, so it waits for it around each trial.
    """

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

    def step(self) -> None:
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
