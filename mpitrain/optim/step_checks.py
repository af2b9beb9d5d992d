"""Warns if all ranks read the same batches, or if the method's optimizer no longer steps."""

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from mpitrain.utils.protocols import Channel, Work
from mpitrain.utils.torch_compat import disable_dynamo
from mpitrain.utils.user_code import warn

STEPS = 2  # whose gradients are compared; the first may be a warm-up on a fixed batch
TOLERANCE = 1e-5  # relative; the kernels of a GPU need not be deterministic
CHANGES = 3  # of a parameter without a step; SAM changes it less often


class SameBatchesCheck:
    """Compares the ranks' local gradients of the first steps, in one small all-reduce.

    Create it before the hooks that take gradients into buckets.
    """

    def __init__(self, params: Sequence[Tensor], channel: Channel, rank: int, size: int) -> None:
        self._channel, self._rank, self._size = channel, rank, size
        self._steps = 0 if size > 1 else STEPS
        self._summaries: dict[tuple[int, int], Tensor] = {}  # norm and sum, by step and parameter
        shape = 2, STEPS, len(params), 2
        self._extremes = torch.zeros(shape, dtype=torch.float64, device="cpu")  # of x and -x
        self._work: Work | None = None
        self._handles = [
            param.register_post_accumulate_grad_hook(partial(self._record, index))
            for index, param in enumerate(params)
            if param.requires_grad and param.is_floating_point() and size > 1
        ]

    @disable_dynamo
    def _record(self, index: int, param: Tensor) -> None:
        if type(param.grad) is Tensor and param.grad.layout is torch.strided:
            gradient = param.grad.detach()
            self._summaries[self._steps, index] = torch.stack([gradient.norm(), gradient.sum()])

    def step(self, may_wait: bool = True) -> None:
        """Call it after the same steps on all ranks.

        It never waits in the step that launches the all-reduce: with two optimizers, another rank
        may still be in a backward that needs this rank's next call.
        """
        if may_wait:
            self.finish()
        self._steps += 1
        if self._steps == STEPS:
            self.close()
            while self._summaries:
                place, summary = self._summaries.popitem()
                self._extremes[0][place] = summary.cpu().nan_to_num(0.0, 0.0, 0.0)
            self._extremes[1] = -self._extremes[0]
            flat = self._extremes.view(-1)
            self._work = self._channel.all_reduce(flat, op="max", what="gradient norms")

    def finish(self) -> None:
        """Wait for the all-reduce, if it is in flight, and warn if the gradients were equal."""
        work, self._work = self._work, None
        if work is None:
            return
        work.wait()
        spread, scale = self._extremes.sum(0), self._extremes[0].abs().sum(-1, keepdim=True)
        if self._rank == 0 and scale.any() and (spread <= TOLERANCE * scale).all():
            warn(
                f"all {self._size} ranks compute the same gradients, so they seem to read the same "
                "batches: divide the data with mpitrain.Sampler or DistributedSampler, or seed "
                "each rank's data differently"
            )

    def close(self) -> None:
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
