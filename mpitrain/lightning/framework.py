"""What the strategy uses of the package `lightning`."""

# ruff: noqa: F401
from functools import partial

from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from lightning.pytorch import Callback, Trainer, callbacks
from lightning.pytorch.plugins import TorchCheckpointIO
from lightning.pytorch.plugins.environments import SLURMEnvironment
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.utilities import CombinedLoader, rank_zero_info, rank_zero_only
from lightning.pytorch.utilities.model_helpers import is_overridden

from mpitrain.utils.user_code import warn

rank_zero_warn = rank_zero_only(partial(warn, stacklevel=2))
PACKAGE = "lightning"
