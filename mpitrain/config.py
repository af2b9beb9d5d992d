"""Options: their checks, and the MPITRAIN_* variables. Not the launcher's variables: see `launch`.

The environment is read here and in `launch` only. A keyword argument wins over a variable, a
variable over the default. A wrong value is a UsageError that names the nearest right one.
"""

import difflib
import os
from dataclasses import dataclass

from mpitrain.errors import UsageError

ALLOCATOR_VARIABLES = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF")  # torch reads both
# The variables that decide whether an MPI library accepts device pointers: the kind of memory, its
# switches for GPUs, and its choice of transports.
GPU_VARIABLES = (
    *ALLOCATOR_VARIABLES,
    "MPICH_GPU_SUPPORT_ENABLED", "MPICH_GPU_IPC_ENABLED", "MPIR_CVAR_ENABLE_GPU",
    "MPIR_CVAR_CH4_OFI_ENABLE_HMEM", "MV2_USE_CUDA", "MVP_USE_CUDA", "MVP_ENABLE_GPU",
    "I_MPI_OFFLOAD", "I_MPI_FABRICS", "I_MPI_OFI_PROVIDER", "OMPI_MCA_pml", "OMPI_MCA_btl",
    "OMPI_MCA_mtl", "OMPI_MCA_accelerator", "OMPI_MCA_opal_cuda_support",
    "OMPI_MCA_mpi_cuda_support", "UCX_TLS", "UCX_MEMTYPE_CACHE", "FI_PROVIDER", "FI_HMEM",
    "PSM2_CUDA", "PSM3_CUDA", "PSP_CUDA")
# ROCm applies the first, and then one of the others to what is left.
VISIBLE_DEVICES = ("ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES")
DEVICE_BACKENDS = ("mpi", "nccl")
TIMEOUT = 600  # seconds: the default of MPITRAIN_TIMEOUT


def check_choice(option, value, known):
    """Return `value` if it is one of `known`, else raise a UsageError naming the nearest."""
    known = list(known)
    if value in known:
        return value
    raise UsageError(f"{option}={value!r}: {nearest(value, known)}")


def check_names(names, known, what="option"):
    """Raise a UsageError for the first of `names` that is not in `known`."""
    for name in names:
        if name not in known:
            raise UsageError(f"unknown {what} {name!r}; {nearest(name, known)}")


def nearest(value, known):
    """Say which of `known` was probably meant, and list them all if none is near."""
    close = difflib.get_close_matches(str(value), [str(k) for k in known], n=1, cutoff=0.6)
    if close:
        return f"did you mean {close[0]!r}?"
    return "choose one of " + ", ".join(str(k) for k in known)


@dataclass(frozen=True)
class Environment:
    """What the MPITRAIN_* variables say; see `environment`."""

    executor: str      # auto, native, python: which executor runs the plans
    timeout: float     # seconds until a wait is given up, if mt.init is not told
    warn_after: float  # seconds until a wait is told of
    run_dir: str       # the run directory: stop file, status pages; '' if there is none
    native: str        # path of the native library, '' for the one that was built
    table: str         # path of the measured table, 'none' for no table, '' for the usual places
    trace: str         # folder of the trace, '' for none
    config_home: str   # the folder of the user's settings
    finalize_timeout: float = 30.0  # seconds that MPI_Finalize may take
    mapped_buffers: bool = True     # whether the ranks of a node map each other's gradient buffers
    triton: bool = True             # whether compressors may use Triton kernels on GPUs


def environment(variables=os.environ):
    """Read the MPITRAIN_* variables. Local; raises UsageError for an unusable value."""
    executor = check_choice("MPITRAIN_EXECUTOR", variables.get("MPITRAIN_EXECUTOR", "auto"),
                            ("auto", "native", "python"))
    is_measuring = "MPITRAIN_MEASURING" in variables  # such a program is no part of the run
    return Environment(executor=executor, timeout=timeout_or(TIMEOUT, variables),
                       warn_after=_seconds(variables, "MPITRAIN_WARN_AFTER", "60"),
                       finalize_timeout=_seconds(variables, "MPITRAIN_FINALIZE_TIMEOUT", "30"),
                       mapped_buffers=_switch(variables, "MPITRAIN_MAPPED_BUFFERS"),
                       triton=_switch(variables, "MPITRAIN_TRITON"),
                       run_dir="" if is_measuring else variables.get("MPITRAIN_RUN_DIR", ""),
                       native=variables.get("MPITRAIN_NATIVE", ""),
                       table=variables.get("MPITRAIN_TABLE", ""),
                       trace=trace_directory(variables),
                       config_home=variables.get("XDG_CONFIG_HOME")
                       or os.path.join(os.path.expanduser("~"), ".config"))


