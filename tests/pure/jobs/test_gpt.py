"""The model of train_text: causal, uniform before it has learnt, and it can learn."""

import math
import sys
from pathlib import Path

import pytest
import torch

from mpitrain.errors import UsageError

sys.path.insert(0, str(Path(__file__).parents[3] / "jobs"))

from model import GPT  # noqa: E402


def small(**options):
    torch.manual_seed(0)
    return GPT(**{"layers": 2, "width": 16, "heads": 2, "context": 12, **options})


def random_bytes(*shape):
    return torch.randint(0, 256, shape, generator=torch.Generator().manual_seed(1))


def stirred():
    """Return a model whose zero-initialised weights are not zero any more."""
    model = small()
    with torch.no_grad():
        for weight in model.parameters():
            weight.add_(0.1 * torch.randn_like(weight))
    return model


def test_an_untrained_model_has_eight_bits_per_byte():
    read = random_bytes(3, 12)
    assert small().loss(read, read).item() == pytest.approx(8 * math.log(2), rel=1e-6)


@pytest.mark.parametrize("place", [0, 5, 11])
def test_a_byte_changes_no_prediction_before_it(place):
    model, read = stirred(), random_bytes(1, 12)
    other = read.clone()
    other[0, place] ^= 1
    before, after = model(read), model(other)
    torch.testing.assert_close(before[:, :place], after[:, :place], rtol=0, atol=0)
    assert not torch.equal(before[:, place:], after[:, place:])


def test_the_order_of_earlier_bytes_matters():
    model, read = stirred(), random_bytes(1, 12)
    swapped = read[:, [1, 0, *range(2, 12)]]
    assert not torch.allclose(model(read)[:, -1], model(swapped)[:, -1])


def test_a_shorter_window_gives_the_same_predictions():
    model, read = stirred(), random_bytes(2, 12)
    torch.testing.assert_close(model(read)[:, :7], model(read[:, :7]))


@pytest.mark.long
def test_it_learns_a_text_by_heart():
    model, text = small(), random_bytes(1, 13)
    adamw = torch.optim.AdamW(model.parameters(), lr=0.01)
    for _ in range(100):
        adamw.zero_grad()
        loss = model.loss(text[:, :-1], text[:, 1:])
        loss.backward()
        adamw.step()
    assert loss.item() < 0.05


@pytest.mark.parametrize("width, heads", [(10, 4), (12, 4), (7, 1), (16, 0)])
def test_a_width_that_does_not_divide_into_its_heads_is_refused(width, heads):
    with pytest.raises(UsageError, match=f"--width {width}"):
        small(width=width, heads=heads)
