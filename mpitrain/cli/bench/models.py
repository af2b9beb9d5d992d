"""What `mpitrain bench step` trains: models of plain torch, and one that only sleeps.

Each is made with its loss on this rank's own data; sizes are in parameters. `replay` has a real
model's parameters and hooks, but its layers sleep for a profile's times: as where a GPU computes
and the CPU is idle. The gradient it delivers is the number of the rank, from 1 on.
"""

import time
from math import gcd

import torch
from torch import nn

from mpitrain.cli.perfmodel import profiles

LATE = 1e-3    # seconds of the host between two layers that a GPU, whose work is queued, hides
AHEAD = 20e-3  # the same in backward, where the host waits for nothing and runs ahead of the GPU


def made(name, rank, device="cpu", slow=1.0):
    """Return (model, loss of the model) for a name of `MODELS`, or `replay:PROFILE`.

    device: where the model and its data are; a replay is on the CPU. slow: its layers take so many
    times as long.
    """
    kind, _, profile = name.partition(":")
    if kind == "replay":
        read = profiles.read(profile)
        return replay(read._replace(layers=tuple(
            layer._replace(forward=slow * layer.forward, backward=slow * layer.backward)
            for layer in read.layers)), rank)
    maker, options = MODELS[name]
    model, data, loss = maker(rank, **options)
    data = [values.to(device) for values in data]
    return model.to(device), lambda model: loss(model, *data)


def gpt(rank, layers, width, vocabulary, batch, context=128):
    """Return a transformer, without a mask, this rank's tokens, and the loss on them."""
    layer = nn.TransformerEncoderLayer(width, width // 64, 4 * width, dropout=0.0,
                                       batch_first=True, norm_first=True)
    model = nn.Sequential(nn.Embedding(vocabulary, width),
                          nn.TransformerEncoder(layer, layers, enable_nested_tensor=False),
                          nn.Linear(width, vocabulary))
    tokens = torch.randint(vocabulary, (batch, context + 1),
                           generator=torch.Generator().manual_seed(rank))
    return model, (tokens[:, :-1], tokens[:, 1:].flatten()), lambda model, read, told: (
        nn.functional.cross_entropy(model(read).flatten(0, 1), told))


def mlp(rank, layers=48, width=512, batch=64):
    """Return a deep perceptron, this rank's numbers, and the loss on them."""
    parts = [part for _ in range(layers) for part in (nn.Linear(width, width), nn.ReLU())]
    x = torch.randn(batch, width, generator=torch.Generator().manual_seed(rank))
    return nn.Sequential(*parts), (x,), lambda model, x: model(x).square().mean()


class Bottleneck(nn.Module):
    """Three convolutions around a shortcut. Source: He et al., CVPR 2016, figure 5."""

    def __init__(self, inside, width, stride):
        super().__init__()
        outside = 4 * width
        self.body = nn.Sequential(
            *_convolved(inside, width, 1), nn.ReLU(), *_convolved(width, width, 3, stride),
            nn.ReLU(), *_convolved(width, outside, 1))
        self.shortcut = nn.Identity()
        if stride != 1 or inside != outside:
            self.shortcut = nn.Sequential(*_convolved(inside, outside, 1, stride))

    def forward(self, x):  # (batch, inside, height, width)
        return nn.functional.relu(self.body(x) + self.shortcut(x))


def _convolved(inside, outside, size, stride=1):
    return (nn.Conv2d(inside, outside, size, stride, size // 2, bias=False),
            nn.BatchNorm2d(outside))


def resnet50(rank, image, batch=8):
    """Return ResNet-50, 25 557 032 parameters in 161 tensors, this rank's images, and the loss."""
    parts = [*_convolved(3, 64, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)]
    inside = 64
    for width, count, stride in ((64, 3, 1), (128, 4, 2), (256, 6, 2), (512, 3, 2)):
        for number in range(count):
            parts.append(Bottleneck(inside, width, stride if number == 0 else 1))
            inside = 4 * width
    model = nn.Sequential(*parts, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inside, 1000))
    generator = torch.Generator().manual_seed(rank)
    images = torch.randn(batch, 3, image, image, generator=generator)
    labels = torch.randint(1000, (batch,), generator=generator)
    return model, (images, labels), lambda model, images, labels: (
        nn.functional.cross_entropy(model(images), labels))


class Pace:
    """Sleeps as a queue of a device does: each piece of work begins where the last one ended."""

    def __init__(self):
        self.until = 0.0

    def work(self, seconds, late=LATE):
        """Return when `seconds` of work have passed since the last piece, or since `late` ago."""
        self.until = max(self.until, time.perf_counter() - late) + seconds
        left = self.until - time.perf_counter()
        if left > 0:
            time.sleep(left)


class Slept(torch.autograd.Function):
    """A layer's forward and backward that take their time and deliver a gradient."""

    @staticmethod
    def forward(ctx, x, weight, layer):
        ctx.layer = layer
        layer.pace.work(layer.seconds[0])
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        ctx.layer.pace.work(ctx.layer.seconds[1], AHEAD)
        weight = ctx.layer.weight   # an expanded number: autograd makes the tensor, in one pass
        return gradient, None if weight is None else ctx.layer.number.expand_as(weight), None


class Sleeper(nn.Module):
    """One row of a profile; without bytes it has no parameter."""

    def __init__(self, row, rank, pace):
        super().__init__()
        self.seconds, self.pace = (row.forward, row.backward), pace
        self.number = torch.tensor(rank + 1.0)
        self.weight = nn.Parameter(torch.zeros(shape(row.nbytes // 4))) if row.nbytes else None

    def forward(self, x):  # (1,): what makes one layer wait for the other
        return Slept.apply(x, self.weight, self)


def shape(count):
    """Return a shape for so many numbers: of many a matrix, as compressors ask. Pure."""
    columns = gcd(count, 1024)
    return (count // columns, columns) if count >= 4096 else (count,)


def replay(profile, rank):
    """Return a model that takes a profile's times, and its loss."""
    pace = Pace()
    model = nn.Sequential(*(Sleeper(row, rank, pace) for row in profile.layers))
    x = torch.zeros(1, requires_grad=True)
    return model, lambda model: model(x).sum()


MODELS = {
    "gpt": (gpt, {"layers": 8, "width": 512, "vocabulary": 8192, "batch": 4}),
    "gpt_small": (gpt, {"layers": 4, "width": 256, "vocabulary": 1000, "batch": 8}),
    "gpt_small_1": (gpt, {"layers": 4, "width": 256, "vocabulary": 1000, "batch": 1}),
    "resnet50": (resnet50, {"image": 64}),
    "resnet50_32": (resnet50, {"image": 32}),
    "mlp": (mlp, {}),
}
