"""The page on shared runs prints what it shows, and trains as DiLoCo in plain torch does."""

import pytest
import torch
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.testing import assert_close

import mpitrain as mt

pytestmark = pytest.mark.long


def diloco_in_plain_torch(steps):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))
    inputs = torch.randn(4096, 64)
    inner = torch.optim.AdamW(model.parameters(), betas=(0.5, 0.95))
    weights = parameters_to_vector(model.parameters()).detach()
    outer = torch.optim.SGD([weights], lr=1, momentum=0.75, nesterov=True)
    sampler = mt.Sampler(len(inputs), batch_size=64, comm="self")
    batches = [inputs[indices] for _ in sampler.epochs(2) for indices in sampler]
    for step, x in enumerate(batches[:steps]):
        inner.param_groups[0]["lr"] = 1e-3 * (1 - step / steps)
        inner.zero_grad()
        mse_loss(model(x), x.mean(dim=1, keepdim=True)).backward()
        inner.step()
        if (step + 1) % 16 == 0:
            weights.grad = weights - parameters_to_vector(model.parameters()).detach()
            outer.step()
            vector_to_parameters(weights.clone(), model.parameters())
    return weights


def test_one_job_has_the_weights_of_diloco_in_plain_torch(manual):
    dense, _, int8, *_ = manual.follow("shared-runs.md").runs
    expected = diloco_in_plain_torch(steps=8192 // 64)
    for weights in dense.weights:
        assert_close(weights, expected)
    assert 1e-5 < (int8.weights[0] - expected).norm() / expected.norm() < 0.01
