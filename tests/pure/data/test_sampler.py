"""The Sampler: exactly once for any number of ranks; a position of what was consumed."""

import itertools
import multiprocessing
import random
from collections import Counter
from dataclasses import dataclass

import numpy
import pytest
import torch
from patience import PATIENCE
from torch.utils.data import DataLoader

from mpitrain.data import Sample, Sampler, Seeded, permuted
from mpitrain.errors import Mismatch, UsageError

FORKSERVER = multiprocessing.get_context("forkserver")
FORKSERVER.set_forkserver_preload(["torch.utils.data"])  # so that each worker need not import it


@dataclass
class Place:
    rank: int = 0
    size: int = 1


class Numbers(torch.utils.data.Dataset):
    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return index


def samplers(size, *args, **options):
    return [Sampler(*args, comm=Place(rank, size), **options) for rank in range(size)]


def drawn(ranks, batches=None):
    """Return the samples that the next `batches` global batches hold, rank after rank."""
    passes = [itertools.islice(iter(sampler), batches) for sampler in ranks]
    return [sample for step in zip(*passes, strict=True) for batch in step for sample in batch]


@pytest.mark.parametrize("length", [1, 2, 3, 5, 16, 17, 1000, 4097])
def test_every_epoch_is_a_permutation(length):
    for epoch in range(3):
        places = permuted(numpy.arange(length, dtype=numpy.uint64), length, 7, epoch)
        assert sorted(places.tolist()) == list(range(length))


def test_the_permutation_is_part_of_the_format():
    first = numpy.arange(4, dtype=numpy.uint64)
    assert permuted(first, 10**6, 1, 2).tolist() == [655472, 976260, 779309, 39009]


@pytest.mark.long
def test_every_sample_is_as_likely_in_every_place():
    length, epochs = 48, 4000  # of 64, the next power of two: some places are walked to
    counts = numpy.zeros((length, length))
    for epoch in range(epochs):
        places = permuted(numpy.arange(length, dtype=numpy.uint64), length, 3, epoch)
        counts[numpy.arange(length), places.astype(int)] += 1
    chi_squared = ((counts - epochs / length) ** 2 / (epochs / length)).sum()
    freedom = (length - 1) ** 2
    assert abs(chi_squared - freedom) < 4 * (2 * freedom) ** 0.5


def test_seeds_and_epochs_give_different_orders():
    orders = {
        tuple(permuted(numpy.arange(50, dtype=numpy.uint64), 50, seed, epoch).tolist())
        for seed in range(10)
        for epoch in range(10)
    }
    assert len(orders) == 100


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
@pytest.mark.parametrize("shuffle", [True, False])
def test_an_epoch_holds_each_sample_once_but_a_tail_below_a_global_batch(size, shuffle):
    length = 103
    ranks = samplers(size, length, 4, shuffle=shuffle)
    for _ in range(3):
        samples = drawn(ranks)
        assert max(Counter(samples).values()) == 1
        assert set(samples) <= set(range(length))
        assert length - len(samples) == length % (4 * size)
        assert len(samples) == len(ranks[0]) * 4 * size


def test_n_ranks_read_what_one_rank_with_n_times_the_batch_reads():
    assert drawn(samplers(3, 100, 4)) == drawn(samplers(1, 100, 12))


def test_epochs_follow_each_other_and_differ():
    ranks = samplers(2, 40, 5)
    first, second = drawn(ranks), drawn(ranks)
    assert ranks[0].epoch == 2
    assert sorted(first) == sorted(second) == list(range(40))
    assert first != second


def test_set_epoch_starts_another_epoch_and_continues_the_current_one():
    ranks = samplers(1, 40, 5)
    whole = drawn(ranks)
    ranks[0].set_epoch(0)
    assert drawn(ranks) == whole
    ranks = samplers(1, 40, 5)
    begun = drawn(ranks, 3)
    torch.ones((), requires_grad=True).backward()  # or it was a peek
    ranks[0].set_epoch(0)
    assert begun + drawn(ranks) == whole


