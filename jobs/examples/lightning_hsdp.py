"""Train sharded replicas (HSDP) with Lightning and lean DiLoCo, on one node or several.

    mpitrain launch -n 4 jobs/examples/lightning_hsdp.py

It saves after each epoch, but not on a stop request, and the same command resumes. Needs
lightning_module.py, task.py, devices.py, sharding.py and `pip install lightning`. The limits are in
docs/lightning.md.
"""

import os
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import lightning
import torch
import torch.distributed.checkpoint as dcp
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.fsdp import FSDPModule
from torch.utils.data import DataLoader, TensorDataset

import mpitrain as mt
from devices import choose_device
from lightning_module import Module
from sharding import shard
from task import inputs, loss_of

COMPLETE = "method/.metadata"  # the last file that a save writes


class HSDPStrategy(ModelParallelStrategy):
    """Takes local steps, validates the mean of the replicas, and saves the method's state."""

    def __init__(self, ranks: int) -> None:
        super().__init__(data_parallel_size=ranks, tensor_parallel_size=1)
        self.method: Any = None
        self.averaging = ExitStack()

    def setup(self, trainer: lightning.Trainer) -> None:
        super().setup(trainer)
        if trainer.state.fn == "fit":
            if self.method:
                self.method.close()  # of an earlier `fit`
            module = trainer.lightning_module
            self.method = mt.register_synchronizer(module, self.optimizers, "lean_diloco")

    def on_validation_start(self) -> None:
        if self.method:
            self.averaging.enter_context(self.method.averaged_model())

    def on_validation_end(self) -> None:
        self.averaging.close()

    def on_train_end(self) -> None:
        self.method.synchronize()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Make the replicas equal, before Lightning copies weights and optimizer for a save."""
        if self.method:
            self.averaging.close()  # ModelCheckpoint may save before `on_validation_end`
            self.method.synchronize()
            self.method_state = self.method.stateful().state_dict()
        return super().lightning_module_state_dict()

    def save_checkpoint(self, checkpoint: Any, filepath: Any, storage_options: Any = None) -> None:
        path = Path(self.broadcast(filepath))
        resumable = checkpoint.get("optimizer_states")
        if self.is_global_zero:
            (path / COMPLETE).unlink(missing_ok=True)  # `save_last` overwrites its checkpoint
        super().save_checkpoint(checkpoint, path, storage_options)
        if resumable:
            dcp.save({"method": self.method_state}, checkpoint_id=path / "method")
        self.method_state = None

    def load_checkpoint(self, checkpoint_path: Any, weights_only: Any = None) -> dict[str, Any]:
        checkpoint = super().load_checkpoint(checkpoint_path, weights_only)
        if self.method:
            self.method.stateful().load(Path(checkpoint_path, "method"), "method")
        return checkpoint


class ShardedModule(Module):
    def configure_model(self) -> None:
        if isinstance(self.net, FSDPModule):  # each `fit` and `validate` calls this hook
            self.net.reshard()
        else:
            shard(self.net, self.trainer.strategy.root_device)

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        x, y = batch
        self.log("val_loss", loss_of(self.net(x), y), prog_bar=True, sync_dist=True)

    def val_dataloader(self) -> DataLoader[tuple[torch.Tensor, ...]]:
        unseen = -inputs[:64]
        return DataLoader(TensorDataset(unseen, unseen.sin()), 16)


ranks = int(os.environ.get("WORLD_SIZE", 1))
ranks_per_node = int(os.environ.get("LOCAL_WORLD_SIZE", 1))
directory = Path("runs/lightning_hsdp")  # all nodes must share it
trainer = lightning.Trainer(
    accelerator=choose_device().type,
    devices=ranks_per_node,
    num_nodes=ranks // ranks_per_node,
    max_epochs=2,
    inference_mode=False,  # or FSDP2 could not train after `trainer.validate`
    default_root_dir=directory,
    callbacks=[ModelCheckpoint(directory, save_on_train_epoch_end=True)],
    strategy=HSDPStrategy(ranks),
)
# ckpt_path="last" could choose a checkpoint whose save was interrupted.
saved = sorted(directory.glob(f"*/{COMPLETE}"), key=os.path.getmtime)
trainer.fit(ShardedModule(), ckpt_path=saved[-1].parents[1] if saved else None)
