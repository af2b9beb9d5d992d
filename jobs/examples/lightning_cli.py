"""Configure mpitrain through LightningCLI: only the YAML file names the strategy.

    mpitrain launch -n 2 jobs/examples/lightning_cli.py
    mpitrain launch -n 2 jobs/examples/lightning_cli.py fit --config your.yaml

Needs lightning_cli.yaml, lightning_module.py, task.py, devices.py and
`pip install lightning "jsonargparse[signatures]<5"`.
"""

import sys
from pathlib import Path

from lightning.pytorch.cli import LightningCLI

from devices import choose_device
from lightning_module import Module

if len(sys.argv) == 1:
    sys.argv += ["fit", "--config", str(Path(__file__).with_name("lightning_cli.yaml"))]
defaults = {"accelerator": choose_device().type}
# `overwrite` lets a resumed run save its configuration in the same directory.
LightningCLI(Module, trainer_defaults=defaults, save_config_kwargs={"overwrite": True})
