"""What the strategy uses of the package `pytorch_lightning`."""

# ruff: noqa: F401
from functools import partial

from lightning_fabric.utilities.cloud_io import get_filesystem
from lightning_fabric.utilities.distributed import DistributedSamplerWrapper
from pytorch_lightning import Callback, Trainer, callbacks
from pytorch_lightning.plugins import TorchCheckpointIO
from pytorch_lightning.plugins.environments import SLURMEnvironment
from pytorch_lightning.strategies import DDPStrategy
from pytorch_lightning.utilities import CombinedLoader, rank_zero_info, rank_zero_only
from pytorch_lightning.utilities.model_helpers import is_overridden

from mpitrain.utils.user_code import warn

rank_zero_warn = rank_zero_only(partial(warn, stacklevel=2))
PACKAGE = "pytorch_lightning"
