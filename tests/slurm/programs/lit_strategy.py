"""Lightning with MPITrainStrategy: lit_strategy.py OUT NODES STOPS.

So many starts train until they are stopped. The next trains to the end, then repeats the
run with saves at the same steps but no stops, and leaves the parameters of both in OUT.
"""

import os
import sys
import time
from pathlib import Path

import lightning
import torch
from torch.utils.data import DataLoader

import mpitrain as mt
from mpitrain.lightning import MPITrainStrategy, last_checkpoint

out, nodes, count = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
stops = [int(path.stem.partition("=")[2]) for path in out.glob("stopped-*.ckpt")]
DATA = torch.randn(120, 128, generator=torch.Generator().manual_seed(1))
PACE, EPOCHS = float(os.environ["PACE"]), 12  # far longer than the stopped starts take


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = torch.nn.Sequential(torch.nn.Dropout(0.1), torch.nn.Linear(128, 128))

    def training_step(self, batch, index):
        if len(stops) < count:
            (out / f"training.{len(stops)}").touch()
            time.sleep(PACE)
        return (self.net(batch) - batch).square().mean()

    def validation_step(self, batch, index):
        self.net(batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


class SaveAtTheSameSteps(lightning.Callback):
    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        if index % 2 and trainer.global_step in stops:
            trainer.save_checkpoint(out / "straight" / "unused.ckpt")


def train(root, name, callbacks):
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=1,
        num_nodes=nodes,
        strategy=MPITrainStrategy("int8", mt.DiLoCo(every=4)),
        max_epochs=EPOCHS,
        accumulate_grad_batches=2,
        gradient_clip_val=0.1,
        default_root_dir=root,
        callbacks=callbacks,
        enable_checkpointing=False,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    module = Module()
    workers = {"num_workers": 1, "multiprocessing_context": "fork"}
    loader = DataLoader(DATA, 2, **workers)
    # Its own generator: persistent workers draw a seed only in the first validation of a start.
    held_out = DataLoader(DATA, 60, persistent_workers=True, generator=torch.Generator(), **workers)
    trainer.fit(module, loader, held_out, ckpt_path=last_checkpoint(trainer))
    if trainer.is_global_zero:
        (out / name).write_bytes(module.net[1].weight.detach().numpy().tobytes())


if len(stops) == count:
    for name in ("MPITRAIN_JOB_END", "SLURM_JOB_END_TIME"):  # the test raises the limit
        os.environ.pop(name, None)
train(out, "resumed.bytes", [])
train(out / "straight", "straight.bytes", [SaveAtTheSameSteps()])
