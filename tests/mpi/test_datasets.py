"""Ranks that have split their data by random numbers of their own are told, and only they."""

import warnings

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
def test_other_data_on_other_ranks_is_told_in_the_first_step(comm, build, alike, usual):
    """usual: read by our Sampler; else by that of torch.distributed, as ported programs do."""
    data = build(comm, alike)
    loader = (
        DataLoader(data, batch_sampler=mt.Sampler(len(data), 4, comm=comm))
        if usual
        else DataLoader(data, 4, sampler=DistributedSampler(data, comm.size, comm.rank))
    )
    net = torch.nn.Linear(1, 1)
    opt = mt.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.0), net, comm)
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        if not usual:
            mt.check_data(loader, comm)
        for number, (x,) in enumerate(loader):
            net(x).sum().backward()
            opt.step()
            if number == 2:
                break
    told = [str(one.message) for one in said if "random_split" in str(one.message)]
    assert len(told) == (not alike and comm.rank < 2)
    assert all("rank 1 does not train on the data of rank 0" in one for one in told)


@pytest.mark.parametrize(
    "seed, shuffle, alike",
    [
        (lambda comm: 0, True, True),
        (lambda comm: comm.rank, True, False),
        (lambda comm: comm.rank, False, True),
    ],
)
def test_ranks_that_read_the_same_batches_are_told(comm, seed, shuffle, alike):
    torch.manual_seed(seed(comm))
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        mt.check_data(DataLoader(subset(comm, True), 4, shuffle=shuffle), comm)
    told = ["the same batches" in str(one.message) for one in said]
    assert sum(told) == (alike and comm.rank == 0)


@pytest.mark.parametrize("differs", [None, "seed", "weights"])
def test_a_weighted_sampler_with_the_same_draws_on_all_ranks_is_reported(comm, differs):
    weights = torch.arange(LENGTH) % comm.size == (comm.rank if differs == "weights" else 0)
    sampler = WeightedRandomSampler(weights, LENGTH, generator=generator(comm, differs != "seed"))
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        mt.check_data(DataLoader(subset(comm, True), 4, sampler=sampler), comm)
    told = [str(one.message) for one in said if "the same batches" in str(one.message)]
    assert len(told) == (differs is None and comm.rank == 0)
    assert all("weights=" in text for text in told)


def test_the_loader_given_to_batches_is_checked(comm):
    sampler = mt.Sampler(LENGTH, 4, comm=comm)
    loader = DataLoader(subset(comm, False), batch_sampler=sampler)
    net = torch.nn.Linear(1, 1)
    opt = mt.DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.0), net, comm)
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        for _ in sampler.epochs(1):
            for _, (x,) in sampler.batches(loader, limit=3):
                net(x).sum().backward()
                opt.step()
    assert sum("random_split" in str(one.message) for one in said) == (comm.rank < 2)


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
