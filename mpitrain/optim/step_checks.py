"""Warns if all ranks read the same batches, or if the method's optimizer no longer steps."""

from collections.abc import Sequence
from functools import partial
from zlib import crc32

import torch
from torch import Tensor

from mpitrain.data import checks
from mpitrain.errors import ResultWarning
from mpitrain.executors.engine.control import FINGERPRINTS
from mpitrain.utils.gpu_streams import HostCopy, is_capturing
from mpitrain.utils.protocols import Comm
from mpitrain.utils.torch_compat import never_compile
from mpitrain.utils.user_code import warn

STEP = 12  # whose gradients are compared; earlier ones may be a warm-up on a fixed batch
CHANGES = 3  # of a parameter without a step; SAM changes it less often


class SameBatchesCheck:
    """Compares a fingerprint of one step's local gradients in the control all-reduce.

    Create it before the hooks that take gradients into buckets.
    """

    def __init__(self, params: Sequence[Tensor], comm: Comm) -> None:
        self._comm = comm
        self._steps = 0
        self._fingerprint = 0  # none, or the warning was given
        comm.control.fingerprint = comm.control.common_fingerprint = 0
        self._summaries: dict[int, HostCopy] = {}  # norm and sum, by parameter
        on_gpu = any(param.device.type != "cpu" for param in params)
        self._read_step = STEP + 1 if on_gpu else STEP  # so that the host need not wait for them
        self._handles = [
            param.register_post_accumulate_grad_hook(partial(self._record, index))
            for index, param in enumerate(params)
            if param.requires_grad and param.is_floating_point() and comm.size > 1
        ]

    @never_compile
    def _record(self, index: int, param: Tensor) -> None:
        grad = param.grad
        if self._steps == STEP - 1 and type(grad) is Tensor and grad.layout is torch.strided:
            summary = torch.stack([grad.detach().norm(), grad.detach().sum()])
            self._summaries[index] = HostCopy(summary)

    def step(self) -> None:
        """Call it after each step. Local."""
        comm = self._comm
        self._steps += 1
        if self._steps == self._read_step:
            self.close()
            self._offer_fingerprint()
        elif self._is_shared_by_all_ranks() and comm.rank == 0:
            self._fingerprint = 0
            warn(
                f"all {comm.size} ranks computed the same gradients in step {STEP}. Unless that is "
                "intended, they read the same batches: divide the data with mpitrain.Sampler or "
                "DistributedSampler, or seed each rank's data differently",
                ResultWarning,
            )

    def _offer_fingerprint(self) -> None:
        """Let the next control all-reduce carry a fingerprint, unless the gradients prove nothing.

        Zero or overflowed gradients are equal for any batch. With a sampler that is known to divide
        the data, the batches differ even if the gradients do not.
        """
        summaries = [summary.result().abs().tolist() for summary in self._summaries.values()]
        norm = sum(norm for norm, _ in summaries)
        total = sum(total for _, total in summaries)
        if 0 < norm < torch.inf and not checks.dividing_samplers:
            text = f"{norm:.4e} {total:.4e}"  # the kernels of a GPU need not be deterministic
            self._fingerprint = crc32(text.encode()) % FINGERPRINTS
            self._comm.control.fingerprint = self._fingerprint

    def _is_shared_by_all_ranks(self) -> bool:
        return self._fingerprint != 0 and self._fingerprint == self._comm.control.common_fingerprint

    def close(self) -> None:
        while self._handles:
            self._handles.pop().remove()


class IdleOptimizerCheck:
    """Watches whether the last parameter keeps changing between backward passes without a step.

    It samples after 2, 4, 8, ... passes, so gradient accumulation costs next to nothing. It only
    warns, because an inner loop of meta-learning looks the same.
    """

    def __init__(self, params: Sequence[Tensor]) -> None:
        self._stepping = False
        self._warned = False
        self._passes = 0
        self._samples: list[HostCopy] = []
        last = [param for param in params if param.requires_grad][-1:]
        self._handles = [param.register_post_accumulate_grad_hook(self._count) for param in last]

    def restart(self, stepping: bool) -> None:
        """Call it before and after each step. LBFGS runs many passes within one."""
        self._stepping = stepping
        self._passes = 0
        self._samples = []

    @never_compile
    def _count(self, param: Tensor) -> None:
        self._passes += 1
        is_due = self._passes > 1 and self._passes.bit_count() == 1  # a power of two
        if not is_due or self._stepping or self._warned:
            return
        if param.is_cuda and is_capturing():  # the copy's event could not be queried
            return
        self._samples.append(HostCopy(param.detach().norm()))
        arrived = self._samples if param.is_cpu else self._samples[:-1]  # do not wait for a GPU
        if len(arrived) <= CHANGES:
            return
        norms = torch.stack([sample.result() for sample in arrived])
        if (norms.diff().abs() > 0).sum() >= CHANGES:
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
