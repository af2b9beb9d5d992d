"""Run torchtitan with local steps or compression between its replicas, and stop it by signal.

    pip install torch==2.16.0 torchtitan==0.4.0 "tokenizers<1"
    mpitrain launch -n 4 jobs/examples/torchtitan_method.py --synchronizer lean_diloco \
        --module my_recipes --config two_replicas

It replaces `-m torchtitan.train` and takes the same options, so it needs GPUs and a recipe. That
must have several replicas and a checkpointer; docs/torchtitan.md shows one.
"""

import argparse
from collections.abc import Iterator
from typing import Any

import torch.distributed as dist
from torch.amp import GradScaler
from torchtitan.config import ConfigLoader
from torchtitan.observability.logging import init_logger
from torchtitan.trainer import Trainer

import mpitrain as mt


class MethodTrainer(Trainer):
    """torchtitan's trainer, with a method whose state is part of its checkpoints."""

    def __init__(self, config: Trainer.Config, synchronizer: str, compressor: str | None) -> None:
        super().__init__(config)
        self.stopping = False
        engine = self.engine
        self.method = mt.register_synchronizer(
            engine.model_parts,
            engine.optim.optimizers,
            synchronizer,
            compressor=compressor,
            scaler=GradScaler(enabled=False),  # a pipeline's dummy backward is no overflow
        )
        # Each rank of a pipeline has other parameters, so its state gets its own key.
        pipeline = engine.parallelism_context.get_optional_mesh("pp")
        pipeline_rank = 0 if pipeline is None else pipeline.get_local_rank()
        engine.checkpointer.states[f"method_{pipeline_rank}"] = self.method.stateful()

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        super().train_step(data_iterator)
        step, checkpointer = self.engine.num_completed_steps, self.engine.checkpointer
        self.stopping = mt.should_stop()
        if self.stopping:
            checkpointer.interval = 1  # torchtitan then saves this step
        saves_first = step == 1 and checkpointer.enable_first_step_checkpoint
        if saves_first or step % checkpointer.interval == 0 or step == self.config.training.steps:
            self.method.synchronize()  # or the checkpoint would mix the replicas' weights

    def should_continue_training(self) -> bool:
        return not self.stopping and super().should_continue_training()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--synchronizer", default="bsp", help="bsp averages in every step")
    parser.add_argument("--compressor")
    options, torchtitan_options = parser.parse_known_args()

    init_logger()
    config = ConfigLoader().load(torchtitan_options)
    if config.checkpointer is None:
        parser.error("the recipe has no checkpointer, so a stop would lose the run")
    config.training.disable_cuda_graphs = True  # a replayed graph would skip the method's hooks
    trainer = MethodTrainer(config, options.synchronizer, options.compressor)
    trainer.train()
    trainer.close()
    dist.destroy_process_group()
