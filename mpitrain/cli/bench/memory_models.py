"""The models of `mpitrain bench memory`. Their batches are so small that activations vanish."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

BATCH = 2  # rows or tokens
TOKENS_PER_WIDTH = 16  # the size of the vocabulary


class Workload(NamedTuple):
    build: Callable[[int, int], nn.Module]  # from the layers and the width
    loss: Callable[[nn.Module, int, torch.Generator], Tensor]  # on a random batch of this width
    optimizer: Any
    sizes: dict[str, int]  # the defaults of the options


def linear_layers(layers: int, width: int) -> nn.Module:
    return nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))


def mean_square(model: nn.Module, width: int, data: torch.Generator) -> Tensor:
    output: Tensor = model(torch.randn(BATCH, width, generator=data))
    return output.square().mean()


class LlamaBlock(nn.Module):
    """Has the parameters of a block of Llama 7B in proportion, one head, and no positions."""

    def __init__(self, width: int) -> None:
        super().__init__()
        inner = width * 11008 // 4096
        linear = partial(nn.Linear, bias=False)
        self.attention_norm, self.mlp_norm = nn.RMSNorm(width), nn.RMSNorm(width)
        self.query, self.key, self.value, self.output = (linear(width, width) for _ in range(4))
        self.gate, self.up = linear(width, inner), linear(width, inner)
        self.down = linear(inner, width)

    def forward(self, hidden: Tensor) -> Tensor:  # (1, tokens, width)
        normed = self.attention_norm(hidden)
        attended = functional.scaled_dot_product_attention(
            self.query(normed), self.key(normed), self.value(normed), is_causal=True
        )
        hidden = hidden + self.output(attended)
        normed = self.mlp_norm(hidden)
        update: Tensor = self.down(functional.silu(self.gate(normed)) * self.up(normed))
        return hidden + update


def llama(layers: int, width: int) -> nn.Module:
    vocabulary = TOKENS_PER_WIDTH * width
    return nn.Sequential(
        nn.Embedding(vocabulary, width),
        *(LlamaBlock(width) for _ in range(layers)),
        nn.RMSNorm(width),
        nn.Linear(width, vocabulary, bias=False),
    )


def cross_entropy(model: nn.Module, width: int, data: torch.Generator) -> Tensor:
    tokens, targets = torch.randint(TOKENS_PER_WIDTH * width, (2, BATCH), generator=data)
    return functional.cross_entropy(model(tokens[None])[0], targets)


MODELS = {
    "linear": Workload(
        linear_layers, mean_square, torch.optim.AdamW, {"layers": 30, "width": 1000, "steps": 6}
    ),
    "llama": Workload(  # 33.7 M parameters, and two rounds of `lean_diloco`
        llama,
        cross_entropy,
        partial(torch.optim.AdamW, fused=True),
        {"layers": 8, "width": 512, "steps": 8},
    ),
}
