"""Measure the step efficiency of the recommended methods, for the table in docs/choosing.md.

    python -m tests.step_efficiency FILE [METHOD ...]
    python -m tests.step_efficiency FILE saves           for the table in docs/run.md

Step efficiency is the share of the steps in which dense training, with the same global batch, rate
and schedule, reaches a method's held-out loss. It is interpolated in the logarithms, between dense
runs of all, half and a quarter of the steps. So values below 0.25 are extrapolated.

It trains the runs that the CSV file lacks, and prints the tables. docs/figures/step_efficiency.csv
has our runs. Replicas are threads; dense training is plain torch. All use the schedule of
`tests.worth`, no clipping, and AdamW for the weights that a task does not give to Muon. The dense
rates and `lean_diloco` were tuned on seeds 0 to 2; its conversion of Muon, on other tasks.

The text of Bytes and Words is the standard library of the running Python. Our runs read that of
Python 3.11.2, so measure anything new in a file of its own.
"""

import copy
import csv
import math
import re
import sys
import sysconfig
from collections import Counter
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from statistics import mean
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import nn

import mpitrain as mt
from mpitrain.cli.common import method_spec
from mpitrain.comm import threaded
from mpitrain.run.saves import METHOD_STEPS

STEPS, SEEDS = 600, (11, 12)
METHODS = "lean_diloco", "one_bit_diloco", "int8", "int4"
WITH_SAVES = " with saves"  # after a method; then the steps between two saves, by default 50
SAVED_METHODS = "lean_diloco", "int8", "int4"
HELD_OUT = 8192  # rows


def python_source():
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    return bytearray().join(map(Path.read_bytes, files))


def linear_layers(*widths):
    """Return (shape, standard deviation) of each weight. Weights have a row per output."""
    return [((outputs, inputs), inputs**-0.5) for inputs, outputs in pairwise(widths)]


class Task:
    """`rows()` returns the samples, and `loss(weights, rows)` the mean loss of some."""

    is_divided = False  # each replica draws from its own part of the rows, in their order
    muon = ()  # the indices of the weights that Muon trains


class Orbits(Task):
    """A residual perceptron advances four coupled pendulums. The targets have no noise."""

    weights = linear_layers(8, 64, 64, 64, 64, 8)
    biases = torch.linspace(-1, 1, 64)

    def rows(self):
        initial = torch.randn(200_000, 8)
        angles, speeds = initial[:, :4], initial[:, 4:]
        for _ in range(20):
            forces = torch.sin(angles.roll(1, dims=1) - angles) - torch.sin(angles)
            speeds = speeds + 0.05 * forces
            angles = angles + 0.05 * speeds
        return torch.hstack([initial, angles, speeds])

    def loss(self, weights, rows):
        first, *blocks, last = weights
        x = F.linear(rows[:, :8], first)
        for block in blocks:
            x = x + F.silu(F.linear(x, block, self.biases))
        return F.mse_loss(F.linear(x, last), rows[:, 8:])


class Flow(Task):
    """Flow matching for 24 narrow clusters. The targets are mostly noise."""

    weights = linear_layers(16, 96, 96, 96, 8)

    def rows(self, count=400_000):
        centers = torch.randn(24, 8)
        points = centers[torch.randint(24, (count,))] + 0.05 * torch.randn(count, 8)
        noise, times = torch.randn(count, 8), torch.rand(count, 1)
        time_features = torch.cos(2 * times * torch.arange(8))
        return torch.hstack([noise.lerp(points, times), time_features, points - noise])

    def loss(self, weights, rows):
        *hidden, last = weights
        x = rows[:, :16]
        for weight in hidden:
            x = F.silu(F.linear(x, weight))
        return F.mse_loss(F.linear(x, last), rows[:, 16:])


class Bytes(Task):
    """A transformer of two layers predicts the next byte of Python's standard library."""

    weights = [((128, 32), 0.05), ((16, 32), 0.05), ((128, 32), 0.05)]
    weights += [(shape, 0.07) for shape in [(96, 32), (32, 32), (128, 32), (32, 128)] * 2]

    def rows(self):
        text = torch.frombuffer(python_source(), dtype=torch.uint8)
        return text.unfold(0, 17, 17).clamp(max=127).long()

    def loss(self, weights, rows):
        embedding, positions, head, *layers = weights
        x = F.embedding(rows[:, :-1], embedding) + positions
        for qkv, out, up, down in layers[:4], layers[4:]:
            heads = F.linear(F.layer_norm(x, [32]), qkv).unflatten(2, (3, 2, 16))
            y = F.scaled_dot_product_attention(*heads.permute(2, 0, 3, 1, 4), is_causal=True)
            x = x + F.linear(y.transpose(1, 2).flatten(2), out)
            x = x + F.linear(F.linear(F.layer_norm(x, [32]), up).relu(), down)
        logits = F.linear(F.layer_norm(x, [32]), head)
        return F.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


