"""An evaluation reads every sample or raises, a peek costs nothing, and training is left alone."""

import contextlib
from itertools import islice

import pytest
import torch
from stopped import Place
from torch.utils.data import DataLoader

import mpitrain as mt
from mpitrain.data import checks, usage
from mpitrain.errors import UsageError
from mpitrain.runtime import steps

WORKER = {"num_workers": 1, "multiprocessing_context": "fork"}
WORKERS = pytest.mark.parametrize("workers", [{}, WORKER], ids=["alone", "worker"])
IN_ORDER = [[0, 1], [2, 3], [4, 5], [6, 7]]  # and sample 8 is left over
LOSES = r"reads only \d+ of \d+ samples.*drop_last=False"


def make(length=9, workers=None, shuffle=False, comm=None, **options):
    sampler = mt.Sampler(length, 2, shuffle, comm=comm or Place(), **options)
    return sampler, DataLoader(range(length), batch_sampler=sampler, **workers or {})


def learn(batch=None):
    """Train without an optimizer, as a manual update or a step of accumulation does."""
    with torch.enable_grad():
        torch.ones((), requires_grad=True).backward()
    return batch is not None and batch.tolist()


def read(batches):
    return [batch.tolist() for batch in batches]


# ---- drop_last=False -----------------------------------------------------------------------------


