"""torchtitan's debug configurations, reduced for CPUs: `--module debug_models --config llama`."""

from torchtitan.models.common.attention import ScaledDotProductAttention
from torchtitan.models.deepseek_v3.config_registry import deepseek_v3_debugmodel
from torchtitan.models.llama3.config_registry import llama3_debugmodel


def for_cpus(config, layers):
    model = config.model_spec.model
    model.layers = model.layers[:layers]
    for layer in model.layers:  # FlexAttention has no backward on CPUs
        layer.attention.inner_attention = ScaledDotProductAttention.Config()
    config.training.seq_len = 16
    config.training.local_batch_size = 2
    config.training.disable_cuda_graphs = True
    config.training.mixed_precision_param = "float32"  # bfloat16 is slow on most CPUs
    config.debug.seed = 0
    return config


def llama():
    return for_cpus(llama3_debugmodel(), layers=2)


def deepseek():
    """Return a dense layer, and one with eight experts."""
    return for_cpus(deepseek_v3_debugmodel(), layers=2)