class Words(Task):
    """The next of 1,024 words from the last three. Most rows of the weights are seldom used."""

    weights = [((1024, 24), 0.1), *linear_layers(72, 64, 24, 1024)]

    def rows(self):
        words = re.findall(rb"\w+|\S", bytes(python_source()))
        numbers = {word: i for i, (word, _) in enumerate(Counter(words).most_common(1023))}
        return torch.tensor([numbers.get(word, 1023) for word in words]).unfold(0, 4, 1)

    def loss(self, weights, rows):
        embedding, up, down, head = weights
        x = F.embedding(rows[:, :3], embedding).flatten(1)
        x = F.linear(F.linear(x, up).relu(), down)
        return F.cross_entropy(F.linear(F.layer_norm(x, [24]), head), rows[:, 3])


class WordsByFile(Words):
    """Each replica reads other files."""

    is_divided = True


class WordsByLabel(WordsByFile):
    """Each replica predicts other words."""

    def rows(self):
        rows = super().rows()
        return rows[rows[:, 3].argsort(stable=True)]


class Ratings(Task):
    """Two embedding tables factorize a matrix, whose rows and columns differ in popularity."""

    weights = [((1024, 16), 0.1)] * 2

    def rows(self):
        self.factors = torch.randn(2, 1024, 6) / 6**0.25
        popularity = 1 / (10 + torch.randperm(1024))
        return torch.multinomial(popularity, 2_000_000, replacement=True).view(-1, 2)

    def loss(self, weights, rows):
        def ratings(users, items):
            return (F.embedding(rows[:, 0], users) * F.embedding(rows[:, 1], items)).sum(1)

        return F.mse_loss(ratings(*weights), ratings(*self.factors))


class OrbitsMuon(Orbits):
    muon = range(5)


class FlowMuon(Flow):
    """AdamW trains the first and the last layer."""

    muon = 1, 2


class BytesMuon(Bytes):
    """AdamW trains the embeddings and the head."""

    muon = range(3, 11)


VARIANTS = WordsByFile, WordsByLabel, OrbitsMuon, FlowMuon, BytesMuon
TASKS = {task.__name__: task for task in (*Task.__subclasses__(), *VARIANTS)}


class Case(NamedTuple):
    task: str
    replicas: int
    batch: int  # of one replica
    rate: float  # the best for dense training


CASES = [
    Case("Orbits", 4, 4, 0.008),
    Case("Flow", 4, 8, 0.008),
    Case("Bytes", 4, 2, 0.004),
    Case("Flow", 4, 64, 0.016),
    Case("Orbits", 4, 64, 0.032),
    Case("Ratings", 4, 32, 0.02),
    Case("Words", 4, 16, 0.016),
    Case("Orbits", 32, 8, 0.032),
    Case("Flow", 32, 8, 0.016),
    Case("Bytes", 32, 2, 0.004),
    Case("Words", 32, 4, 0.032),
]
MUON_CASES = [
    Case("OrbitsMuon", 4, 16, 0.008),
    Case("FlowMuon", 4, 8, 0.016),
    Case("BytesMuon", 4, 2, 0.008),
    Case("OrbitsMuon", 16, 16, 0.016),
    Case("FlowMuon", 16, 8, 0.016),
    Case("BytesMuon", 16, 2, 0.016),
]
HARD_CASES = [  # for the DiLoCos, with and without saves
    Case("Orbits", 4, 64, 0.032),
    Case("Words", 4, 16, 0.016),
    Case("WordsByFile", 4, 16, 0.016),
    Case("WordsByLabel", 4, 16, 0.016),
    Case("Words", 32, 4, 0.032),
]
SAVE_CASES = [HARD_CASES[0], Case("Flow", 4, 64, 0.016), HARD_CASES[1], HARD_CASES[2]]
SAVE_SEEDS = 11, 12, 13


@cache
def make_task(name):
    """Return the task, its held-out rows, and its training rows."""
    torch.manual_seed(0)
    task = TASKS[name]()
    rows = task.rows()
    held_out, others = torch.randperm(len(rows)).tensor_split([HELD_OUT])
    return task, rows[held_out], rows[others.sort().values if task.is_divided else others]


def orthogonalize(x, ns_coefficients, ns_steps, eps):
    """Muon's iteration in float32. torch's is in bfloat16, which is slow on many CPUs."""
    if len(x) > len(x.T):
        return orthogonalize(x.T, ns_coefficients, ns_steps, eps).T
    a, b, c = ns_coefficients
    x = x / x.norm().clamp(min=eps)
    for _ in range(ns_steps):
        gram = x @ x.T
        x = x.addmm(gram.addmm(gram, gram, beta=b, alpha=c), x, beta=a)
    return x


class Several(torch.optim.Optimizer):
    """`DistributedOptimizer` takes one optimizer, which may hold others, as torchtitan's does."""

    def __init__(self, optimizers):
        super().__init__([group for each in optimizers for group in each.param_groups], {})
        self.optimizers = optimizers

    def step(self, closure=None):
        for each in self.optimizers:
            each.step()


