"""Trains, evaluates, saves, resumes and exports other libraries' models: PROGRAM OUT MODEL...

Each function of MODELS returns a tiny model, and a function that draws its inputs. The later ones
use features from PyTorch's recipes.
"""

import os
import sys
import warnings
from contextlib import nullcontext
from functools import partial
from unittest import mock

import exports
import listing
import torch
import torch.distributed as dist
import transformers
from torch import nn
from torch.ao import quantization
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import prune
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

import mpitrain as mt

STEPS, SAVE_AT = 5, 3  # within DiLoCo's second round
METHODS = {
    "dense": {},
    "int8": {"compressor": "int8"},
    "diloco": {"synchronizer": mt.DiLoCo(every=2)},
}
WAYS = exports.deepcopy, exports.pickle, exports.script, exports.export
TINY = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
TINY |= {"num_hidden_layers": 1, "vocab_size": 64}
MODELS = {}


def model(function):
    MODELS[function.__name__] = function
    return function


def tokens():
    return (torch.randint(64, (2, 3)),)


@model
def e3nn_with_scripted_layers():
    from e3nn import o3, set_optimization_defaults
    from e3nn.nn import BatchNorm

    set_optimization_defaults(jit_mode="script")  # the default before torch 2.10, as in MACE
    irreps = "256x0e + 16x1o"  # the weights are vectors, and shorter ones would stay dense
    layers = o3.Linear(irreps, irreps), BatchNorm(irreps), o3.Linear(irreps, "1x0e + 1x1o")
    net = torch.nn.Sequential(*layers)
    assert any(isinstance(module, torch.jit.ScriptModule) for module in net.modules())
    return net, lambda: (torch.randn(4, 304),)


@model
def fno_with_complex_weights_and_functions_in_its_state():
    from neuralop.models import FNO

    net = FNO(n_modes=(4, 4), in_channels=1, out_channels=1, hidden_channels=32, n_layers=1)
    return net, lambda: (torch.randn(2, 1, 8, 8),)


@model
def mixtral_with_idle_experts():
    options = {"num_key_value_heads": 1, "num_local_experts": 16, "use_cache": False}
    return transformers.MixtralForCausalLM(transformers.MixtralConfig(**TINY, **options)), tokens


@model
def gpt2_with_tied_weights_and_dropout():
    net = transformers.GPT2LMHeadModel(transformers.GPT2Config(**TINY, use_cache=False))
    assert net.lm_head.weight is net.transformer.wte.weight
    return net, tokens


@model
def lora_with_frozen_weights():
    import peft

    base, _ = gpt2_with_tied_weights_and_dropout()
    return peft.get_peft_model(base, peft.LoraConfig(r=16, fan_in_fan_out=True)), tokens


@model
def resnet_with_batch_norm():
    config = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[16], depths=[1])
    return transformers.ResNetForImageClassification(config), lambda: (torch.randn(4, 3, 16, 16),)


@model
def wav2vec2_with_weight_norm_and_dropped_layers():
    options = {"conv_dim": [8], "conv_stride": [4], "conv_kernel": [4], "layerdrop": 0.4}
    config = transformers.Wav2Vec2Config(**TINY, **options, num_conv_pos_embeddings=4)
    return transformers.Wav2Vec2Model(config), lambda: (torch.randn(2, 128),)


@model
def graph_network_with_generated_code():
    # At its import, PyTorch Geometric 2.8 calls `torch.jit.script`, which torch 2.16 lacks.
    with mock.patch.object(torch.jit, "script", lambda x: x, create=True):
        from torch_geometric.nn import GCN

    return GCN(32, 32, 2), lambda: (torch.randn(6, 32), torch.randint(6, (2, 12)))


@model
def orthogonal_and_spectral_parametrizations():
    first = nn.utils.parametrizations.orthogonal(nn.Linear(48, 48))
    last = nn.utils.parametrizations.spectral_norm(nn.Linear(48, 48))
    return nn.Sequential(first, nn.Tanh(), last), vectors


@model
def channels_last():
    net = nn.Sequential(nn.Conv2d(16, 16, 3), nn.Tanh(), nn.Conv2d(16, 16, 3))
    layout = {"memory_format": torch.channels_last}
    return net.to(**layout), lambda: (torch.randn(2, 16, 6, 6).to(**layout),)


@model
def pruned_weights():
    net = perceptron()
    prune.l1_unstructured(net[0], "weight", amount=0.5)
    return net, vectors


@model
def quantization_aware_training():
    net = Calls(observe_only_in_training)
    net.qconfig = quantization.get_default_qat_qconfig("x86")
    return quantization.prepare_qat(net), vectors


@model
def weights_assigned_to_a_meta_model():
    with torch.device("meta"):
        net = perceptron()
    net.load_state_dict(perceptron().state_dict(), assign=True)
    return net, vectors


@model
def selective_activation_checkpointing():
    return Calls(checkpoint_all_but_products), vectors


@model
def activations_saved_on_the_cpu_under_autocast():
    return Calls(offload_and_autocast), vectors


@model
def gradient_penalty():
    return Calls(add_input_gradient), vectors


@model
def jacobian_by_torch_func():
    return Calls(jacobian_diagonal), vectors


@model
def jagged_nested_tensors():
    return Calls(as_jagged), vectors


def perceptron():
    return nn.Sequential(nn.Linear(48, 48), nn.Tanh(), nn.Linear(48, 48))


def vectors():
    return (torch.randn(4, 48),)


