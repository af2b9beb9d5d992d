"""Lightning without any code of mpitrain's: lit.py OUT DEVICES NODES [wait].

Each rank appends the samples it trains on to OUT/samples.RANK. With `wait`, the first start of the
job waits in its second epoch until Lightning's own handler has requeued it.
"""

import os
import sys
import time
from pathlib import Path

import lightning
import torch

out, devices, nodes = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
start = os.environ.get("SLURM_RESTART_COUNT", "0")


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch, index):
        with open(out / f"samples.{self.global_rank}", "a") as file:
            print(start, self.current_epoch, *batch.int().flatten().tolist(), file=file)
        return self.layer(batch).sum()

    def on_train_epoch_start(self):
        if "wait" in sys.argv and start == "0" and self.current_epoch == 1:
            (out / f"waiting.{self.global_rank}").touch()
            while True:
                time.sleep(0.05)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


trainer = lightning.Trainer(
    accelerator="cpu",
    devices=devices,
    num_nodes=nodes,
    strategy="ddp",
    max_epochs=3,
    default_root_dir=out,
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.arange(12.0)[:, None], batch_size=2))
