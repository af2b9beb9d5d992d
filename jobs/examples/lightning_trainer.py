"""Train with Lightning's Trainer, on one node or several.

    mpitrain launch -n 2 jobs/examples/lightning_trainer.py
    mpitrain launch -H node1:4,node2:4 jobs/examples/lightning_trainer.py

Or submit it as a batch job (jobs/README.md). Needs lightning_module.py, task.py, devices.py and
`pip install lightning`. See docs/lightning.md.
"""

import lightning

from devices import choose_device
from lightning_module import Module
from mpitrain.lightning import MPITrainStrategy

# The strategy takes `devices` and `num_nodes` from the launcher.
trainer = lightning.Trainer(
    accelerator=choose_device().type,  # "auto" would take an Apple GPU, which DDP cannot use
    max_epochs=2,
    default_root_dir="runs/lightning",  # all nodes must share it
    strategy=MPITrainStrategy(compressor="int8", resume=True),
)
trainer.fit(Module())
