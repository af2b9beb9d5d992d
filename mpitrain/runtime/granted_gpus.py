"""Stops a job that would train on CPUs while it holds GPUs. It does not import torch."""

import sys
from typing import Any

from mpitrain import config
from mpitrain.errors import UsageError
from mpitrain.runtime import launch
from mpitrain.utils import gpu_threads


def check(device: Any = None) -> None:
    """Raise UsageError if the scheduler has granted GPUs, and torch can use none. Local.

    device: The one that this rank has taken, if it has tried.
    """
    torch = sys.modules.get("torch")
    if torch is None or config.allows_cpu() or not (granted := launch.granted_gpus()):
        return
    if torch.accelerator.is_available() or gpu_threads.gpu_type():
        if device is None or device.type != "cpu" or not gpu_threads.gpu_type():
            return
        cause = "this rank cannot open its GPU; look for other processes on it with nvidia-smi"
    else:
        cause = find_cause(torch)
    raise UsageError(
        f"the job was granted GPUs ({granted}), but would train on CPUs: {cause}. "
        "If this is intended, set MPITRAIN_ALLOW_CPU=1"
    )


def find_cause(torch: Any) -> str:
    """Return why `torch` sees no GPU, and the remedy."""
    name, version = f"torch {torch.__version__}", torch.version
    if not (version.cuda or version.hip or getattr(version, "xpu", None)):
        return (
            f"{name} is built for CPUs; install a build for your GPUs, as with "
            "`pip install --force-reinstall torch` for NVIDIA's"
        )
    if not (version.cuda or version.hip):
        return f"{name} is built for Intel GPUs, and finds none; check the driver"
    runtime = f"ROCm {version.hip}" if version.hip else f"CUDA {version.cuda}"
    try:
        torch.cuda.init()  # `is_available` only warns; see device_count_impl in c10/cuda
        error = "no GPU is visible"
    except RuntimeError as cause:
        error = str(cause).partition(". ")[0].splitlines()[0].rstrip(".")
    return (
        f"{name} is built for {runtime}, and says {error!r}; install a torch that suits the "
        "node's GPUs and the version of their driver"
    )
