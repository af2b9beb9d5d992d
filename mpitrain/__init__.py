"""mpitrain: data-parallel training of PyTorch models over MPI.

    import mpitrain as mt
    comm = mt.init()

The names below are loaded on first use, so that `import mpitrain` costs nothing: neither torch nor
MPI. Read `optim.optimizer` first: it is where the parts meet.
"""

import importlib
from typing import TYPE_CHECKING

from mpitrain import _pickles, errors

__version__ = "0.5.0"

if TYPE_CHECKING:  # for editors and type checkers; a test compares this with _HOMES and __all__
    from mpitrain.batch_norm import SyncBatchNorm
    from mpitrain.checkpoint.checkpoints import Checkpoints
    from mpitrain.comm.communicator import Communicator
    from mpitrain.comm.replicas import (
        average_parameters,
        broadcast_optimizer_state,
        broadcast_parameters,
    )
    from mpitrain.comm.stopping import should_save, should_stop
    from mpitrain.comm.world import init, is_initialized, shutdown
    from mpitrain.compressors import (
        BF16,
        DGC,
        FP16,
        QSGD,
        EFSign,
        FastSGD,
        GTopK,
        Int1,
        Int4,
        Int8,
        Natural,
        OneBit,
        PowerSGD,
        RandomK,
        ScaleCom,
        Sign,
        TernGrad,
        Threshold,
        TopK,
    )
    from mpitrain.data import Sampler
    from mpitrain.data.checks import check_data
    from mpitrain.data.hdf5 import HDF5Dataset
    from mpitrain.data.resume import Loop
    from mpitrain.data.worker_signals import protect_workers
    from mpitrain.optim.hooks.ddp import DDPState, register_compression, register_synchronizer
    from mpitrain.optim.hooks.fsdp import FSDPState
    from mpitrain.optim.lamb import LAMB
    from mpitrain.optim.lars import LARS
    from mpitrain.optim.lion import Lion, Signum
    from mpitrain.optim.optimizer import DistributedOptimizer
    from mpitrain.run.run import Run
    from mpitrain.runtime.preemption.ending import Ending
    from mpitrain.runtime.progress import Progress, record
    from mpitrain.runtime.steps import note_step
    from mpitrain.shared_run.run import SharedRun
    from mpitrain.synchronizers import (
        ASP,
        EASGD,
        LASG,
        SSP,
        Backup,
        CoCoD,
        DiLoCo,
        Gossip,
        LeanDiLoCo,
        LocalSGD,
        MajorityVote,
        OneBitAdam,
        OneBitDiLoCo,
        SparseLoCo,
        Stale,
    )
    from mpitrain.utils.refusals import allow

# module: the public names that it defines
_HOMES = {
    "batch_norm": "SyncBatchNorm",
    "checkpoint.checkpoints": "Checkpoints",
    "comm.communicator": "Communicator",
    "comm.replicas": "average_parameters broadcast_optimizer_state broadcast_parameters",
    "comm.stopping": "should_save should_stop",
    "comm.world": "init is_initialized shutdown",
    "compressors": "BF16 DGC FP16 QSGD EFSign FastSGD GTopK Int1 Int4 Int8 Natural "
                   "OneBit PowerSGD RandomK ScaleCom Sign TernGrad Threshold TopK",
    "data": "Sampler",
    "data.checks": "check_data",
    "data.hdf5": "HDF5Dataset",
    "data.resume": "Loop",
    "data.worker_signals": "protect_workers",
    "optim.hooks.ddp": "DDPState register_compression register_synchronizer",
    "optim.hooks.fsdp": "FSDPState",
    "optim.lamb": "LAMB",
    "optim.lars": "LARS",
    "optim.lion": "Lion Signum",
    "optim.optimizer": "DistributedOptimizer",
    "run.run": "Run",
    "runtime.preemption.ending": "Ending",
    "runtime.progress": "Progress record",
    "runtime.steps": "note_step",
    "shared_run.run": "SharedRun",
    "synchronizers": "ASP EASGD LASG SSP Backup CoCoD DiLoCo Gossip LocalSGD SparseLoCo Stale "
                     "MajorityVote OneBitAdam OneBitDiLoCo LeanDiLoCo",
    "utils.refusals": "allow",
}

__all__ = [
    "ASP", "BF16", "Backup", "Checkpoints", "CoCoD", "Communicator", "DGC", "DiLoCo",
    "DistributedOptimizer", "EASGD", "EFSign", "Ending", "FP16", "GTopK", "Gossip", "Int4", "Int8",
    "LocalSGD", "Loop", "Natural", "OneBit", "PowerSGD", "Progress", "QSGD", "RandomK", "SSP",
    "Sampler", "ScaleCom", "Sign", "Stale", "SyncBatchNorm", "TernGrad", "Threshold", "TopK",
    "Lion", "MajorityVote", "OneBitAdam", "Signum",
    "broadcast_optimizer_state", "broadcast_parameters", "check_data", "init", "is_initialized",
    "DDPState", "FSDPState", "register_compression", "register_synchronizer", "HDF5Dataset",
    "LAMB", "LARS", "SharedRun",
    "LASG", "FastSGD", "SparseLoCo", "average_parameters", "protect_workers", "Int1",
    "OneBitDiLoCo", "LeanDiLoCo", "allow", "Run",
    "note_step", "record", "should_save", "should_stop", "shutdown", "errors", "__version__",
]

_pickles.install()
importlib.import_module("mpitrain.runtime.first_import").begin()

if not TYPE_CHECKING:  # or a type checker would accept any name
    def __getattr__(name):
        home = next((home for home, names in _HOMES.items() if name in names.split()), None)
        if home:
            globals()[name] = getattr(importlib.import_module(f"mpitrain.{home}"), name)
            return globals()[name]
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__():
    return sorted(__all__)
