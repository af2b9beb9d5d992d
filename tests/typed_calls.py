"""Calls of the public API that mypy must accept, and mistakes that it must reject. Never run.

typed.py hands this file to mypy, which reports a `type: ignore` on a line that it accepts.
"""

from dataclasses import dataclass
from typing import Any, ClassVar, assert_type

import torch
from torch.distributed.fsdp import FSDPModule
from torch.nn.parallel import DistributedDataParallel

import mpitrain as mt
from mpitrain import horovod as hvd
from mpitrain import lightning, transformers
from mpitrain.compressors.exchange import two_step
from mpitrain.synchronizers.protocol import CompressorArgument, SynchronizerArgument
from mpitrain.synchronizers.rounds import Rounds
from mpitrain.utils.protocols import Comm


@dataclass(frozen=True)
class OwnCompressor:
    """Has only the members that are required."""

    unit: int = 8
    feedback: ClassVar[bool] = True
    talk = staticmethod(two_step)


class OwnTopK(mt.TopK):
    pass


class OwnRounds(Rounds):
    pass


class OwnSynchronizer:
    def rounds(self, parts: Any) -> OwnRounds:
        return OwnRounds()


def every_method_is_accepted(sgd: torch.optim.SGD, model: torch.nn.Module) -> None:
    def compress(*compressors: CompressorArgument) -> None: ...
    def synchronize(*synchronizers: SynchronizerArgument) -> None: ...

    by_name = {"embed.*": mt.TopK(0.01), "*.weight": "int8", "*.bias": None}
    compress(None, "int8", by_name, OwnCompressor(), OwnTopK(), mt.BF16(), mt.FP16(), mt.Int8())
    compress(mt.Int4(), mt.Int1(), mt.QSGD(), mt.TernGrad(), mt.Natural(), mt.Sign(), mt.EFSign())
    compress(mt.OneBit(), mt.TopK(), mt.FastSGD(), mt.GTopK(), mt.RandomK(), mt.Threshold())
    compress(mt.DGC(), mt.ScaleCom(), mt.PowerSGD())
    synchronize("bsp", OwnSynchronizer(), mt.OneBitDiLoCo(), mt.LocalSGD(), mt.SparseLoCo())
    synchronize(mt.LeanDiLoCo())
    synchronize(mt.CoCoD(), mt.EASGD(), mt.Gossip(), mt.Stale(), mt.SSP(), mt.Backup(), mt.ASP())
    synchronize(mt.MajorityVote(), mt.OneBitAdam(), mt.LASG())
    synchronize(mt.DiLoCo(between=mt.SharedRun("runs/big", samples=10**9)))
    mt.DistributedOptimizer(sgd, model, compressor=by_name, synchronizer=OwnSynchronizer())


def a_communicator_is_a_comm(comm: mt.Communicator) -> Comm:
    return comm


def the_state_has_the_kind_of_the_model(
    sgd: torch.optim.SGD, model: torch.nn.Module, ddp: DistributedDataParallel, fsdp: FSDPModule
) -> None:
    assert_type(mt.register_compression(ddp, "int8"), mt.DDPState)
    assert_type(mt.register_compression(model=ddp, compressor=mt.TopK()), mt.DDPState)
    assert_type(mt.register_compression(fsdp, "int8", optimizer=sgd), mt.FSDPState)
    assert_type(mt.register_compression(model, "int8"), mt.DDPState | mt.FSDPState)
    assert_type(mt.register_synchronizer(ddp, sgd, mt.LocalSGD()), mt.DDPState)
    assert_type(mt.register_synchronizer([model, model], [sgd], "diloco"), mt.FSDPState)


def groups_may_have_different_options(head: torch.nn.Module, body: torch.nn.Module) -> None:
    plain = {"params": head.parameters(), "adapt": False}
    mt.LARS([{"params": body.parameters()}, plain])
    mt.LAMB([{"params": body.parameters()}, plain])


def the_adapters_take_methods(trainer: Any) -> None:
    transformers.train(trainer, compressor=mt.TopK(), synchronizer=None)
    lightning.MPITrainStrategy("int8", mt.LocalSGD(), find_unused_parameters=True)
    hvd.grouped_allreduce([], compression=hvd.Compression.fp16)


def mistakes(sgd: torch.optim.SGD, model: torch.nn.Module, untyped: Any) -> None:
    mt.DistributedOptimizer(sgd, model, compresor=untyped)  # type: ignore[call-arg]
    mt.DistributedOptimizer(sgd, model, compressor=mt.LocalSGD())  # type: ignore[arg-type]
    mt.DistributedOptimizer(sgd, model, synchronizer=mt.TopK())  # type: ignore[arg-type]
    mt.DistributedOptimizer(sgd, model, synchronizer=None)  # type: ignore[arg-type]
    mt.register_compression(model, mt.LocalSGD())  # type: ignore[call-overload]
    mt.register_compression(model, "int8", optimiser=sgd)  # type: ignore[call-overload]
    mt.register_synchronizer(model, sgd, 8)  # type: ignore[call-overload]
    mt.register_synchronizer(model, sgd, "diloco", compressor=8)  # type: ignore[call-overload]
    transformers.train(untyped, compressor=mt.LocalSGD())  # type: ignore[arg-type]
    transformers.train(untyped, synchronizer=mt.TopK())  # type: ignore[arg-type]
    lightning.MPITrainStrategy(compressor=mt.LocalSGD())  # type: ignore[arg-type]
    lightning.MPITrainStrategy(synchronizer=mt.TopK())  # type: ignore[arg-type]
    hvd.DistributedOptimizer(sgd, compression=mt.TopK())  # type: ignore[arg-type]
