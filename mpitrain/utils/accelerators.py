"""Tells whether torch may find an accelerator on this node, without loading torch or a driver."""

import importlib.util
import sys
from collections.abc import Mapping
from pathlib import Path

# torch's library for a kind of GPU, and the files of its drivers. WSL has /dev/dxg, Jetson nvmap.
DRIVER_FILES = {
    "libtorch_cuda.so": ("/proc/driver/nvidia", "/dev/nvidiactl", "/dev/dxg", "/dev/nvmap"),
    "libtorch_hip.so": ("/dev/kfd", "/dev/dxg"),
    "libtorch_xpu.so": ("/dev/dri", "/dev/dxg"),
}
# Packages that add a kind of device to any build of torch.
EXTENSIONS = (
    *("habana_frameworks", "intel_extension_for_pytorch", "torch_mlu", "torch_musa"),
    *("torch_neuronx", "torch_npu", "torch_sdaa", "torch_xla"),
)


def may_be_present(variables: Mapping[str, str]) -> bool:
    """Return False only if this process is sure to compute on CPUs."""
    if sys.platform != "linux" or any(map(is_installed, EXTENSIONS)):
        return True
    torch = importlib.util.find_spec("torch") if is_installed("torch") else None
    folder = Path(torch and torch.origin or "").parent / "lib"
    libraries = set(DRIVER_FILES)
    if (folder / "libtorch_cpu.so").exists():  # a distribution may keep the libraries elsewhere
        libraries = {name for name in libraries if (folder / name).exists()}
    if variables.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        libraries.discard("libtorch_cuda.so")
    return any(Path(file).exists() for name in libraries for file in DRIVER_FILES[name])


def is_installed(package: str) -> bool:
    try:
        return importlib.util.find_spec(package) is not None
    except ValueError:  # it is in `sys.modules` without a spec
        return False
