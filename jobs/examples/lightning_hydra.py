"""Configure Lightning and mpitrain with Hydra.

    mpitrain launch -n 2 jobs/examples/lightning_hydra.py name=small batch_size=8

Give each experiment its own name: the same name resumes. Needs lightning_hydra.yaml,
lightning_module.py, task.py, devices.py and `pip install lightning "hydra-core>=1.4.0rc3"`.
"""

import hydra
from omegaconf import DictConfig, OmegaConf

from devices import choose_device
from lightning_module import Module

CLASSES = ["lightning.*", "mpitrain.lightning.*"]  # that the configuration may create


@hydra.main(config_path=".", config_name="lightning_hydra", execution_whitelist=CLASSES)
def main(config: DictConfig) -> None:
    accelerator = config.trainer.accelerator or choose_device().type
    trainer = hydra.utils.instantiate(config.trainer, accelerator=accelerator, _convert_="all")
    # A checkpoint that holds OmegaConf's classes would not load: see docs/lightning.md.
    settings = OmegaConf.to_container(config, resolve=True)
    trainer.fit(Module(config.batch_size, settings))


if __name__ == "__main__":
    main()