@pytest.mark.few(7)
@pytest.mark.parametrize("before, after", list(itertools.permutations([1, 2, 3, 4, 6], 2)))
def test_another_number_of_ranks_continues_exactly_once(before, after):
    length = 240
    old = samplers(before, length, 2)
    begun = drawn(old, 5)
    states = [sampler.state_dict() for sampler in old]
    assert all(state == states[0] for state in states)
    new = samplers(after, length, 2)
    for sampler in new:
        sampler.load_state_dict(states[0])
    rest = drawn(new)
    tail = (length - len(begun)) % (2 * after)
    assert max(Counter(begun + rest).values()) == 1
    assert len(begun + rest) == length - tail
    assert new[0].epoch == 1


@pytest.mark.few(3)
@pytest.mark.parametrize("workers, persistent", [(0, False), (2, False), (2, True)])
def test_the_position_is_what_the_loop_was_handed_not_what_workers_fetched(workers, persistent):
    sampler = Sampler(96, 4, comm=Place())
    loader = DataLoader(
        Numbers(96),
        batch_sampler=sampler,
        num_workers=workers,
        persistent_workers=persistent,
        multiprocessing_context=FORKSERVER if workers else None,
    )
    plain = iter(Sampler(96, 4, comm=Place()))
    for step, batch in enumerate(loader, 1):
        assert batch.tolist() == next(plain)
        expected = (0, 4 * step) if step < 24 else (1, 0)
        assert (sampler.epoch, sampler.consumed) == expected
    second = sorted(sample for batch in loader for sample in batch.tolist())
    assert second == list(range(96))
    assert (sampler.epoch, sampler.consumed) == (2, 0)


@pytest.mark.long
def test_a_loop_left_by_break_keeps_its_position_and_its_workers_end():
    sampler = Sampler(96, 4, comm=Place())
    loader = DataLoader(
        Numbers(96), batch_sampler=sampler, num_workers=2, multiprocessing_context=FORKSERVER
    )
    whole = list(Sampler(96, 4, comm=Place()))
    iterator = iter(loader)
    workers = list(iterator._workers)
    for _ in range(7):
        next(iterator)
    torch.ones((), requires_grad=True).backward()  # or it was a peek
    del iterator
    for worker in workers:
        worker.join(PATIENCE)
    assert not any(worker.is_alive() for worker in workers)
    assert sampler.state_dict()["consumed"] == 28
    assert [batch.tolist() for batch in loader] == whole[7:]


def test_a_resumed_loader_continues_with_the_next_sample():
    sampler = Sampler(96, 4, comm=Place())
    whole = list(Sampler(96, 4, comm=Place()))
    sampler.load_state_dict({**sampler.state_dict(), "consumed": 40})
    loader = DataLoader(Numbers(96), batch_sampler=sampler, num_workers=0)
    assert [batch.tolist() for batch in loader] == whole[10:]


@pytest.mark.parametrize("workers, stop", [(0, 0), (0, 5), (0, 24), (0, 30), (1, 5)])
@pytest.mark.long
def test_a_resumed_run_draws_the_same_random_numbers(workers, stop):
    def run(sampler, steps):
        loader = DataLoader(
            Numbers(96),
            batch_sampler=sampler,
            num_workers=workers,
            multiprocessing_context=FORKSERVER if workers else None,
        )
        seen = []
        while len(seen) < steps:
            for batch in loader:
                seen.append((batch.tolist(), torch.rand(()).item()))
                if len(seen) == steps:
                    break
        return seen

    torch.manual_seed(5)
    whole = run(Sampler(96, 4, comm=Place()), 40)
    torch.manual_seed(5)
    begun = Sampler(96, 4, comm=Place())
    first = run(begun, stop)
    state, generator = begun.state_dict(), torch.get_rng_state()
    torch.manual_seed(77)
    resumed = Sampler(96, 4, comm=Place())
    resumed.load_state_dict(state)
    torch.set_rng_state(generator)
    assert first + run(resumed, 40 - stop) == whole


