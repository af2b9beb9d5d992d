"""Measure the worth of the recommended methods, for the table in docs/choosing.md.

    python -m tests.worth FILE [TASK ...]

It trains the runs that the CSV file lacks, and prints the table. All tasks take an hour on one
core. docs/figures/worth.csv has our runs. Ranks are threads; dense training is plain torch.

The rate warms up for 5 % of the steps, and decays to zero in the last 30 %. Each task lists the
best (rate, momentum) of a search with other seeds, for dense training by ranks and for `LocalSGD`.
The other methods take the dense values unchanged. The two large tasks have a single seed: dense
training got the best of two or three rates on it, and `LocalSGD` the same rate.
"""

import copy
import csv
import math
import sys
import sysconfig
from functools import cache
from pathlib import Path
from statistics import mean

import torch
import torch.nn.functional as F
from torch import nn

import mpitrain as mt
from mpitrain.cli.common import method_spec
from mpitrain.cli.compare.worth import worth_of
from mpitrain.comm import threaded

LOCAL = "local_sgd(every=14)+int4"  # the shortest rounds within 1 % of the bytes
LEAN, OVERLAP, ONE_BIT = "lean_diloco", "lean_diloco(overlap=True)", "one_bit_diloco"


class Task:
    """`data` is a tuple of tensors, whose first `held_out` rows are not trained on."""

    steps, seeds, max_norm = 600, (1, 2, 3), 1.0
    methods = [(4, method) for method in (LEAN, OVERLAP, ONE_BIT, LOCAL)]
    mixes_samples = False  # as BatchNorm does

    def optimizer(self, params, rate, momentum):
        return torch.optim.AdamW(params, rate, (momentum, 0.95), fused=True)


