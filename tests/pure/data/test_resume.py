"""A loop over epochs() and batches() that stops at any step resumes to the same bits."""

import copy
import itertools
import pickle
import queue
import random
import threading

import pytest
import torch
from stopped import Place
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

import mpitrain as mt
from mpitrain.errors import Mismatch, UsageError
from mpitrain.utils import refusals

EPOCHS, BATCHES = 3, 3
DATA = torch.arange(4.0 * BATCHES * 2 + 4).view(-1, 4).sin()  # with a sample left over
PERSISTENT = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}


def one_ahead(loader):
    for batch, _ in itertools.pairwise(itertools.chain(loader, [None])):
        yield batch


def in_a_thread(loader):
    """Start to read at once, before batches() is called."""
    batches = queue.Queue()

    def read():
        for batch in loader:
            batches.put([batch])
        batches.put(None)

    threading.Thread(target=read, daemon=True).start()
    return (batch for (batch,) in iter(batches.get, None))


class Augmented:
    def __getitem__(self, index):
        return DATA[index] + torch.rand(()) + random.random()


def sampled(dataset=DATA, **options):
    sampler = mt.Sampler(len(DATA), 2, comm=Place())
    return sampler, DataLoader(dataset, batch_sampler=sampler, **options)


def streamed(**options):
    loader = StatefulDataLoader(DATA, 2, drop_last=True, **options)
    return mt.Loop(loader, Place()), loader


