"""Descriptions of experiments differ exactly where the experiments do."""

import json
import os
import random

import numpy
import pytest
import torch
from torch.utils.data import Dataset, Subset, TensorDataset

import mpitrain as mt
from mpitrain.checkpoint import experiment, rng


class Augmented(Dataset):
    def __init__(self, label, noise=random.random):
        self.label, self.noise = label, noise
        self.generator, self.file = numpy.random.default_rng(), None

    def __len__(self):
        return 20

    def __getitem__(self, index):
        self.file = "open"
        x = torch.rand(2).bfloat16() + numpy.random.rand() + self.noise() + self.generator.random()
        return {"x": x, "label": self.label, "source": object()}


def describe(data=None, ranks=2, **arguments):
    return experiment.describe(arguments, {"data": data}, ranks)


def compare(saved, current):
    return list(experiment.differences(json.loads(json.dumps(saved)), current).values())


def test_arguments_are_compared_by_value():
    same = {"betas": (0.9, numpy.float32(0.5)), "limit": float("nan"), "weights": {1: 2}}
    saved = describe(lr=0.1, hook=object(), removed=1, **same)
    assert compare(saved, describe(lr=0.2, hook=object(), added=1, **same)) == [
        "lr was 0.1 and is 0.2"
    ]
    assert compare(describe(method=mt.DiLoCo(every=2)), describe(method=mt.DiLoCo(every=3)))


@pytest.mark.parametrize(
    "make",
    [
        Augmented,
        lambda label: [numpy.array([label, object()])],
        lambda label: TensorDataset(torch.full((3, 40), label).T, torch.zeros(40)),
    ],
)
def test_other_samples_are_found_and_augmentation_is_not(make):
    saved = describe(make(1))
    torch.rand(1), numpy.random.rand(), random.random()
    assert compare(saved, describe(make(1), ranks=3)) == []
    assert compare(saved, describe(make(2))) == ["data has other samples"]


def test_describing_changes_neither_generators_nor_the_dataset():
    data = Augmented(1)
    before = rng.capture(), data.generator.bit_generator.state, None
    assert describe(Subset(data, range(9)))["datasets"]["data"]["digest"]
    assert (rng.capture(), data.generator.bit_generator.state, data.file) == before


def test_describing_does_not_advance_an_iterator_of_the_dataset():
    class Wrapper(Augmented):
        def __getitem__(self, index):
            return next(self.label)

    describe(data := Wrapper(iter(range(20))))
    assert data[0] == 0


def test_only_the_length_counts_of_unrepeatable_or_unreadable_samples():
    for noise in (lambda: os.urandom(1)[0]), None:
        saved = describe(Augmented(1, noise))
        assert compare(saved, describe(Augmented(1, noise))) == []
        assert compare(saved, describe([1])) == ["data had 20 samples and has 1"]


def test_shards_and_streams_are_not_compared():
    assert compare(describe(range(0, 101, 2)), describe(range(0, 101, 3), ranks=3)) == []
    assert compare(describe(stream := iter([1])), describe([2])) == [] and list(stream) == [1]
