"""The training tasks of `mpitrain compare`. A seed gives every method the same samples."""

import importlib.util
import sys
from functools import cache
from math import log
from types import ModuleType
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from mpitrain.errors import UsageError
from mpitrain.utils import resources

LAYERS, HEADS = 2, 2
HELD_OUT = 128  # windows of text
CHANNELS = 8


class Task(Protocol):
    unit: str  # of the reported losses
    about: str  # the model and its data
    scale: float  # converts the result of `loss` to `unit`
    rate: float  # the default peak learning rate

    def model(self, seed: int) -> nn.Module: ...
    def loss(self, model: Any, seed: int, step: int, rank: int) -> Tensor: ...
    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """Return the loss and the accuracy on held-out samples."""


class Text:
    """Next-byte prediction on Python's language reference, as in `jobs/train_text.py`."""

    unit = "bits per byte"
    scale = 1 / log(2)
    rate = 4e-3
    about = "a small GPT on Python's language reference"

    def __init__(self, batch: int, ranks: int, width: int = 64, context: int = 64) -> None:
        text = load_example("text")
        self.train, self.held_out = text.split(text.language_reference(), context, batch * ranks)
        self._shape, self._width, self._context = (ranks, batch), width, context

    def model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return load_example("model").GPT(LAYERS, self._width, HEADS, self._context)

    def loss(self, model: Any, seed: int, step: int, rank: int) -> Tensor:
        return model.loss(*self.samples(seed, step, rank))

    def samples(self, seed: int, step: int, rank: int) -> list[Tensor]:
        return _batch(self.train, _indices(len(self.train), self._shape, seed, step)[rank].tolist())

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        indices = [index * len(self.held_out) // HELD_OUT for index in range(HELD_OUT)]
        inputs, targets = _batch(self.held_out, indices)
        return _score(model(inputs).flatten(0, 1), targets.flatten(), self.scale)


class Digits:
    """scikit-learn's 1797 digits of 8 x 8 pixels. The last fifth, by other writers, is held out."""

    unit, scale, rate = "cross entropy", 1.0, 0.01
    about = "a small convolutional network on scikit-learn's handwritten digits"

    def __init__(self, batch: int, ranks: int, width: int = 64, context: int = 0) -> None:
        try:
            data = importlib.import_module("sklearn.datasets").load_digits()
        except ImportError:
            hint = "pip install scikit-learn, or use --task text"
            raise UsageError(f"--task digits needs the images of scikit-learn: {hint}") from None
        images = torch.as_tensor(data.images, dtype=torch.float32)[:, None] / 16
        labels = torch.as_tensor(data.target, dtype=torch.int64)
        split = len(labels) - len(labels) // 5
        self.train = images[:split], labels[:split]
        self.held_out = images[split:], labels[split:]
        self._shape, self._width = (ranks, batch), width

    def model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        first = nn.Conv2d(1, CHANNELS, 3, padding=1), nn.ReLU()
        second = nn.Conv2d(CHANNELS, 2 * CHANNELS, 3, stride=2, padding=1), nn.ReLU()
        head = nn.Linear(2 * CHANNELS * 16, self._width), nn.ReLU(), nn.Linear(self._width, 10)
        return nn.Sequential(*first, *second, nn.Flatten(), *head)

    def loss(self, model: nn.Module, seed: int, step: int, rank: int) -> Tensor:
        images, labels = self.train
        indices = _indices(len(labels), self._shape, seed, step)[rank]
        return nn.functional.cross_entropy(model(images[indices]), labels[indices])

    @torch.no_grad()
    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        images, labels = self.held_out
        return _score(model(images), labels, self.scale)


TASKS: dict[str, type[Text | Digits]] = {"text": Text, "digits": Digits}


@cache
def make_task(name: str, batch: int, ranks: int, width: int, context: int) -> Task:
    return TASKS[name](batch, ranks, width, context)


@cache
def load_example(name: str) -> ModuleType:
    path = resources.find(f"jobs/{name}.py")
    spec = path and importlib.util.spec_from_file_location(f"mpitrain_example_{name}", path)
    if not spec or not spec.loader:
        raise UsageError(f"jobs/{name}.py is missing from this installation; reinstall mpitrain")
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _indices(count: int, shape: tuple[int, int], seed: int, step: int) -> Tensor:
    return torch.randint(count, shape, generator=torch.Generator().manual_seed((seed << 32) + step))


def _batch(data: Any, indices: list[int]) -> list[Tensor]:
    return [torch.stack(column) for column in zip(*(data[i] for i in indices), strict=True)]


def _score(logits: Tensor, labels: Tensor, scale: float) -> tuple[float, float]:
    loss = nn.functional.cross_entropy(logits, labels).item() * scale
    return loss, (logits.argmax(1) == labels).float().mean().item()
