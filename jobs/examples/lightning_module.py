"""The model and data of task.py as a LightningModule, for the Lightning examples."""

from typing import Any

import lightning
import torch
from torch.utils.data import DataLoader

from task import dataset, loss_of, make_optimizer, net


class Module(lightning.LightningModule):
    """An ordinary module: it needs no change for mpitrain.

    Args:
        batch_size: Samples per rank and step.
        settings: Further hyperparameters to record in the checkpoints.
    """

    def __init__(self, batch_size: int = 16, settings: Any = None) -> None:
        super().__init__()
        self.save_hyperparameters()
        self.net = net

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        x, y = batch
        return loss_of(self.net(x), y)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return make_optimizer()

    def train_dataloader(self) -> DataLoader[tuple[torch.Tensor, ...]]:
        return DataLoader(dataset, self.hparams["batch_size"], shuffle=True)