class Transformer(nn.Module):
    """Two layers with four heads and rotary positions, without biases."""

    def __init__(self, width):
        super().__init__()
        layer = [(width, 3 * width), (width, width), (width, 4 * width), (4 * width, width)]
        shapes = [(128, width), (width, 128), *layer, *layer]
        self.weights = nn.ParameterList(torch.randn(shape) * 0.4 / width**0.5 for shape in shapes)
        angles = torch.outer(torch.arange(64), 1000 ** -(torch.arange(width // 8) / (width // 8)))
        self.rotations = torch.polar(torch.ones(()), angles)

    def rotate(self, x):
        pairs = torch.view_as_complex(x.unflatten(-1, (-1, 2)))
        return torch.view_as_real(pairs * self.rotations).flatten(-2)

    def forward(self, tokens):
        embedding, head, *layers = self.weights
        x, width = F.embedding(tokens, embedding), head.shape[:1]
        for qkv, out, up, down in layers[:4], layers[4:]:
            q, k, v = (F.layer_norm(x, width) @ qkv).unflatten(2, (3, 4, -1)).permute(2, 0, 3, 1, 4)
            y = F.scaled_dot_product_attention(self.rotate(q), self.rotate(k), v, is_causal=True)
            x = x + y.transpose(1, 2).flatten(2) @ out
            x = x + (F.layer_norm(x, width) @ up).relu() @ down
        return F.layer_norm(x, width) @ head


class Text(Task):
    """Next-byte prediction on Python's standard library, with 0.11 M parameters."""

    batch, held_out, width = 4, 512, 64
    dense = {1: (0.003, 0.7), 2: (0.0045, 0.7), 4: (0.0045, 0.7), 8: (0.0055, 0.7)}
    local = 0.0045, 0.9
    methods = [*Task.methods, (8, LEAN), (8, ONE_BIT)]

    def __init__(self):
        files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        text = torch.frombuffer(bytearray().join(map(Path.read_bytes, files)), dtype=torch.uint8)
        rows = text.unfold(0, 65, 65).clamp(max=127).long()
        self.data = (rows[torch.randperm(len(rows))],)

    def model(self):
        return Transformer(self.width)

    def loss(self, model, rows):
        logits = model(rows[:, :-1]).flatten(0, 1)
        return F.cross_entropy(logits, rows[:, 1:].flatten())


class LargeText(Text):
    """The same with 1.1 M parameters."""

    width, seeds, methods = 208, (1,), [(4, LEAN), (4, ONE_BIT), (4, LOCAL)]
    dense = {2: (0.001, 0.7), 4: (0.001, 0.7)}
    local = 0.001, 0.9


class FineTune(Task):
    """All 82 M parameters of distilgpt2, on Python's language reference."""

    steps, batch, held_out, seeds, methods = 56, 1, 48, (1,), LargeText.methods
    dense = {2: (1e-4, 0.9), 4: (1e-4, 0.9)}
    local = 1e-4, 0.9

    def __init__(self):
        import transformers

        from mpitrain.cli.bench.finetune_loop import _language_reference

        name = "distilbert/distilgpt2"
        dropout = dict.fromkeys(["attn_pdrop", "embd_pdrop", "resid_pdrop"], 0.0)
        self.pretrained = transformers.AutoModelForCausalLM.from_pretrained(name, **dropout)
        tokens = transformers.AutoTokenizer.from_pretrained(name).encode(_language_reference())
        rows = torch.tensor(tokens).unfold(0, 48, 48)
        self.data = (rows[torch.randperm(len(rows))],)

    def model(self):
        return copy.deepcopy(self.pretrained).train()

    def loss(self, model, rows):
        return model(rows, labels=rows, use_cache=False).loss


def random_fields(count, shape, smoothness):
    """Return periodic Gaussian fields of variance 1."""
    waves = torch.meshgrid(*(torch.fft.fftfreq(size) * size for size in shape), indexing="ij")
    spectrum = (sum(k**2 for k in waves) + 4) ** -smoothness
    fields = torch.fft.ifftn(torch.fft.fftn(torch.randn(count, *shape), shape) * spectrum, shape)
    return fields.real / fields.real.std()


class Images(Task):
    """A CNN of 26,000 parameters, with BatchNorm and SGD, classifies noisy crops of 32 textures."""

    batch, held_out, max_norm, mixes_samples = 8, 4096, math.inf, True
    dense = {1: (0.35, 0.5), 2: (0.65, 0.5), 4: (0.4, 0.8)}
    local = 0.2, 0.9
    methods = [*Task.methods, (4, "int8")]

    def __init__(self, count=30_000):
        textures = random_fields(32 * 3, (16, 16), 0.6).unflatten(0, (32, 3))
        labels, (top, left) = torch.randint(32, (count,)), torch.randint(8, (2, count))
        crops = textures.unfold(2, 8, 1).unfold(3, 8, 1)[labels, :, top, left]
        self.data = crops + random_fields(count * 3, (8, 8), 0.3).view_as(crops), labels

    def model(self):
        layers = []
        for inputs, outputs, stride in (3, 16, 1), (16, 32, 2), (32, 64, 2):
            layers += [nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False)]
            layers += [nn.BatchNorm2d(outputs), nn.ReLU()]
        return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 32))

    def optimizer(self, params, rate, momentum):
        return torch.optim.SGD(params, rate, momentum, weight_decay=5e-4)

    def loss(self, model, images, labels):
        return F.cross_entropy(model(images), labels)


class Field(Task):
    """A residual CNN of 16,000 parameters predicts the solution of Burgers' equation."""

    batch, held_out = 2, 1024
    dense = {1: (0.003, 0.7), 2: (0.006, 0.8), 4: (0.01, 0.9)}
    local = 0.007, 0.9

    def __init__(self, viscosity=0.02, dt=1e-3):
        u = initial = random_fields(6000, (64,), 0.75)
        k = 2 * math.pi * torch.arange(33)
        for _ in range(100):
            advected = torch.fft.rfft(u) - dt * 0.5j * k * torch.fft.rfft(u * u)
            u = torch.fft.irfft(torch.exp(-viscosity * k * k * dt) * advected)
        self.data = initial[:, None, ::2], u[:, None, ::2]

    def model(self):
        channels = (1, 32), (32, 32), (32, 32), (32, 32), (32, 1)
        return nn.ModuleList(
            nn.Conv1d(*pair, 5, 1, 2, padding_mode="circular") for pair in channels
        )

    def loss(self, model, initial, final):
        first, *blocks, last = model
        x = F.gelu(first(initial))
        for block in blocks:
            x = x + F.gelu(block(x))
        return F.mse_loss(last(x), final)


