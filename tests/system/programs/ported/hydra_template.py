"""A program in the manner of lightning-hydra-template: its YAML file creates every object."""

from functools import partial

import hydra
import lightning
from torch.utils.data import DataLoader, Subset

from task import dataset, loss_of


class Data(lightning.LightningDataModule):
    def __init__(self, batch_size):
        super().__init__()
        self.save_hyperparameters(logger=False)

    def train_dataloader(self):
        return DataLoader(Subset(dataset, range(448)), self.hparams.batch_size, shuffle=True)

    def val_dataloader(self):
        return DataLoader(Subset(dataset, range(448, 512)), self.hparams.batch_size)

    test_dataloader = val_dataloader


class Module(lightning.LightningModule):
    """The network, and partials for the optimizer and its scheduler, are hyperparameters."""

    def __init__(self, net, optimizer, scheduler):
        super().__init__()
        self.save_hyperparameters(logger=False)
        self.net = net

    def loss(self, batch, stage):
        loss = loss_of(self.net(batch[0]), batch[1])
        self.log(f"{stage}/loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def training_step(self, batch):
        return self.loss(batch, "train")

    def validation_step(self, batch):
        self.loss(batch, "val")

    def test_step(self, batch):
        self.loss(batch, "test")

    def on_train_epoch_end(self):
        self.print(f"epoch {self.current_epoch} is done")

    def configure_optimizers(self):
        optimizer = self.hparams.optimizer(params=self.parameters())
        schedule = {"scheduler": self.hparams.scheduler(optimizer), "monitor": "val/loss"}
        return {"optimizer": optimizer, "lr_scheduler": schedule}


CLASSES = ["torch.*", "lightning.*", "mpitrain.*"]


@hydra.main(config_path="PORTED", config_name="hydra_template", execution_whitelist=CLASSES)
def main(config):
    global trainer
    lightning.seed_everything(0, workers=True)
    parts = dict(hydra.utils.instantiate(config.model))
    for name in "optimizer", "scheduler":  # Lightning drops Hydra's partials, which do not pickle
        parts[name] = partial(parts[name].func, **parts[name].keywords)
    module = Module(**parts)
    data = Data(config.batch_size)
    trainer = hydra.utils.instantiate(config.trainer, _convert_="all")
    trainer.fit(module, datamodule=data, ckpt_path=config.ckpt_path, weights_only=False)
    best = trainer.checkpoint_callback.best_model_path
    trainer.test(module, datamodule=data, ckpt_path=best, weights_only=False)


main()
