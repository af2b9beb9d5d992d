"""Run torchtitan programs on CPUs, one after the other, and record their steps: on_cpus.py RUNS

RUNS is JSON, and maps a name to a command (a file or module, and its options) and the settings for
debug_models.py. Each rank writes a line for each step to NAME-RANK.jsonl. In the run "stopped", the
last rank gets SIGTERM during step 2.
"""

import hashlib
import json
import os
import runpy
import signal
import sys
import warnings
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist
from torchtitan.tools import utils

from mpitrain.errors import MPITrainWarning


def use_cpus():
    """Replace torchtitan's device, which is CUDA by default, before its other modules import it."""
    utils.device_type = "cpu"
    utils.get_local_device = lambda: torch.device("cpu")
    utils.device_module = SimpleNamespace(
        current_device=lambda: 0,
        empty_cache=lambda: None,
        get_device_name=lambda device: "CPU",
        get_device_properties=lambda device: SimpleNamespace(total_memory=1),
        memory_stats=lambda device: {},
        reset_peak_memory_stats=lambda: None,
        set_device=lambda device: None,
        synchronize=lambda: None,
    )


def share_meshes():
    """Give all runs the meshes of the first: DTensor caches them, and FSDP2 compares identities."""
    from torchtitan.distributed import ParallelismContext

    from_config = ParallelismContext.from_config

    def build_once(*args, **kwargs):
        dist.config.pipeline_per_edge_p2p = False  # mpitrain's backend has no split_group
        context = from_config(*args, **kwargs)
        ParallelismContext.from_config = lambda *args, **kwargs: context
        return context

    ParallelismContext.from_config = build_once


def digest(tensors):
    checksum = hashlib.sha256()
    for tensor in tensors:
        local = tensor.to_local()
        assert local.isfinite().all()
        checksum.update(local.detach().numpy().tobytes())
    return checksum.hexdigest()[:16]


def record_steps(name):
    from torchtitan.trainer import Trainer

    train_step = Trainer.train_step

    def recorded_step(trainer, data_iterator):
        engine = trainer.engine
        step = engine.num_completed_steps + 1
        stages = torch.nn.ModuleList(engine.model_parts)
        before = digest(stages.parameters())
        if (name, step, dist.get_rank()) == ("stopped", 2, dist.get_world_size() - 1):
            os.kill(os.getpid(), signal.SIGTERM)
        train_step(trainer, data_iterator)
        record = {
            "step": step,
            "stages": len(stages),
            "replicas": engine.parallelism_context.get_mesh("dp_replicate").mesh.tolist(),
            "before": before,
            "after": digest(stages.parameters()),
            "biases": [x.tolist() for key, x in stages.named_buffers() if "expert_bias" in key],
        }
        with open(f"{name}-{dist.get_rank()}.jsonl", "a") as file:
            print(json.dumps(record), file=file)

    return patch.object(Trainer, "train_step", recorded_step)


def record_gradients(name):
    """Save the first gradients before clipping, which like AdamW would hide a wrong factor."""
    from torchtitan.distributed.utils import clip_grad_norm_

    def recorded_clip(parameters, *args, **kwargs):
        file = f"{name}-{dist.get_rank()}.npz"
        if not os.path.exists(file):
            np.savez(file, *(parameter.grad.to_local().numpy() for parameter in parameters))
        return clip_grad_norm_(parameters, *args, **kwargs)

    return patch("torchtitan.distributed.utils.clip_grad_norm_", recorded_clip)


def run(name, arguments):
    command, settings = arguments
    os.environ["RECIPE_SETTINGS"] = json.dumps(settings)
    execute = runpy.run_path if command[0].endswith(".py") else runpy.run_module
    with record_steps(name), record_gradients(name), patch.object(sys, "argv", command):
        warnings.simplefilter("error", MPITrainWarning)
        warnings.filterwarnings("ignore", "saves, .* have cut")  # the tests save every other step
        execute(command[0], run_name="__main__")


if __name__ == "__main__":
    use_cpus()
    share_meshes()
    *others, last = json.loads(sys.argv[1]).items()
    with patch.object(dist, "destroy_process_group"):  # the runs share one
        for other in others:
            run(*other)
    run(*last)