TASKS = {task.__name__: task for task in (Text, Images, Field, LargeText, FineTune)}


@cache
def make_task(name):
    torch.manual_seed(0)
    return TASKS[name]()


def fit(task, model, optimizer, batches):
    """Train on `batches`, which are indices of shape (steps, ranks, batch)."""
    steps, rate = len(batches), optimizer.param_groups[0]["lr"]
    for step, indices in enumerate(batches):
        factor = min((step + 1) / (0.05 * steps), 1, (steps - step) / (0.3 * steps))
        optimizer.param_groups[0]["lr"] = rate * factor
        optimizer.zero_grad()
        parts = indices if task.mixes_samples else [indices.flatten()]
        losses = [task.loss(model, *(tensor[part] for tensor in task.data)) for part in parts]
        torch.stack(losses).mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), task.max_norm)
        optimizer.step()


def train(name, ranks, method, rate, momentum, seed, steps=None):
    """Return the held-out loss, and the bytes in percent of dense. No sample is used twice."""
    task = make_task(name)
    torch.manual_seed(seed)
    model, shape = task.model(), (steps or task.steps, ranks, task.batch)
    order = task.held_out + torch.randperm(len(task.data[0]) - task.held_out)
    batches = order[: math.prod(shape)].view(shape)

    def program(comm):
        replica, options = replicas[comm.rank], method_spec.options(method)
        inner = task.optimizer(replica.parameters(), rate, momentum)
        optimizer = mt.DistributedOptimizer(inner, replica, comm, schedule="at_end", **options)
        fit(task, replica, optimizer, batches[:, comm.rank, None])
        optimizer.synchronize()
        return 100 * optimizer.traffic.sent / optimizer.traffic.dense

    if method == "dense":
        fit(task, model, task.optimizer(model.parameters(), rate, momentum), batches)
        percent = 100
    else:
        replicas = [model, *(copy.deepcopy(model) for _ in range(ranks - 1))]
        percent = threaded.run(ranks, program, seconds=600, turns=True)[0]
    with torch.no_grad():
        loss = task.loss(model.eval(), *(tensor[: task.held_out] for tensor in task.data))
    return loss.item(), percent


def cached(path, *run):
    """Return `train(*run)` from the file, to which a new result is added."""
    for *key, loss, percent in csv.reader(path.read_text().splitlines()):
        if key == list(map(str, run)):
            return float(loss), float(percent)
    loss, percent = train(*run)
    with path.open("a") as file:
        csv.writer(file, lineterminator="\n").writerow([*run, f"{loss:.5g}", f"{percent:.3g}"])
    return loss, percent


def report(path, name):
    """Print each method's worth against the dense losses averaged over the seeds, and its range."""

    def results(ranks, method):
        settings = task.local if method == LOCAL else task.dense[ranks]
        runs = (cached(path, name, ranks, method, *settings, seed) for seed in task.seeds)
        return list(zip(*runs, strict=True))

    task = TASKS[name]
    dense = {ranks: mean(results(ranks, "dense")[0]) for ranks in task.dense}
    for ranks, method in task.methods:
        losses, percent = results(ranks, method)
        worth, low, high = (worth_of(pick(losses), dense) for pick in (mean, max, min))
        print(f"{name}, {ranks} ranks, {method}: {worth} ({low} to {high}), {percent[0]:.2f} %")


if __name__ == "__main__":
    torch.set_num_threads(1)
    runs = Path(sys.argv[1])
    if not runs.exists():
        runs.write_text("task,ranks,method,rate,momentum,seed,loss,percent_of_dense_bytes\n")
    for name in sys.argv[2:] or TASKS:
        report(runs, name)
