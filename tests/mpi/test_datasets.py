"""Ranks that have split their data by random numbers of their own are stopped, and only they."""

from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    TensorDataset,
    WeightedRandomSampler,
    random_split,
)
from torch.utils.data.distributed import DistributedSampler

import mpitrain as mt
from mpitrain.data import checks

pytestmark = [pytest.mark.mpi(min_size=2)]
LENGTH = 60


def refused(is_refused, text):
    return pytest.raises(mt.errors.Error, match=text) if is_refused else nullcontext()


def generator(comm, alike):
    return torch.Generator().manual_seed(0 if alike else comm.rank)


def subset(comm, alike):
    data = TensorDataset(torch.arange(2.0 * LENGTH)[:, None])
    return random_split(data, [LENGTH, LENGTH], generator(comm, alike))[0]


def tables(comm, alike):
    order = torch.randperm(2 * LENGTH, generator=generator(comm, alike))[:LENGTH]
    return TensorDataset(order[:, None].float())


class Own(torch.utils.data.Dataset):
    """A class of the program's, with an array that is shuffled."""

    def __init__(self, comm, alike):
        self.table = np.arange(LENGTH, dtype=np.float32)[:, None]
        np.random.default_rng(0 if alike else comm.rank).shuffle(self.table)

    def __len__(self):
        return LENGTH

    def __getitem__(self, index):
        return [torch.from_numpy(self.table[index])]


def joined(comm, alike):
    return ConcatDataset([subset(comm, True), subset(comm, alike)])


@pytest.mark.few(3)
@pytest.mark.parametrize(
    "build, usual", [(subset, True), (subset, False), (tables, True), (Own, False), (joined, True)]
)
@pytest.mark.parametrize("alike", [True, False])
def test_other_data_on_other_ranks_is_refused_in_the_first_steps(comm, build, alike, usual):
    """usual: read by our Sampler; else by that of torch.distributed, as ported programs do."""
    data = build(comm, alike)
    loader = (
        DataLoader(data, batch_sampler=mt.Sampler(len(data), 4, comm=comm))
        if usual
        else DataLoader(data, 4, sampler=DistributedSampler(data, comm.size, comm.rank))
    )
    net = torch.nn.Linear(1, 1)
    opt = mt.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.0), net, comm)
    with refused(not alike, "rank 1 does not train on the data of rank 0.*random_split"):
        if not usual:
            mt.check_data(loader, comm)
        for number, (x,) in enumerate(loader):
            net(x).sum().backward()
            opt.step()
            if number == 2:
                break


@pytest.mark.parametrize(
    "seed, shuffle, alike",
    [
        (lambda comm: 0, True, True),
        (lambda comm: comm.rank, True, False),
        (lambda comm: comm.rank, False, True),
    ],
)
def test_ranks_that_read_the_same_batches_are_refused(comm, seed, shuffle, alike):
    torch.manual_seed(seed(comm))
    with refused(alike, "the same batches"):
        mt.check_data(DataLoader(subset(comm, True), 4, shuffle=shuffle), comm)


@pytest.mark.parametrize("differs", [None, "seed", "weights"])
def test_a_weighted_sampler_with_the_same_draws_on_all_ranks_is_reported(comm, differs):
    weights = torch.arange(LENGTH) % comm.size == (comm.rank if differs == "weights" else 0)
    sampler = WeightedRandomSampler(weights, LENGTH, generator=generator(comm, differs != "seed"))
    with refused(differs is None, "the same batches.*weights="):
        mt.check_data(DataLoader(subset(comm, True), 4, sampler=sampler), comm)


@pytest.mark.parametrize("is_allowed", [False, True])
def test_the_loader_given_to_batches_is_checked(comm, is_allowed):
    if is_allowed:
        mt.allow("different_data")
    sampler = mt.Sampler(LENGTH, 4, comm=comm)
    loader = DataLoader(subset(comm, False), batch_sampler=sampler)
    net = torch.nn.Linear(1, 1)
    opt = mt.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.0), net, comm)
    net(torch.ones(1)).sum().backward()  # a warm-up
    opt.step()
    with refused(not is_allowed, "random_split"):
        for _ in sampler.epochs(1):
            for _, (x,) in sampler.batches(loader, limit=3):
                net(x).sum().backward()
                opt.step()


@pytest.mark.filterwarnings("error")
def test_a_shard_for_each_rank_is_no_mistake(comm):
    for options in ({"batch_size": None}, {"sampler": [0, 1]}, {"shuffle": True}):
        assert mt.check_data(DataLoader(tables(comm, False), **options), comm) is None


def test_no_tensor_of_a_dataset_makes_the_check_raise():
    plain = checks.digest(TensorDataset(torch.ones(4)))
    assert checks.digest(TensorDataset(torch.ones(4, requires_grad=True))) == plain != ""
    assert checks.digest(TensorDataset(torch.ones(4).to(torch.float8_e5m2))) == ""


def test_of_data_that_is_made_when_it_is_read_nothing_is_said():
    assert checks.digest([object()]) == checks.digest("text") == ""