def test_advance_counts_for_loops_that_ask_ahead():
    sampler = Sampler(96, 4, comm=Place())
    ahead = list(itertools.islice(iter(sampler), 10))
    assert len(ahead) == 10 and sampler.consumed == 40
    sampler.advance(3)
    assert sampler.consumed == 12


def test_a_billion_samples_cost_no_memory():
    sampler = Sampler(10**12, 8, comm=Place(rank=5, size=64))
    assert all(0 <= sample < 10**12 for sample in next(iter(sampler)))


@pytest.mark.parametrize("change", [{"length": 41}, {"seed": 1}, {"shuffle": False}, {"order": 0}])
def test_a_position_of_another_dataset_is_refused_and_changes_nothing(change):
    sampler = Sampler(40, 5, comm=Place())
    drawn([sampler], 2)
    with pytest.raises(Mismatch, match=next(iter(change))):
        sampler.load_state_dict({**sampler.state_dict(), "consumed": 20, **change})
    assert sampler.consumed == 10


@pytest.mark.parametrize("arguments", [(0, 1), (10, 0), (10, 11), (10, 2.0), (10, True)])
def test_unusable_sizes_are_usage_errors(arguments):
    with pytest.raises(UsageError, match="batch_size|length"):
        Sampler(*arguments, comm=Place())


# ---- samples that are augmented at random --------------------------------------------------------


class Augmented(torch.utils.data.Dataset):
    """A dataset that draws from every global generator."""

    def __len__(self):
        return 24

    def __getitem__(self, index):
        return torch.tensor(
            [index, torch.rand(()), numpy.random.rand(), random.random()], dtype=torch.float64
        )


def seen(size=1, workers=0, skip=0, epochs=2, batch=2):
    """Return {(epoch, sample): what it looked like}, read by `size` ranks from step `skip` on."""
    found = {}
    states = [None] * size
    for rank, sampler in enumerate(samplers(size, 24, batch)):
        for batches in (skip, None) if skip else (None,):  # it stops, and another goes on
            if states[rank]:
                sampler = Sampler(24, batch, comm=Place(rank, size))
                sampler.load_state_dict(states[rank])
            context = FORKSERVER if workers else None
            loader = DataLoader(
                Seeded(Augmented()),
                batch_sampler=sampler,
                num_workers=workers,
                multiprocessing_context=context,
            )
            while sampler.epoch < epochs and batches != 0:
                epoch = sampler.epoch
                for rows in loader:
                    for row in rows.tolist():
                        found[epoch, int(row[0])] = row
                    batches = batches and batches - 1
                    if batches == 0:
                        break
            states[rank] = sampler.state_dict()
    return found


@pytest.mark.long
def test_a_seeded_sample_looks_the_same_after_a_restart_on_other_ranks_and_workers():
    whole = seen()
    assert len(whole) == 48
    assert all(whole[0, index] != whole[1, index] for index in range(24))
    assert len({tuple(row[1:]) for row in whole.values()}) == 48
    assert seen(skip=5) == seen(size=3) == seen(size=2, skip=3) == whole
    assert seen(workers=2, skip=4) == whole


def test_seeding_a_sample_leaves_the_generators_as_they_were():
    before = torch.get_rng_state(), numpy.random.get_state()[1].tolist(), random.getstate()
    Seeded(Augmented())[next(iter(samplers(1, 24, 1)[0]))[0]]
    after = torch.get_rng_state(), numpy.random.get_state()[1].tolist(), random.getstate()
    assert torch.equal(before[0], after[0]) and before[1:] == after[1:]


def test_a_seed_of_its_own_for_each_sample_epoch_and_seed():
    seeds = {
        Sample(index, seed, epoch).generator_seed()
        for index in range(50)
        for seed in range(10)
        for epoch in range(10)
    }
    assert len(seeds) == 5000 and max(seeds) < 1 << 63
    assert Sample(655472, 1, 2).generator_seed() == Sample(655472, 1, 2).generator_seed()


def test_an_index_that_knows_no_epoch_is_refused():
    with pytest.raises(UsageError, match="index=3 does not come from a Sampler"):
        Seeded(Augmented())[3]
