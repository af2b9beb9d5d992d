"""torchtitan's debug recipes, reduced for CPUs: `--module debug_models --config llama`.

RECIPE_SETTINGS holds JSON such as {"training.steps": 3}.
"""

import json
import os
from functools import reduce

from torch.nn.functional import scaled_dot_product_attention
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common.attention import attention
from torchtitan_recipes.tests.models.deepseek_v3 import deepseek_v3_debugmodel
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


def causal_attention(query, key, value, *documents, scale, **options):
    """Stand in for `varlen_attn`, which has no CPU kernel. Ignores the ends of documents."""
    heads = [tensor.transpose(0, 1).float() for tensor in (query, key, value)]
    output = scaled_dot_product_attention(*heads, is_causal=True, scale=scale, enable_gqa=True)
    return output.transpose(0, 1)


def for_cpus(recipe):
    attention.varlen_attn = causal_attention
    settings = json.loads(os.environ["RECIPE_SETTINGS"])
    parallelism = ParallelismConfig(data_parallel_replicate_degree=2, **settings.pop("parallelism"))
    config = recipe(seq_len=16, parallelism=parallelism)
    config.model.layers = config.model.layers[:2]
    config.model.local_compile_regions = []
    config.checkpointer = CheckpointManager.Config(last_save_model_only=False)
    config.training.num_tokens_per_microbatch_per_dp_rank = 16
    config.training.disable_cuda_graphs = True
    config.training.mixed_precision_param = "float32"  # mm(out_dtype=) has no CPU kernel
    config.debug.seed = 0
    for path, value in settings.items():
        *owners, name = path.split(".")
        setattr(reduce(getattr, owners, config), name, value)
    return config


def llama():
    return for_cpus(llama3_debugmodel)


def deepseek():
    """Return a dense layer, and one with eight experts."""
    return for_cpus(deepseek_v3_debugmodel)