def make_optimizer(task, model, rate):
    """Return AdamW, or Muon with its default momentum and decay, or both."""
    optimizers = []
    if matrices := [model[i] for i in task.muon]:
        optimizers.append(torch.optim.Muon(matrices, rate, adjust_lr_fn="match_rms_adamw"))
    if others := [weight for i, weight in enumerate(model) if i not in task.muon]:
        optimizers.append(torch.optim.AdamW(others, rate, (0.9, 0.99), weight_decay=0, fused=True))
    return Several(optimizers) if len(optimizers) > 1 else optimizers[0]


def train(name, replicas, batch, rate, method, steps, seed):
    """Return the held-out loss."""
    task, held_out, rows = make_task(name)
    torch.manual_seed(seed)
    model = nn.ParameterList(deviation * torch.randn(shape) for shape, deviation in task.weights)
    count = len(rows) // replicas if task.is_divided else len(rows)
    first = count * torch.arange(replicas)[:, None] if task.is_divided else 0
    batches = rows[first + torch.randint(count, (steps, replicas, batch))]
    method, saves, save_every = method.partition(WITH_SAVES)

    def fit(model, optimizer, batches):
        weights = list(model)
        for step, rows in enumerate(batches):
            factor = min((step + 1) / (0.05 * steps), 1, (steps - step) / (0.3 * steps))
            for group in optimizer.param_groups:
                group["lr"] = rate * factor
            optimizer.zero_grad()
            task.loss(weights, rows).backward()
            optimizer.step()
            if saves and (step + 1) % int(save_every or 50) == 0:
                optimizer.full_state_dict()

    def program(comm):
        replica, options = copies[comm.rank], method_spec.options(method)
        inner = make_optimizer(task, replica, rate)
        optimizer = mt.DistributedOptimizer(inner, replica, comm, schedule="at_end", **options)
        fit(replica, optimizer, batches[:, comm.rank])
        optimizer.synchronize()

    if method == "dense":
        fit(model, make_optimizer(task, model, rate), batches.flatten(1, 2))
    else:
        copies = [model, *(copy.deepcopy(model) for _ in range(replicas - 1))]
        threaded.run(replicas, program, seconds=600, turns=True)
    with torch.no_grad():
        return task.loss(list(model), held_out).item()


def cached(path, *run):
    """Return `train(*run)` from the file, to which a new result is added."""
    for *key, loss in csv.reader(path.read_text().splitlines()):
        if key == list(map(str, run)):
            return float(loss)
    loss = float(f"{train(*run):.5g}")
    with path.open("a") as file:
        csv.writer(file, lineterminator="\n").writerow([*run, loss])
    return loss


def step_efficiency(path, case, method, seeds):
    def log_loss(method, steps):
        return mean(math.log(cached(path, *case, method, steps, seed)) for seed in seeds)

    full, half, quarter = (log_loss("dense", STEPS // divisor) for divisor in (1, 2, 4))
    loss = log_loss(method, STEPS)
    gain_per_doubling = half - full if loss < half else quarter - half
    return 0.5 * 2 ** ((half - loss) / gain_per_doubling)


def print_row(path, case, methods, seeds=SEEDS):
    shares = (step_efficiency(path, case, method, seeds) for method in methods)
    print(*case, *(f"{share:.2f}" for share in shares), flush=True)


def print_rates(path, cases, methods, factors=(1, 2, 0.5)):
    for factor in factors:
        print(f"{factor} times the best dense rate:", ", ".join(methods))
        for case in cases:
            seeds = SEEDS if factor == 1 or case.replicas == 4 else SEEDS[:1]
            print_row(path, case._replace(rate=factor * case.rate), methods, seeds)


def report(path, methods):
    print_rates(path, CASES, methods)
    print_rates(path, MUON_CASES, [x for x in methods if x == "lean_diloco"])
    print_rates(path, MUON_CASES, [x for x in methods if x == "int4"], factors=[1])
    dilocos = [x + saves for x in methods if "diloco" in x for saves in ("", WITH_SAVES)]
    print("Saves and unequal data:", ", ".join(dilocos))
    for case in HARD_CASES:
        print_row(path, case, dilocos)


def report_saves(path):
    """Print by how many percent saves raise the held-out loss, for each seed."""
    for method in SAVED_METHODS:
        for case in SAVE_CASES:
            losses = [
                [cached(path, *case, method + saves, STEPS, seed) for seed in SAVE_SEEDS]
                for saves in ("", f"{WITH_SAVES} {METHOD_STEPS}")
            ]
            more = [100 * (saved / plain - 1) for plain, saved in zip(*losses, strict=True)]
            print(method, *case, f"{mean(more):+.2f} ({min(more):+.2f} to {max(more):+.2f})")


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    import_module("torch.optim._muon")._zeropower_via_newtonschulz = orthogonalize
    runs = Path(sys.argv[1])
    if not runs.exists():
        runs.write_text("task,replicas,batch,rate,method,steps,seed,loss\n")
    if sys.argv[2:] == ["saves"]:
        report_saves(runs)
    else:
        report(runs, sys.argv[2:] or METHODS)