@pytest.mark.parametrize("size, batch", [(1, 1), (1, 4), (2, 3), (3, 2), (5, 2)])
def test_ranks_read_every_sample_once_in_equally_many_batches(size, batch):
    for length in range(size, 2 * size * batch + size + 1):
        found = []
        for rank in range(size):
            sampler = mt.Sampler(length, batch, length % 2, comm=Place(rank, size), drop_last=False)
            batches = list(sampler)
            assert len(batches) == len(sampler) == -(-length // (size * batch))
            assert all(1 <= len(each) <= batch for each in batches)
            found += [index for each in batches for index in each]
        assert sorted(found) == list(range(length))


@pytest.mark.parametrize("length, batch", [(2, 4), (7, 1)])
def test_samples_that_cannot_be_divided_are_refused(length, batch):
    with pytest.raises(UsageError, match="equal numbers of batches.*comm='self'"):
        mt.Sampler(length, batch, comm=Place(0, 3), drop_last=False)


@WORKERS
def test_every_loop_is_whole_after_a_break(workers):
    _, loader = make(workers=workers, drop_last=False)
    read(islice(loader, 2))
    learn()
    assert read(loader) == [*IN_ORDER, [8]]


@pytest.mark.parametrize("stop", [1, 2, 3])
def test_training_with_the_tail_resumes(stop):
    found = []
    for rank in range(3):
        first, second = (make(13, comm=Place(rank, 3), drop_last=False)[0] for _ in range(2))
        next(first.epochs())
        batches = list(islice(first.batches(first), stop))
        second.load_state_dict(first.state_dict())
        batches += [pair for _ in second.epochs(1) for pair in second.batches(second)]
        assert [index for index, _ in batches] == [0, 1, 2]
        found += [sample for _, batch in batches for sample in batch]
    assert sorted(found) == list(range(13))


# ---- evaluations that would lose samples ---------------------------------------------------------


@pytest.mark.parametrize(
    "mode, options",
    [
        (torch.no_grad, {}),
        (torch.no_grad, {"length": 3}),
        (torch.no_grad, {"workers": WORKER}),
        (torch.inference_mode, {"shuffle": True}),
    ],
)
def test_an_evaluation_that_loses_samples_raises(mode, options):
    _, loader = make(**options)
    with mode(), pytest.raises(UsageError, match=LOSES):
        read(islice(loader, len(loader)))  # as Lightning, which does not ask for the end


def test_so_does_one_over_batches():
    sampler, loader = make()
    next(sampler.epochs())
    with torch.no_grad(), pytest.raises(UsageError, match=LOSES):
        list(sampler.batches(loader))


@pytest.mark.parametrize("options", [{}, {"length": 3, "workers": WORKER}, {"shuffle": True}])
def test_so_does_one_in_grad_mode_after_training_on_other_data(options):
    (_, train), (_, valid) = make(), make(**options)
    with pytest.raises(UsageError, match=LOSES):
        for _ in range(1 + options.get("shuffle", 0)):
            list(map(learn, train))
            read(valid)


@pytest.mark.parametrize("options", [{"length": 8}, {"drop_last": True}])
def test_an_evaluation_after_a_sanity_check_starts_again(options):
    _, loader = make(**options)
    with torch.no_grad():
        read(islice(loader, 2))
        learn()
        assert read(loader) == IN_ORDER


@WORKERS
def test_a_peek_under_no_grad_is_no_evaluation(workers):
    with torch.no_grad():
        assert next(iter(make(5, workers)[1])).tolist() == [0, 1]


def test_a_training_loader_can_be_evaluated_also_after_a_resume():
    (plain, first), (marked, second), (resumed, third) = make(), make(), make()
    list(map(learn, first))
    resumed.load_state_dict(plain.state_dict())
    next(marked.epochs())
    with torch.no_grad():
        assert read(first) == read(second) == read(third) == IN_ORDER


def test_an_evaluation_does_not_replace_the_noted_dataset(monkeypatch):
    noted = []
    monkeypatch.setattr(checks, "note", lambda dataset, *_: noted.append(len(dataset)))
    (_, train), (_, valid) = make(), make(8)
    next(iter(train))
    read(valid)
    batches = iter(train)
    with torch.no_grad():
        read(valid)
    assert next(batches) is not None and noted[-1] == 9


# ---- training ------------------------------------------------------------------------------------


def one_batch_a_loop(loader):
    return [learn(next(iter(loader))) for _ in range(12)]


def by_an_optimizer_alone(loader):
    optimizer, seen = torch.optim.SGD([torch.zeros(1)]), []
    for _ in range(12):
        seen += read(islice(loader, 1))
        optimizer.step()
    return seen


def in_portions(loader):
    return [learn(batch) for _ in range(6) for batch in islice(loader, 2)]


def from_a_list(loader):
    return [learn(batch) for _ in range(3) for batch in list(loader)]


def without_autograd(loader):
    return [batch for _ in range(3) for batch in read(loader)]


@pytest.mark.parametrize(
    "program, mode",
    [
        *((program, torch.no_grad) for program in (one_batch_a_loop, in_portions)),
        (one_batch_a_loop, contextlib.nullcontext),
        (by_an_optimizer_alone, contextlib.nullcontext),
        (in_portions, contextlib.nullcontext),
        (from_a_list, contextlib.nullcontext),
        (without_autograd, contextlib.nullcontext),
    ],
)
def test_training_gets_its_batches_in_turn(monkeypatch, program, mode):
    monkeypatch.setattr(steps, "made", 0)
    with mode():
        assert program(make()[1]) == IN_ORDER * 3


def test_single_batches_without_autograd_do_not_repeat_for_ever():
    _, loader = make()
    seen = [next(iter(loader)).tolist() for _ in range(usage.MAX_PEEKED + 12)]
    assert seen[-12:] == IN_ORDER * 3


# ---- peeks ---------------------------------------------------------------------------------------


@WORKERS
def test_a_peek_costs_no_batch(workers):
    sampler, loader = make(workers=workers, shuffle=True)
    twin, _ = make(shuffle=True)
    for epoch in range(2):
        next(iter(loader))
        read(islice(loader, 2))
        assert list(map(learn, loader)) == list(twin)
        next(iter(loader))
        assert (sampler.epoch, sampler.state_dict()["consumed"]) == (epoch + 1, 0)


def test_a_peek_within_the_loop_does_not_shorten_the_next():
    _, loader = make()
    for batch in loader:
        if learn(batch) == IN_ORDER[0]:
            next(iter(loader))
    assert read(loader) == IN_ORDER


@pytest.mark.parametrize("done", [1, 3])
def test_a_peek_after_a_load_changes_neither_batches_nor_random_numbers(done):
    sampler, loader = make()
    sampler.load_state_dict({**sampler.state_dict(), "consumed": 2 * done})
    before = torch.get_rng_state()
    next(iter(loader))
    assert sampler.epoch == 0
    assert read(loader) == IN_ORDER[done:] and torch.equal(torch.get_rng_state(), before)


def test_short_loops_between_steps_go_on_after_the_first_step():
    _, loader = make(40)
    found = []
    for _ in range(3):
        found.append(read(islice(loader, 2)) + read(islice(loader, 2)))
        learn()
    assert sum(sum(found[1:], []), []) == list(range(4, 20))


def test_draws_without_gradients_repeat_only_the_first_batch():
    _, loader = make()
    with torch.no_grad():
        assert [next(iter(loader)).tolist() for _ in range(4)] == [IN_ORDER[0], *IN_ORDER[:3]]


def test_a_picture_after_each_validation_costs_no_batch():
    _, loader = make(8)
    for _ in range(3):
        learn()
        with torch.no_grad():
            assert read(loader) == IN_ORDER
            next(iter(loader))


def test_an_evaluation_before_the_save_of_a_stop_is_not_refused(monkeypatch):
    monkeypatch.setattr("mpitrain.runtime.preemption.signals.polling.requested", True)
    with torch.no_grad():
        assert read(make()[1]) == IN_ORDER
