"""The task: the next byte of a text, by a small model of the example's kind."""

from __future__ import annotations

import importlib.util
import sys
from functools import cache
from math import log
from types import ModuleType
from typing import Any

import torch

from mpitrain.errors import UsageError
from mpitrain.utils import resources

LAYERS, HEADS = 2, 2
HELD_OUT = 128  # windows


@cache
def example(name: str) -> ModuleType:
    """Return the module `name` of the example program."""
    path = resources.find(f"jobs/{name}.py")
    spec = path and importlib.util.spec_from_file_location(f"mpitrain_example_{name}", path)
    if not spec or not spec.loader:
        raise UsageError(f"jobs/{name}.py is neither here nor installed: install mpitrain anew")
    module = importlib.util.module_from_spec(spec)
    sys.modules[module.__name__] = module
    spec.loader.exec_module(module)
    return module


class Text:
    """The language reference of Python, as `jobs/train_text.py` trains on it."""

    unit = "bits per byte"
    about = "a small GPT on Python's language reference"
    scale = 1 / log(2)  # of a loss in nats
    rate = 4e-3  # the highest learning rate

    def __init__(self, batch: int, ranks: int, width: int = 64, context: int = 64) -> None:
        text = example("text")
        self.train, self.held_out = text.split(text.language_reference(), context, batch * ranks)
        self._batch, self._ranks, self._width, self._context = (batch, ranks, width, context)

    def model(self, seed: int) -> torch.nn.Module:
        """Return a new model."""
        torch.manual_seed(seed)
        made: torch.nn.Module = example("model").GPT(LAYERS, self._width, HEADS, self._context)
        return made

    def loss(self, model: Any, seed: int, step: int, rank: int) -> torch.Tensor:
        """Return the loss of a rank's batch."""
        loss: torch.Tensor = model.loss(*self.samples(seed, step, rank))
        return loss

    def samples(self, seed: int, step: int, rank: int) -> list[torch.Tensor]:
        """Return a rank's batch: the same for every method."""
        draw = torch.Generator().manual_seed((seed << 32) + step)
        chosen = torch.randint(len(self.train), (self._ranks, self._batch), generator=draw)[rank]
        return self._windows(self.train, chosen.tolist())

    @torch.no_grad()
    def quality(self, model: Any) -> tuple[float, float]:
        """Return the bits per byte of text that nobody has trained on, and the bytes told right."""
        places = [number * len(self.held_out) // HELD_OUT for number in range(HELD_OUT)]
        read, told = self._windows(self.held_out, places)
        odds = model(read)
        loss = torch.nn.functional.cross_entropy(odds.flatten(0, 1), told.flatten())
        return loss.item() * self.scale, (odds.argmax(-1) == told).float().mean().item()

    @staticmethod
    def _windows(data: Any, places: list[int]) -> list[torch.Tensor]:
        return [
            torch.stack(column) for column in zip(*(data[place] for place in places), strict=True)
        ]
