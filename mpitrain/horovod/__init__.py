"""Horovod's PyTorch API on top of mpitrain.

Replace `import horovod.torch as hvd` by `import mpitrain.horovod as hvd`.
"""

from types import ModuleType as _Module
from typing import TYPE_CHECKING as _TYPE_CHECKING

from torch.distributed import DistBackendError as _BackendError

from mpitrain.batch_norm import SyncBatchNorm as SyncBatchNorm
from mpitrain.horovod import elastic as elastic
from mpitrain.horovod import missing as _missing
from mpitrain.horovod.compression import Compression as Compression
from mpitrain.horovod.mpi_ops import Adasum as Adasum
from mpitrain.horovod.mpi_ops import Average as Average
from mpitrain.horovod.mpi_ops import Max as Max
from mpitrain.horovod.mpi_ops import Min as Min
from mpitrain.horovod.mpi_ops import Product as Product
from mpitrain.horovod.mpi_ops import Sum as Sum
from mpitrain.horovod.mpi_ops import allgather as allgather
from mpitrain.horovod.mpi_ops import allgather_async as allgather_async
from mpitrain.horovod.mpi_ops import allreduce as allreduce
from mpitrain.horovod.mpi_ops import allreduce_ as allreduce_
from mpitrain.horovod.mpi_ops import allreduce_async as allreduce_async
from mpitrain.horovod.mpi_ops import allreduce_async_ as allreduce_async_
from mpitrain.horovod.mpi_ops import alltoall as alltoall
from mpitrain.horovod.mpi_ops import alltoall_async as alltoall_async
from mpitrain.horovod.mpi_ops import barrier as barrier
from mpitrain.horovod.mpi_ops import broadcast as broadcast
from mpitrain.horovod.mpi_ops import broadcast_ as broadcast_
from mpitrain.horovod.mpi_ops import broadcast_async as broadcast_async
from mpitrain.horovod.mpi_ops import broadcast_async_ as broadcast_async_
from mpitrain.horovod.mpi_ops import grouped_allgather as grouped_allgather
from mpitrain.horovod.mpi_ops import grouped_allgather_async as grouped_allgather_async
from mpitrain.horovod.mpi_ops import grouped_allreduce as grouped_allreduce
from mpitrain.horovod.mpi_ops import grouped_allreduce_ as grouped_allreduce_
from mpitrain.horovod.mpi_ops import grouped_allreduce_async as grouped_allreduce_async
from mpitrain.horovod.mpi_ops import grouped_allreduce_async_ as grouped_allreduce_async_
from mpitrain.horovod.mpi_ops import grouped_reducescatter as grouped_reducescatter
from mpitrain.horovod.mpi_ops import grouped_reducescatter_async as grouped_reducescatter_async
from mpitrain.horovod.mpi_ops import join as join
from mpitrain.horovod.mpi_ops import poll as poll
from mpitrain.horovod.mpi_ops import reducescatter as reducescatter
from mpitrain.horovod.mpi_ops import reducescatter_async as reducescatter_async
from mpitrain.horovod.mpi_ops import sparse_allreduce_async as sparse_allreduce_async
from mpitrain.horovod.mpi_ops import synchronize as synchronize
from mpitrain.horovod.optimizer import DistributedOptimizer as DistributedOptimizer
from mpitrain.horovod.process_sets import ProcessSet as ProcessSet
from mpitrain.horovod.process_sets import add_process_set as add_process_set
from mpitrain.horovod.process_sets import ccl_built as ccl_built
from mpitrain.horovod.process_sets import cross_rank as cross_rank
from mpitrain.horovod.process_sets import cross_size as cross_size
from mpitrain.horovod.process_sets import cuda_built as cuda_built
from mpitrain.horovod.process_sets import ddl_built as ddl_built
from mpitrain.horovod.process_sets import global_process_set as global_process_set
from mpitrain.horovod.process_sets import gloo_built as gloo_built
from mpitrain.horovod.process_sets import gloo_enabled as gloo_enabled
from mpitrain.horovod.process_sets import init as init
from mpitrain.horovod.process_sets import is_homogeneous as is_homogeneous
from mpitrain.horovod.process_sets import is_initialized as is_initialized
from mpitrain.horovod.process_sets import local_rank as local_rank
from mpitrain.horovod.process_sets import local_size as local_size
from mpitrain.horovod.process_sets import mpi_built as mpi_built
from mpitrain.horovod.process_sets import mpi_enabled as mpi_enabled
from mpitrain.horovod.process_sets import mpi_threads_supported as mpi_threads_supported
from mpitrain.horovod.process_sets import nccl_built as nccl_built
from mpitrain.horovod.process_sets import rank as rank
from mpitrain.horovod.process_sets import remove_process_set as remove_process_set
from mpitrain.horovod.process_sets import rocm_built as rocm_built
from mpitrain.horovod.process_sets import shutdown as shutdown
from mpitrain.horovod.process_sets import size as size
from mpitrain.horovod.state import allgather_object as allgather_object
from mpitrain.horovod.state import broadcast_object as broadcast_object
from mpitrain.horovod.state import broadcast_optimizer_state as broadcast_optimizer_state
from mpitrain.horovod.state import broadcast_parameters as broadcast_parameters

HorovodInternalError = _BackendError  # a RuntimeError, which process groups raise already
__all__ = [name for name in dir() if name[0] != "_" and not isinstance(globals()[name], _Module)]
__all__ += ["elastic"]

if not _TYPE_CHECKING:  # a type checker would accept every name

    def __getattr__(name: str) -> object:
        _missing.refuse(__name__, name)