def program(directory, log, stop=None, make=sampled, wrap=lambda loader: loader, limit=None):
    """Train with dropout, a peek, evaluations, a meter, and rates that change in three places."""
    torch.manual_seed(0)
    random.seed(0)
    model = torch.nn.Sequential(torch.nn.Dropout(0.3), torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loop, loader = make()
    meter = {}
    parts = {
        "model": model,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "data": loop,
        "state": {"meter": meter},
    }
    checkpoints = mt.Checkpoints(directory)
    step = checkpoints.load(**parts)
    next(iter(loader))
    for epoch in loop.epochs(EPOCHS):
        meter.update(total=0.0, count=0)
        optimizer.param_groups[0]["lr"] *= 0.8
        torch.rand(1)
        for index, x in (
            loop.batches() if isinstance(loop, mt.Loop) else loop.batches(wrap(loader), limit)
        ):
            loss = model(x).square().mean() * (1 + index)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            step += 1
            meter["total"] += loss.item()
            meter["count"] += 1
            log.append((epoch, index, x.tolist(), loss.item()))
            if make is sampled and wrap is not in_a_thread and index == 1:
                log.append([batch.tolist() for batch in loader])
            if stop == step:
                return checkpoints.save(step, **parts)
        log.append((epoch, meter["total"] / meter["count"], len(list(loader))))
        scheduler.step()
        if stop == f"epoch {epoch}":
            return checkpoints.save(step, **parts)
    log.append(model[1].weight.tolist())


def assert_resumes(tmp_path, stops, **options):
    expected, log = [], []
    program(tmp_path / "whole", expected, **options)
    for stop in (*stops, None):
        program(tmp_path / "parts", log, stop, **options)
    assert log == expected
    return log


EVERYWHERE = (1, 2, 3, "epoch 0", 4, 6, 7, 9, "epoch 2")


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
class TestExactResume:
    @pytest.mark.long
    @pytest.mark.parametrize("wrap", [lambda loader: loader, iter, one_ahead, in_a_thread])
    def test_behind_any_wrapper(self, tmp_path, wrap):
        assert_resumes(tmp_path, EVERYWHERE, wrap=wrap)

    @pytest.mark.long
    def test_with_persistent_workers(self, tmp_path):
        assert_resumes(tmp_path, (2, "epoch 0", 6), make=lambda: sampled(**PERSISTENT))

    def test_with_random_augmentation(self, tmp_path):
        assert_resumes(tmp_path, (2, 3, 6), make=lambda: sampled(Augmented()))

    def test_of_a_stateful_distributed_sampler(self, tmp_path):
        assert_resumes(
            tmp_path,
            (2, "epoch 0"),
            make=lambda: streamed(sampler=StatefulDistributedSampler(DATA, 1, 0)),
        )

    def test_with_a_limit(self, tmp_path):
        log = assert_resumes(tmp_path, (1, 2, "epoch 1"), limit=2)
        assert [entry[:2] for entry in log if type(entry) is tuple and len(entry) == 4] == [
            (epoch, index) for epoch in range(EPOCHS) for index in range(2)
        ]

    @pytest.mark.long
    @pytest.mark.parametrize("options", [{}, {"shuffle": True}, PERSISTENT])
    def test_of_a_stateful_data_loader(self, tmp_path, options):
        assert_resumes(tmp_path, (2, 3, "epoch 0", 5), make=lambda: streamed(**options))


def test_two_samplers_and_a_second_optimizer_resume(tmp_path):
    def train(stop):
        (a, one), (b, other) = sampled(), sampled()
        weight = torch.zeros(1, requires_grad=True)
        second = torch.optim.SGD([weight], 1.0)
        parts = {"data": a, "state": {"b": b, "second": second}}
        checkpoints = mt.Checkpoints(tmp_path)
        step = checkpoints.load(**parts)
        for epoch, _ in zip(a.epochs(2), b.epochs(2), strict=True):
            second.param_groups[0]["lr"] /= 2
            for (_, x), (_, y) in zip(a.batches(one), b.batches(other), strict=True):
                assert torch.equal(x, y) and second.param_groups[0]["lr"] == 0.5 ** (epoch + 1)
                step += 1
                if step == stop:
                    return checkpoints.save(step, **parts)
        return step

    assert [train(stop) for stop in (2, 3, 4, None)][-1] == 2 * BATCHES


def test_it_trains_on_the_batches_of_a_plain_loop_whatever_else_reads_the_loader():
    (plain, plain_loader), (sampler, loader) = sampled(), sampled()
    expected = [x.tolist() for _ in range(2) for x in plain_loader]
    next(iter(loader))
    seen = []
    for _ in sampler.epochs(2):
        next(iter(loader))
        for _, x in sampler.batches(loader):
            seen.append(x.tolist())
            assert len(list(loader)) == BATCHES
    assert seen == expected and sampler.epoch == plain.epoch == 2


def test_dropout_draws_what_it_does_in_a_plain_torch_loop():
    sampler, loader = sampled()
    torch.manual_seed(0)
    expected = [torch.rand(1) for _ in range(2) for _ in DataLoader(DATA, 2, drop_last=True)]
    torch.manual_seed(0)
    assert [torch.rand(1) for _ in sampler.epochs(2) for _ in sampler.batches(loader)] == expected


@pytest.mark.parametrize("before, after", [(2, 3), (3, 1)])
def test_another_number_of_ranks_reads_each_sample_once(before, after):
    def read(size, state, count):
        samples = []
        for rank in range(size):
            sampler = mt.Sampler(24, 2, comm=Place(rank, size))
            if state:
                sampler.load_state_dict(state)
            next(sampler.epochs(1))
            samples += [
                i for _, batch in itertools.islice(sampler.batches(sampler), count) for i in batch
            ]
        return samples, sampler.state_dict()

    first, state = read(before, None, 3)
    assert sorted(first + read(after, state, None)[0]) == list(range(24))


def test_a_checkpoint_that_is_loaded_during_training_is_resumed():
    sampler, loader = sampled()
    seen, state = [], None
    for epoch in sampler.epochs(2):
        for index, _ in sampler.batches(loader):
            seen.append((epoch, index))
            state = state or sampler.state_dict()
            if len(seen) == 4:
                sampler.load_state_dict(state)
                break
    assert seen == [(0, 0), (0, 1), (0, 2), (1, 0), (0, 1), (0, 2), (1, 0), (1, 1), (1, 2)]


def test_the_position_of_a_plain_loop_is_resumed():
    (old, old_loader), (sampler, loader) = sampled(), sampled()
    batches = iter(old_loader)
    next(batches)
    sampler.load_state_dict(old.state_dict())
    next(iter(loader))
    assert [x.tolist() for _ in sampler.epochs(1) for _, x in sampler.batches(loader)] == [
        x.tolist() for x in batches
    ]


def test_a_plain_loop_continues_a_marked_position_unless_epochs_follows():
    (old, old_loader), (sampler, loader) = sampled(), sampled()
    next(old.epochs())
    batches = old.batches(old_loader)
    next(batches)
    sampler.load_state_dict(old.state_dict())
    assert [x.tolist() for x in loader] == [x.tolist() for _, x in batches]
    with pytest.raises(UsageError, match="only the rest of the saved epoch"):
        sampler.epochs(1)


def test_a_sampler_can_be_copied_during_training(tmp_path):
    sampler, loader = sampled()
    mt.Checkpoints(tmp_path).load(data=sampler, state={"not picklable": {"f": lambda: 0}})
    next(sampler.epochs())
    next(sampler.batches(loader))
    assert pickle.loads(pickle.dumps(sampler)).consumed == copy.deepcopy(sampler).consumed == 2


@pytest.mark.parametrize(
    "wrap, message",
    [
        (lambda loader: DataLoader(DATA, 2), "does not take its batches from this Sampler"),
        (lambda loader: itertools.islice(loader, 2), "yielded 2 items for 3 batches"),
        (lambda loader: (row for x in loader for row in x), "yielded more items for 3 batches"),
    ],
)
def test_a_loader_whose_items_are_not_the_batches_is_refused(wrap, message):
    sampler, loader = sampled()
    next(sampler.epochs())
    with pytest.raises(UsageError, match=message):
        list(sampler.batches(wrap(loader)))


def test_calls_out_of_place_are_refused():
    sampler, loader = sampled()
    with pytest.raises(UsageError, match="belongs inside"):
        next(sampler.batches(loader))
    epochs = sampler.epochs()
    next(epochs)
    old = sampler.batches(loader)
    next(old), next(epochs)
    with pytest.raises(UsageError, match="a new epoch has begun"):
        next(old)
    list(sampler.batches(loader))
    with pytest.raises(UsageError, match="already finished epoch 1"):
        next(sampler.batches(loader))
    for call, message in (
        (lambda: sampler.epochs(2.0), r"epochs\(2.0\)"),
        (lambda: sampler.batches(loader, 0), "limit=0"),
        (lambda: mt.Loop(loader), "data=DataLoader: it has no state_dict"),
    ):
        with pytest.raises(UsageError, match=message):
            call()


def test_a_stream_is_refused_on_another_number_of_ranks():
    loop, loader = streamed()
    with pytest.raises(Mismatch, match="divided among 1 ranks and there are 2"):
        mt.Loop(loader, Place(0, 2)).load_state_dict(loop.state_dict())


def without_batches(sampler, loader, save, scheduler):
    for _ in loader:
        torch.ones((), requires_grad=True).backward()
        save()


def left_early(sampler, loader, save, scheduler):
    next(sampler.batches(loader))
    save()


def step_after_the_save(sampler, loader, save, scheduler):
    list(sampler.batches(loader))
    save()
    scheduler.step()


def step_after_each_save(sampler, loader, save, scheduler):
    for _ in sampler.batches(loader):
        save()
        scheduler.step()


def after_a_peek(sampler, loader, save, scheduler):
    next(iter(loader))
    save()
    for _ in sampler.batches(loader):
        save()
    scheduler.step()


def run_epochs(directory, epoch, count=2, blocking=True):
    sampler, loader = sampled()
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 30)
    optimizer.step()
    checkpoints, numbers = mt.Checkpoints(directory), itertools.count(1)
    checkpoints.load(scheduler=scheduler, data=sampler)

    def save():
        checkpoints.save(next(numbers), scheduler=scheduler, data=sampler, blocking=blocking)

    for _ in sampler.epochs(count):
        epoch(sampler, loader, save, scheduler)