class Calls(nn.Module):
    """Computes function(perceptron, x)."""

    def __init__(self, function):
        super().__init__()
        self.net, self.function = perceptron(), function

    def forward(self, x):
        return self.function(self.net, x)


def observe_only_in_training(net, x):
    net.apply(quantization.enable_observer if net.training else quantization.disable_observer)
    return net(x)


def checkpoint_all_but_products(net, x):
    contexts = partial(create_selective_checkpoint_contexts, [torch.ops.aten.addmm.default])
    return checkpoint(net, x, use_reentrant=False, context_fn=contexts)


def offload_and_autocast(net, x):
    with torch.autograd.graph.save_on_cpu(), torch.autocast("cpu", torch.bfloat16):
        return net(x).float()


@torch.enable_grad()
def add_input_gradient(net, x):
    x = x.clone().requires_grad_()
    y = net(x)
    (gradient,) = torch.autograd.grad(y.sum(), x, create_graph=True)
    return y + gradient.square()


def jacobian_diagonal(net, x):
    call = partial(torch.func.functional_call, net, dict(net.named_parameters()))
    return net(x) + torch.vmap(torch.func.jacrev(call))(x).diagonal(dim1=1, dim2=2)


def as_jagged(net, x):
    return net(torch.nested.nested_tensor_from_jagged(x, torch.tensor([0, 1, 4]))).values()


class Run:
    """A start of the program. `entry` is "loop", "ddp", or "plain" for DDP over gloo alone."""

    def __init__(self, name, entry, method="dense"):
        transformers.set_seed(0)
        self.net, self.draw = MODELS[name]()
        transformers.set_seed(1 + comm.rank)
        self.model, self.method, state = self.net.train(), None, {}
        trained = [param for param in self.net.parameters() if param.requires_grad]
        self.optimizer = torch.optim.AdamW(trained, 0.01)
        if entry == "loop":
            self.optimizer = mt.DistributedOptimizer(self.optimizer, self.net, **METHODS[method])
            self.method = self.optimizer
        else:
            group = gloo if entry == "plain" else None
            self.model = DistributedDataParallel(
                self.net, process_group=group, find_unused_parameters=True
            )
        if entry == "ddp":
            options = {"synchronizer": "bsp"} | METHODS[method]
            self.method = mt.register_synchronizer(self.model, self.optimizer, **options)
            state["method"] = self.method
        self.parts = {"model": self.model, "optimizer": self.optimizer, "state": state}

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            (output_of(self.model, self.draw()) - 1).square().mean().backward()
            self.optimizer.step()

    def evaluate(self, inputs):
        self.model.eval()
        with self.method.averaged_model() if self.method else nullcontext(), torch.no_grad():
            output = output_of(self.model, inputs)
        self.model.train()
        return output

    def weights(self):
        return {name: param.detach().clone() for name, param in self.net.named_parameters()}


def output_of(module, inputs):
    output = module(*inputs)
    return output if torch.is_tensor(output) else output[0]


def assert_equal(first, second):
    assert_close(first, second, rtol=0, atol=0)


def train_and_resume(name, entry, method, inputs):
    """Return the finished run, after comparing it with one that resumes and does not evaluate."""
    with mt.Checkpoints(f"{name}-{entry}-{method}") as checkpoints:
        whole = Run(name, entry, method)
        whole.train(SAVE_AT)
        checkpoints.save(SAVE_AT, **whole.parts)
        whole.train(1)
        output = whole.evaluate(inputs)
        assert_equal(output, comm.broadcast_object(output))
        whole.train(STEPS - SAVE_AT - 1)
        resumed = Run(name, entry, method)
        assert checkpoints.load(**resumed.parts) == SAVE_AT
        resumed.train(STEPS - SAVE_AT)
    assert_equal(resumed.weights(), whole.weights())
    assert_equal(resumed.evaluate(inputs), whole.evaluate(inputs))
    assert method == "dense" or 0 < whole.method.traffic.sent < whole.method.traffic.dense
    whole.method.synchronize()
    assert_equal(whole.weights(), comm.broadcast_object(whole.weights()))
    return whole


def check(name):
    """Each model meets every method and both entries. The models take turns in pairing them."""
    entries = ("loop", "ddp", "loop") if list(MODELS).index(name) % 2 else ("ddp", "loop", "ddp")
    plain = Run(name, "plain")
    plain.train(STEPS)
    inputs, runs = comm.broadcast_object(plain.draw()), []
    untrained = Run(name, "plain").evaluate(inputs)
    for entry, method in zip(entries, METHODS, strict=True):
        print(name, entry, method, file=sys.stderr)
        run = train_and_resume(name, entry, method, inputs)
        assert (run.evaluate(inputs) - 1).square().mean() < (untrained - 1).square().mean()
        if method == "dense":
            assert_equal(run.weights(), plain.weights())
        runs.append(run)
    # The ranks share the exports. Local steps add a hook only on rank 0.
    _, compressed, local = runs
    ways = exports.working((compressed if comm.rank else local).net.eval(), inputs, WAYS)
    failed = [way for way in WAYS if way not in ways]
    assert ways and not exports.working(plain.net.eval(), inputs, failed)


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    warnings.simplefilter("ignore")
    warnings.filterwarnings("once", ".*complex parameters")
    transformers.logging.set_verbosity_error()
    comm = mt.init()
    dist.init_process_group()
    gloo = dist.new_group(backend="gloo")
    with listing.one_lister():
        for name in sys.argv[2:]:
            check(name)
            print(f"passed: {name}", flush=True)
    dist.destroy_process_group()
