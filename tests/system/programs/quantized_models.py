"""Trains, saves and resumes with the tensors of torchao and bitsandbytes: PROGRAM OUT CASE...

The oracle is plain DDP or FSDP2 over gloo, and the run that did not stop. Float8 is emulated.
"""

import io
import os
import sys
import warnings
from contextlib import nullcontext
from functools import partial
from itertools import product

import bitsandbytes
import listing
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torchao.optim
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.testing import assert_close
from torchao import float8, quantization
from torchao.prototype.quantized_training.int8 import Int8WeightOnlyQuantizedTrainingConfig
from torchao.quantization.quantize_.workflows.nf4.nf4_tensor import linear_nf4, to_nf4

import mpitrain as mt

STEPS, SAVE_AT = 7, 3  # within a round
METHODS = {
    "dense": {},
    "dear": {"schedule": "dear"},
    "int8": {"compressor": "int8"},
    "local_sgd": {"synchronizer": mt.LocalSGD(every=2)},
    "one_bit": {"synchronizer": mt.OneBitDiLoCo(adjust_optimizer=False)},
    "overlap": {"synchronizer": mt.OneBitDiLoCo(adjust_optimizer=False, overlap=True)},
    "lean": {"synchronizer": mt.LeanDiLoCo(1, adjust_optimizer="adamw")},
}
CASES = {}


def case(function):
    CASES[function.__name__] = function
    return function


def mlp():
    """In two shards, torchao quantizes both of the first weight, and one of the second."""
    return nn.Sequential(nn.Linear(64, 128), nn.GELU(), nn.Linear(128, 65), nn.Linear(65, 64))


def equal_layers(convert=lambda net: None):
    net = nn.Sequential(*(nn.Linear(64, 64, bias=False) for _ in range(3)))
    convert(net)
    return net


class LoRA(nn.Module):
    def __init__(self, quantize):
        super().__init__()
        self.base = quantize(nn.Linear(64, 64, bias=False)).requires_grad_(False)
        self.adapter = nn.Sequential(nn.Linear(64, 32), nn.Linear(32, 64))

    def forward(self, x):
        return self.base(x) + self.adapter(x)


def torchao_int8(layer):
    quantization.quantize_(layer, quantization.Int8WeightOnlyConfig())
    return layer


