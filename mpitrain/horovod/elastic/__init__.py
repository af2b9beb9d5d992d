"""Horovod's elastic training, on the restarts of `mpitrain launch --max-restarts`."""

from typing import TYPE_CHECKING

from mpitrain.horovod import missing
from mpitrain.horovod.elastic.restarts import run
from mpitrain.horovod.elastic.sampler import ElasticSampler
from mpitrain.horovod.elastic.torch_state import TorchState

__all__ = ["ElasticSampler", "TorchState", "run"]

if not TYPE_CHECKING:  # a type checker would accept every name

    def __getattr__(name: str) -> object:
        missing.refuse(__name__, name)
