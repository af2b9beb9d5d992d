"""Run torchtitan with local steps or compression between its replicas, and stop it by signal.

    pip install torch==2.14.1 torchtitan==0.3.0 "tokenizers<1"
    mpitrain launch -n 4 jobs/examples/torchtitan_method.py --synchronizer one_bit_diloco \
        --module llama3 --config llama3_debugmodel --parallelism.data_parallel_replicate_degree 2

It replaces `-m torchtitan.train` and takes the same options, so it needs GPUs, and the tokenizer
and data that the configuration names. See docs/torchtitan.md.
"""

import argparse
from collections.abc import Iterator
from typing import Any

import torch.distributed as dist
from torchtitan.config import ConfigManager
from torchtitan.tools.logging import init_logger
from torchtitan.trainer import Trainer

import mpitrain as mt


class MethodTrainer(Trainer):
    """torchtitan's trainer, with a method whose state is part of its checkpoints."""

    def __init__(self, config: Trainer.Config, synchronizer: str, compressor: str | None) -> None:
        super().__init__(config)
        self.stopping = False
        self.method = mt.register_synchronizer(
            self.model_parts, self.optimizers, synchronizer, compressor=compressor
        )
        # Each rank of a pipeline has other parameters, so its state needs its own key.
        pipeline = self.parallel_dims.get_optional_mesh("pp")
        pipeline_rank = 0 if pipeline is None else pipeline.get_local_rank()
        self.checkpointer.states[f"method_{pipeline_rank}"] = self.method.stateful()

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        super().train_step(data_iterator)
        self.stopping = mt.should_stop()
        if self.stopping:
            self.checkpointer.interval = 1  # torchtitan then saves this step
        saves_first = self.step == 1 and self.config.checkpoint.enable_first_step_checkpoint
        is_last = self.step == self.config.training.steps
        if saves_first or is_last or self.step % self.checkpointer.interval == 0:
            self.method.synchronize()  # or the checkpoint would mix the replicas' weights

    def should_continue_training(self) -> bool:
        return not self.stopping and super().should_continue_training()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--synchronizer", default="bsp", help="bsp averages in every step")
    parser.add_argument("--compressor")
    options, torchtitan_options = parser.parse_known_args()

    init_logger()
    config = ConfigManager().parse_args(torchtitan_options)
    config.checkpoint.enable = True
    config.training.disable_cuda_graphs = True  # a replayed graph would skip the method's hooks
    trainer = MethodTrainer(config, options.synchronizer, options.compressor)
    trainer.train()
    trainer.checkpointer.maybe_wait_for_saving()
    trainer.close()
    dist.destroy_process_group()