class NF4Linear(nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.weight = nn.Parameter(to_nf4(layer.weight.detach(), 16, 2), requires_grad=False)

    def forward(self, x):
        return linear_nf4(x, self.weight)


def bitsandbytes_layer(kind, **options):
    def quantize(layer):
        quantized = kind(64, 64, bias=False, **options)
        quantized.load_state_dict(layer.state_dict())
        return quantized.to("cpu")

    return quantize


class Run:
    """A start of the program. `entry` is "loop", "ddp", "fsdp" or "hsdp".

    Without a `method` it is plain torch over gloo.
    """

    def __init__(self, build, kind, entry, method=None, seed=0, after_step=lambda net: None):
        torch.manual_seed(seed)
        self.model = self.net = build()
        self.after_step, self.method, state = after_step, None, {}
        if entry == "ddp":
            group = None if method else gloo
            self.model = nn.parallel.DistributedDataParallel(
                self.net,
                process_group=group,
                init_sync=False,  # it would reshape the weights
            )
        elif entry != "loop":
            fully_shard(self.net, mesh=meshes[entry])
        self.optimizer = kind(self.net.parameters(), lr=0.01)
        if entry == "loop":
            self.optimizer = mt.DistributedOptimizer(self.optimizer, self.net, **METHODS[method])
            self.method = self.optimizer
        elif METHODS.get(method):
            options = {"synchronizer": "bsp"} | METHODS[method]
            self.method = mt.register_synchronizer(self.model, self.optimizer, **options)
            state["method"] = self.method
        self.parts = {"model": self.model, "optimizer": self.optimizer, "state": state}
        torch.manual_seed(1 + comm.rank)

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            x = torch.randn(16, 64)
            (self.model(x) - x).square().mean().backward()
            self.optimizer.step()
            self.after_step(self.net)
        return self

    def output(self):
        """It depends on all weights and scales, and is equal on ranks with equal models."""
        with self.method.averaged_model() if self.method else nullcontext(), torch.no_grad():
            output = self.net(torch.eye(64))
        for module in self.net.modules():
            getattr(module, "reshard", lambda: None)()
        return output


def assert_equal(first, second):
    assert_close(first, second, rtol=0, atol=0)


def resume(start, name, snapshot=False):
    """Return the finished run, after comparing it with one that resumes from other weights."""
    print(name, file=sys.stderr)
    local = {"local": f"{name}-local"} if snapshot else {}
    with mt.Checkpoints(name, **local) as checkpoints:
        whole = start().train(SAVE_AT)
        (checkpoints.snapshot if snapshot else checkpoints.save)(SAVE_AT, **whole.parts)
        output = whole.train(1).output()
        assert_equal(output, comm.broadcast_object(output))
        whole.train(STEPS - SAVE_AT - 1)
        resumed = start(seed=1)
        assert checkpoints.load(**resumed.parts) == SAVE_AT
        resumed.train(STEPS - SAVE_AT)
    for run in (whole, resumed) if whole.method else ():
        run.method.synchronize()
        assert getattr(run.method, "in_sync", True)
    assert_equal(resumed.output(), comm.broadcast_object(whole.output()))
    return whole


def check(name, build, kind, entries, methods=("dense", "one_bit")):
    for entry, method in product(entries, methods):
        if entry != "fsdp" or method == "dense":  # it has no replicas
            run = resume(partial(Run, build, kind, entry, method), f"{name}-{entry}-{method}")
        if method == "dense":
            plain = Run(build, kind, "ddp" if entry == "loop" else entry).train(STEPS)
            assert_equal(run.output(), plain.output())


@case
def float8_all_gather_changes_no_value_under_hsdp():
    def build(all_gather):
        config = float8.Float8LinearConfig(emulate=True, enable_fsdp_float8_all_gather=all_gather)
        return equal_layers(partial(float8.convert_to_float8_training, config=config))

    precompute = float8.precompute_float8_dynamic_scale_for_fsdp
    for method in "dense", "int8", "overlap":
        start = partial(Run, kind=torch.optim.AdamW, entry="hsdp", method=method)
        plain = resume(partial(start, partial(build, False)), f"float8-{method}")
        start = partial(start, partial(build, True), after_step=precompute)
        assert_equal(resume(start, f"float8-all-gather-{method}").output(), plain.output())


@case
def low_bit_optimizers_resume_exactly():
    check("4bit", mlp, torchao.optim.AdamW4bit, ("loop",))
    check("8bit", mlp, torchao.optim.AdamW8bit, ("ddp", "fsdp"), ("dense", "lean"))
    check("fp8", mlp, torchao.optim.AdamWFp8, ("hsdp",))
    check("bitsandbytes", mlp, bitsandbytes.optim.AdamW8bit, ("loop",), ("dense", "lean"))
    with pytest.warns(UserWarning, match="falls back") if comm.rank == 0 else nullcontext():
        resume(partial(Run, mlp, torchao.optim.AdamW8bit, "loop", "dear"), "dear")


@case
def low_bit_state_resumes_from_snapshots_and_state_dicts():
    start = partial(Run, mlp, torchao.optim.AdamW8bit)
    resume(partial(start, "fsdp", "dense"), "snapshot-fsdp", snapshot=True)
    resume(partial(start, "loop", "one_bit"), "snapshot-loop", snapshot=True)
    whole = start("loop", "one_bit").train(SAVE_AT)
    torch.save((whole.optimizer.full_state_dict(), whole.net.state_dict()), file := io.BytesIO())
    dcp.save({"optimizer": whole.optimizer.stateful()}, checkpoint_id="dcp")
    state, weights = torch.load(io.BytesIO(file.getvalue()))
    generator = torch.get_rng_state()
    expected = whole.train(2).output()
    for load in lambda x: x.load_state_dict(state), lambda x: x.stateful().load("dcp", "optimizer"):
        resumed = start("loop", "one_bit", seed=1)
        resumed.net.load_state_dict(weights)
        load(resumed.optimizer)
        torch.set_rng_state(generator)
        assert_equal(resumed.train(2).output(), expected)


@case
def a_save_keeps_the_codes_and_scales_of_one_replica():
    def data(run):
        state = run.optimizer.state[run.net[0].weight]
        moment = state.get("exp_avg")
        tensors = (moment.codes, moment.scale) if "exp_avg" in state else state.values()
        return [torch.as_tensor(x).clone() for x in tensors]

    for kind in torchao.optim.AdamWFp8, bitsandbytes.optim.AdamW8bit:
        run = Run(mlp, kind, "loop", "local_sgd").train(SAVE_AT)
        first = comm.broadcast_object([x.float() for x in data(run)])
        run.optimizer.full_state_dict()
        assert_equal([x.float() for x in data(run)], first)


@case
def quantized_shards_load_only_into_the_same_shards():
    start = partial(Run, mlp, torchao.optim.AdamW8bit, method="dense")
    for saved, loaded in ("fsdp", "ddp"), ("ddp", "fsdp"):
        with mt.Checkpoints(f"{saved}-to-{loaded}") as checkpoints:
            checkpoints.save(1, **start(saved).train(1).parts)
            with pytest.raises(mt.errors.Mismatch, match="divided anew.*nothing was modified"):
                checkpoints.load(**start(loaded).parts)
            assert checkpoints.load(model=start(loaded).model) == 1


@case
def lora_on_a_quantized_base_resumes_exactly():
    layers = bitsandbytes.nn
    bases = {
        "int8": (torchao_int8, ("loop",)),
        "nf4": (NF4Linear, ("ddp", "fsdp")),
        "4bit": (bitsandbytes_layer(layers.Linear4bit, compress_statistics=False), ("loop",)),
        "8bit": (bitsandbytes_layer(layers.Linear8bitLt, has_fp16_weights=False), ("ddp",)),
    }
    for name, (quantize, entries) in bases.items():

        def build(quantize=quantize):
            return nn.Sequential(LoRA(quantize), LoRA(quantize))

        check(f"lora-{name}", build, torch.optim.AdamW, entries)

    def pretrained():  # bitsandbytes cannot load the offset of its double quantization
        torch.manual_seed(0)
        return nn.Sequential(LoRA(bitsandbytes_layer(layers.Linear4bit)))

    check("qlora", pretrained, bitsandbytes.optim.AdamW8bit, ("ddp",))


@case
def trained_int8_weights_resume_but_take_no_local_steps():
    config = Int8WeightOnlyQuantizedTrainingConfig()
    build = partial(equal_layers, partial(quantization.quantize_, config=config))
    check("int8-training", build, torchao.optim._AdamW, ("fsdp",), ["dense"])
    for entry in "loop", "hsdp":
        with pytest.raises(mt.errors.UsageError, match="cannot average quantized codes"):
            Run(build, torchao.optim._AdamW, entry, "local_sgd")


@case
def trainer_resumes_8_bit_adamw_within_local_steps():
    import transformers

    from mpitrain.transformers import train

    def trained(directory, **start):
        transformers.set_seed(0)
        config = transformers.GPT2Config(n_embd=64, n_layer=1, n_head=2, vocab_size=64)
        tokens = torch.randint(64, (64, 4))
        options = {"max_steps": STEPS, "save_steps": SAVE_AT, "per_device_train_batch_size": 2}
        options |= {"optim": "adamw_torch_8bit", "use_cpu": True, "disable_tqdm": True}
        trainer = transformers.Trainer(
            transformers.GPT2LMHeadModel(config),
            transformers.TrainingArguments(directory, **options),
            train_dataset=[{"input_ids": x, "labels": x} for x in tokens],
        )
        train(trainer, synchronizer=METHODS["one_bit"]["synchronizer"], **start)
        return trainer.model.state_dict()

    whole = trained("trainer")
    resumed = trained("resumed", resume_from_checkpoint=f"trainer/checkpoint-{SAVE_AT}")
    assert_equal(resumed, comm.broadcast_object(whole))


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    warnings.simplefilter("ignore")
    warnings.simplefilter("error", mt.errors.ResultWarning)
    torch.compiler.set_stance("force_eager")  # torchao would compile its step
    comm = mt.init()
    dist.init_process_group()
    gloo = dist.new_group(backend="gloo")
    axes = {"mesh_dim_names": ("replicate", "shard")}
    meshes = {
        "fsdp": dist.init_device_mesh("cpu", (comm.size,)),
        "hsdp": dist.init_device_mesh("cpu", (2, comm.size // 2), **axes),
    }
    with listing.one_lister():
        for name in sys.argv[2:]:
            CASES[name]()
            print(f"passed: {name}", flush=True)
    dist.destroy_process_group()
