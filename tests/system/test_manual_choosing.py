"""The examples of choosing.md and large-batches.md print what the pages show, and train rightly."""

import math
import re

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector

import mpitrain as mt

pytestmark = pytest.mark.long


def test_advise_counts_the_bytes_of_the_traced_model(manual):
    output = manual.follow("choosing.md").runs[-1].output
    megabytes = 4 * (64 * 256 + 256 + 256 + 1) / 1e6
    assert float(re.search(r"([\d.]+) MB of gradients", output)[1]) == round(megabytes, 3)


def train_in_one_process(make_optimizer, base_lr):
    """Train on both ranks' batches: 4 steps of warm-up and 36 of decay, at 8 times the batch."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))
    optimizer = make_optimizer(model.parameters())
    generators = [torch.Generator().manual_seed(rank) for rank in range(2)]
    decay = [(1 + math.cos(math.pi * step / 36)) / 2 for step in range(36)]
    for factor in [0.2, 0.4, 0.6, 0.8, *decay]:
        optimizer.param_groups[0]["lr"] = base_lr * math.sqrt(8) * factor
        x = torch.cat([torch.randn(32, 64, generator=generator) for generator in generators])
        optimizer.zero_grad()
        mse_loss(model(x), x.mean(dim=1, keepdim=True)).backward()
        optimizer.step()
    return parameters_to_vector(model.parameters()).detach()


@pytest.mark.parametrize(
    "run, make_optimizer, base_lr",
    [(0, torch.optim.AdamW, 0.001), (1, lambda params: mt.LAMB(params, weight_decay=0.1), 0.01)],
    ids=["adamw", "lamb"],
)
def test_the_large_batch_warms_up_to_the_scaled_rate(manual, run, make_optimizer, base_lr):
    expected = train_in_one_process(make_optimizer, base_lr)
    for weights in manual.follow("large-batches.md").runs[run].weights:
        torch.testing.assert_close(weights, expected)
