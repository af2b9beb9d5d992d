"""Warns if all ranks read the same batches, or if the method's optimizer no longer steps."""

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor

from mpitrain.utils.torch_compat import disable_dynamo
from mpitrain.utils.user_code import warn

STEPS, EQUAL_STEPS = 3, 2  # gradients are compared in so many steps, and so many must be equal
TOLERANCE = 1e-5  # relative; the kernels of a GPU need not be deterministic
CHANGES = 3  # of a parameter without a step; SAM changes it less often


class SameBatchesCheck:
    """Compares the ranks' local gradients until they differ, which is usually the first step.

    Create it before the hooks that take gradients for the all-reduce.
    """

    def __init__(self, params: Sequence[Tensor], rank: int, size: int) -> None:
        self.steps_left = STEPS if size > 1 else 0
        self._rank, self._size, self._count, self._equal_steps = rank, size, len(params), 0
        self._summaries: dict[int, Tensor] = {}  # norm and sum, by parameter index
        self._handles = [
            param.register_post_accumulate_grad_hook(partial(self._record, index))
            for index, param in enumerate(params)
            if param.requires_grad and param.is_floating_point() and self.steps_left
        ]

    @disable_dynamo
    def _record(self, index: int, param: Tensor) -> None:
        if type(param.grad) is Tensor and param.grad.layout is torch.strided:
            gradient = param.grad.detach()
            self._summaries[index] = torch.stack([gradient.norm(), gradient.sum()])

    def compare(self, all_reduce_max: Callable[[Tensor], None]) -> None:
        """Call it after a step, while there are `steps_left`. Collective."""
        own = torch.zeros(self._count, 2, dtype=torch.float64, device="cpu")
        while self._summaries:
            index, summary = self._summaries.popitem()
            own[index] = summary.cpu()
        extremes = torch.stack([own, -own]).nan_to_num(0.0, 0.0, 0.0)
        all_reduce_max(extremes.view(-1))
        spread, scale = extremes.sum(0), extremes[0].abs().sum(1, keepdim=True)
        equal = bool((spread <= TOLERANCE * scale).all())
        self.steps_left -= 1
        self._equal_steps += equal and bool(scale.any())
        if not equal or not self.steps_left or self._equal_steps == EQUAL_STEPS:
            self.close()
        if self._equal_steps == EQUAL_STEPS and self._rank == 0:
            warn(
                f"all {self._size} ranks compute the same gradients, so they seem to read the same "
                "batches: divide the data with mpitrain.Sampler or DistributedSampler, or seed "
                "each rank's data differently"
            )

    def close(self) -> None:
        self.steps_left = 0
        while self._handles:
            self._handles.pop().remove()


class IdleOptimizerCheck:
    """Watches whether the last parameter keeps changing between backward passes without a step.

    It samples after 2, 4, 8, ... passes, so gradient accumulation costs next to nothing. It only
    warns, because an inner loop of meta-learning looks the same.
    """

    def __init__(self, params: Sequence[Tensor]) -> None:
        self._stepping = self._warned = False
        self._passes = 0
        self._samples: list[Tensor] = []
        last = [param for param in params if param.requires_grad][-1:]
        self._handles = [param.register_post_accumulate_grad_hook(self._count) for param in last]

    def restart(self, stepping: bool) -> None:
        """Call it before and after each step. LBFGS runs many passes within one."""
        self._stepping, self._passes, self._samples = stepping, 0, []

    @disable_dynamo
    def _count(self, param: Tensor) -> None:
        self._passes += 1
        if self._stepping or self._warned or self._passes == 1 or self._passes.bit_count() != 1:
            return
        self._samples.append(param.detach().norm())
        if len(self._samples) <= CHANGES:
            return
        if (torch.stack(self._samples).diff().abs() > 0).sum() >= CHANGES:
            self._warned = True
            warn(
                f"the model has been trained for {self._passes} backward passes, but the optimizer "
                "of its compressor or synchronizer no longer steps, so local steps are not "
                "averaged and residuals are not applied: close() the method on all ranks, and set "
                "it up again with the new optimizer"
            )

    def close(self) -> None:
        while self._handles:
            self._handles.pop().remove()