@pytest.mark.parametrize(
    "epoch, message",
    [
        (without_batches, "position has not moved"),
        (left_early, "was left early"),
        (step_after_the_save, "save after scheduler.step"),
        (step_after_each_save, "save after scheduler.step"),
    ],
)
def test_a_save_that_would_resume_wrongly_raises_once_written(
    tmp_path, monkeypatch, epoch, message
):
    with pytest.raises(UsageError, match=f"{message}.*inexact_resume"):
        run_epochs(tmp_path / "refused", epoch)
    assert (tmp_path / "refused/step-00000001.h5").exists()
    monkeypatch.setattr(refusals, "_allowed", {"inexact_resume"})
    run_epochs(tmp_path / "allowed", epoch)


@pytest.mark.long
def test_a_background_save_is_completed_before_that(tmp_path):
    with pytest.raises(UsageError, match="save after scheduler.step"):
        run_epochs(tmp_path, step_after_the_save, blocking=False)
    assert (tmp_path / "step-00000001.h5").exists()


@pytest.mark.parametrize("epoch, count", [(after_a_peek, 2), (left_early, 1)])
def test_a_save_after_a_peek_or_before_the_last_break_passes(tmp_path, caplog, epoch, count):
    run_epochs(tmp_path, epoch, count)
    assert not caplog.text
