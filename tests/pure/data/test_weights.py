"""Sampler(weights=...): draws with replacement that depend on seed, epoch and position alone."""

import bisect
import itertools
import json
import pickle
import re
from pathlib import Path
from types import SimpleNamespace

import numpy
import pytest
import torch
from torch.utils.data import DataLoader

import mpitrain as mt
from mpitrain.data import Sampler, Seeded
from mpitrain.data.weights import SampleWeights
from mpitrain.errors import Mismatch, UsageError

WEIGHTS = [0, 1, 4, 0, 2, 8] * 9 + [1, 2, 2, 4, 0, 0]


def samplers(size, batch, weights=WEIGHTS, **options):
    comms = [SimpleNamespace(rank=rank, size=size) for rank in range(size)]
    return [Sampler(len(weights), batch, comm=comm, weights=weights, **options) for comm in comms]


def stream(sampler, epochs):
    return (batch for _ in sampler.epochs(epochs) for _, batch in sampler.batches(sampler))


def drawn(ranks, epochs=1, steps=None):
    streams = [itertools.islice(stream(sampler, epochs), steps) for sampler in ranks]
    return [sample for step in zip(*streams, strict=True) for batch in step for sample in batch]


def mix(x):
    """The finalizer of splitmix64, in Python's integers."""
    x %= 2**64
    x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9 % 2**64
    x = (x ^ x >> 27) * 0x94D049BB133111EB % 2**64
    return x ^ x >> 31


@pytest.mark.parametrize("size, batch", [(1, 15), (3, 5), (5, 3)])
def test_any_number_of_ranks_draws_what_integer_arithmetic_gives(size, batch):
    sums = list(itertools.accumulate(WEIGHTS))
    keys = [mix(mix(7) + epoch) for epoch in range(2)]
    bits = [mix(key + place * 0x9E3779B97F4A7C15) for key in keys for place in range(1, 61)]
    expected = [bisect.bisect_right(sums, value * sums[-1] >> 64) for value in bits]
    assert drawn(samplers(size, batch, seed=7), epochs=2) == expected


def test_frequencies_follow_the_weights():
    counts = numpy.bincount(drawn(samplers(1, 60), epochs=300), minlength=60)
    expected = numpy.array(WEIGHTS) / sum(WEIGHTS) * 18000
    assert (abs(counts - expected) <= 5 * expected**0.5).all()  # 5 sigma; exactly 0 for weight 0


def test_the_example_of_the_manual_balances_the_classes():
    page = (Path(__file__).parents[3] / "docs" / "data.md").read_text()
    labels = (torch.arange(3200) < 32).long()
    names = {"mt": mt, "dataset": labels, "labels": labels}
    exec(re.search(r"```python\n(sampler = .*weights=.*)\n```", page)[1], names)
    assert abs(labels[drawn([names["sampler"]])].sum() - 1600) < 5 * 800**0.5


@pytest.mark.parametrize("scale", [5e-324, 0.3, 1.0, 1e308])
def test_the_extreme_random_numbers_draw_no_zero_weight(scale):
    weights = SampleWeights([0, 0, scale, 0, scale, scale, 0], 7)
    assert weights.draw(numpy.array([0, 2**64 - 1], numpy.uint64)).tolist() == [2, 5]


def test_a_resume_on_another_number_of_ranks_continues_the_draws():
    before, after = samplers(3, 2), samplers(2, 3)
    first = drawn(before, epochs=2, steps=4)
    for sampler in after:
        sampler.load_state_dict(json.loads(json.dumps(before[0].state_dict())))
    after = pickle.loads(pickle.dumps(after))
    assert first + drawn(after, epochs=2) == drawn(samplers(1, 6), epochs=2)


@pytest.mark.long
def test_odd_indices_beyond_the_precision_of_float32_are_drawn():
    weights = numpy.ones(2**24 + 2**22, numpy.float32)
    (sampler,) = samplers(1, 4000, weights)
    beyond = [index for index in next(iter(sampler)) if index > 2**24 and index % 2]
    assert abs(len(beyond) - 400) < 5 * 400**0.5 and len(json.dumps(sampler.state_dict())) < 200


def test_lists_arrays_and_tensors_draw_alike_and_are_copied():
    array, tensor = numpy.array(WEIGHTS, numpy.float64), torch.tensor(WEIGHTS)
    forms = [array, array.astype(">i2"), tensor, tensor.bfloat16(), tensor.float().requires_grad_()]
    for weights in [*forms, list(tensor), torch.from_numpy(array), array * 2]:
        assert drawn(samplers(1, 6, weights)) == drawn(samplers(1, 6))
    assert array.tolist() == WEIGHTS


@pytest.mark.parametrize(
    "weights, message",
    [
        ([1, -2, 1], r"weights\[1\]=-2.0"),
        ([1, 1, float("nan")], r"weights\[2\]=nan"),
        (torch.tensor([torch.inf, 1, 1]), r"weights\[0\]=inf"),
        ([0, 0, 0], "all 3 weights are 0"),
        ([1, 2], r"shape \(2,\).*3 numbers"),
        (torch.ones(3, 1), r"shape \(3, 1\)"),
        ([1, [2, 3], 4], "one per sample"),
        (["1", "2", "3"], "one per sample"),
        ({0: 1, 1: 1, 2: 1}, "one per sample"),
    ],
)
def test_unusable_weights_are_refused(weights, message):
    with pytest.raises(UsageError, match=message):
        Sampler(3, 1, weights=weights)


def test_weights_without_shuffle_are_refused():
    with pytest.raises(UsageError, match="shuffle=False"):
        samplers(1, 6, shuffle=False)


@pytest.mark.parametrize(
    "saved, loaded", list(itertools.permutations([None, WEIGHTS, WEIGHTS[::-1]], 2))
)
def test_a_position_with_other_weights_is_refused(saved, loaded):
    sampler = Sampler(60, 6, weights=loaded)
    with pytest.raises(Mismatch, match="pass the same weights"):
        sampler.load_state_dict({**Sampler(60, 6, weights=saved).state_dict(), "epoch": 3})
    assert sampler.epoch == 0


class Noise:
    def __getitem__(self, index):
        return torch.rand((), dtype=torch.float64).item()


def test_repeated_draws_are_augmented_differently_but_alike_on_any_ranks():
    only_one = [1] + [0] * 11
    loader = DataLoader(Seeded(Noise()), batch_sampler=samplers(1, 6, only_one)[0])
    values = torch.cat(list(loader)).tolist()
    sent_to_workers = pickle.loads(pickle.dumps(drawn(samplers(3, 2, only_one))))
    assert len(set(values)) == 12
    assert [Seeded(Noise())[sample] for sample in sent_to_workers] == values