def child_environment(without=(), **settings):
    """Return the variables for a process of our own: these, but for prefixes, and `settings`."""
    return {name: value for name, value in os.environ.items()
            if not name.startswith(tuple(without))} | settings


def gpu_variables(variables=os.environ):
    """Return those of GPU_VARIABLES that are set, with their values. Local."""
    return {name: variables[name] for name in GPU_VARIABLES if name in variables}


def gpu_order(variables=os.environ):
    """Return the variables that renumber the GPUs as MPITRAIN_GPU_ORDER lists them. Local.

    There are none if the scheduler or the user has already selected or reordered GPUs.
    """
    order = variables.get("MPITRAIN_GPU_ORDER", "")
    numbers = [str(number) for number in range(order.count(",") + 1)]
    if order and set(order.split(",")) != set(numbers):
        raise UsageError(f"MPITRAIN_GPU_ORDER={order!r}: list each GPU of a node once, as 3,2,1,0")
    present = [name for name in VISIBLE_DEVICES if name in variables]
    if not order or any(variables[name].split(",") != numbers for name in present):
        return {}
    return {present[0] if present else "CUDA_VISIBLE_DEVICES": order}


def timeout_or(default, variables=os.environ):
    """Return the seconds of MPITRAIN_TIMEOUT, `default` where it is not set. Local."""
    return _seconds(variables, "MPITRAIN_TIMEOUT", str(default))


def trace_directory(variables=os.environ):
    """Return MPITRAIN_TRACE, '' if it is unset. Unlike `environment`, it never raises."""
    return variables.get("MPITRAIN_TRACE", "")


def backend_wanted(variables=os.environ):
    """Say whether torch.distributed is to be offered our backend: MPITRAIN_BACKEND. Local."""
    return _switch(variables, "MPITRAIN_BACKEND")


def device_backend(argument=None, variables=os.environ):
    """Return `argument`, else MPITRAIN_DEVICE_BACKEND, else ''. Local."""
    if argument is not None:
        return check_choice("device_backend", argument, DEVICE_BACKENDS)
    value = variables.get("MPITRAIN_DEVICE_BACKEND", "")
    return value and check_choice("MPITRAIN_DEVICE_BACKEND", value, DEVICE_BACKENDS)


def allows_cpu(variables=os.environ):
    """Say whether a job may leave the GPUs that it was granted unused: MPITRAIN_ALLOW_CPU."""
    return _switch(variables, "MPITRAIN_ALLOW_CPU", default="0")


def accelerate_size(variables=os.environ):
    """Return the number of ranks that Accelerate would see under torchrun or an mpiexec.

    It is 1 under srun, whose shell may submit a job for GPUs with this environment.
    """
    names = ["OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE"]
    names += ["PMI_SIZE"] * ("MPI_LOCALNRANKS" in variables)
    names += ["WORLD_SIZE"] * ("TORCHELASTIC_RUN_ID" in variables)
    return max((int(variables[x]) for x in names if variables.get(x, "").isdecimal()), default=1)


def transport_defaults_wanted(variables=os.environ):
    """Say whether MPI is given our TCP settings: MPITRAIN_TRANSPORT_DEFAULTS. Local."""
    return _switch(variables, "MPITRAIN_TRANSPORT_DEFAULTS")


def _switch(variables, name, default="1"):
    return check_choice(name, variables.get(name) or default, ("0", "1")) == "1"


def _seconds(variables, name, default):
    text = variables.get(name, default)
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not seconds > 0:
        raise UsageError(f"{name}={text!r}: give a number of seconds above 0")
    return seconds


def prefer(name, value, variables=os.environ):
    """Set the variable MPITRAIN_`name` of this process: for a command, before `mpitrain.init`."""
    variables[f"MPITRAIN_{name}"] = value
