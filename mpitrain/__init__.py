"""mpitrain: data-parallel training of PyTorch models over MPI.

    import mpitrain as mt
    comm = mt.init()

The names below are loaded on first use, so that `import mpitrain` costs nothing: neither torch nor
MPI. Read `optimizer` first: it is where the parts meet.
"""

import importlib

__version__ = "0.1.0"

# public name: the module it is defined in ('' if it is that module)
_HOMES = {
    "init": "world", "shutdown": "world", "is_initialized": "world",
    "Communicator": "communicator",
    "Sampler": "data", "Loop": "resume", "check_data": "datasets",
    "DistributedOptimizer": "optimizer",
    "broadcast_parameters": "replicas", "broadcast_optimizer_state": "replicas",
    **dict.fromkeys(("BF16", "DGC", "FP16", "QSGD", "EFSign", "GTopK", "Int4", "Int8", "Natural",
                     "OneBit", "PowerSGD", "RandomK", "ScaleCom", "Sign", "TernGrad", "Threshold",
                     "TopK"), "compressors"),
    "LocalSGD": "synchronizers", "DiLoCo": "synchronizers", "CoCoD": "synchronizers",
    "EASGD": "synchronizers", "Gossip": "synchronizers", "Stale": "synchronizers",
    "SSP": "synchronizers", "Backup": "synchronizers", "ASP": "synchronizers",
    "SyncBatchNorm": "batch_norm",
    "Checkpoints": "checkpoint",
    "record": "progress",
    "errors": "",
}

__all__ = [*_HOMES, "__version__"]


def __getattr__(name):
    if name not in _HOMES:
        raise AttributeError(f"module 'mpitrain' has no attribute {name!r}")
    home = _HOMES[name]
    module = importlib.import_module("mpitrain." + (home or name))
    value = getattr(module, name) if home else module
    globals()[name] = value
    return value


def __dir__():
    return sorted(__all__)
