"""A run that was saved anywhere goes on there, after the last batch of an epoch as well.

Programs as people write them are stopped at every save they make. What both halves did, one after
the other, must be what the same program does undisturbed.
"""

import itertools
import multiprocessing

import pytest
import torch
from stopped import BATCHES, EPOCHS, STEPS, Place, Run, done, of_the_readme, steps

from mpitrain.data import Sampler

FORKSERVER = multiprocessing.get_context("forkserver")
FORKSERVER.set_forkserver_preload(["torch.utils.data"])


def counted(run):
    for epoch in run.epochs:
        for _, x in enumerate(run.loaders[0]):
            if run.learn(x):
                run.save()
                return
        run.finish(epoch)
    run.save()


def with_a_progress_bar(run):
    def bar(batches):
        for number, batch in enumerate(batches, 1):
            yield batch
            shown.append(number)

    shown = []

    for epoch in run.epochs:
        for _, x in enumerate(bar(run.loaders[0])):
            if run.learn(x):
                return run.save()
        run.finish(epoch)
    run.save()


def left_by_break(run):
    for epoch in run.epochs:
        for x in run.loaders[0]:
            if run.learn(x):
                break
        if run.step == run.stop:
            break
        run.finish(epoch)
    run.save()


def with_an_epoch_in_a_function(run):
    def train():
        for x in run.loaders[0]:
            if run.learn(x):
                run.save()
                raise SystemExit

    for epoch in run.epochs:
        train()
        run.finish(epoch)
    run.save()


def of_two_samplers(run):
    for epoch in run.epochs:
        for x, y in zip(*run.loaders, strict=False):
            if run.learn(x, y):
                return run.save()
        run.finish(epoch)
    run.save()


def of_bare_indices(run):
    for epoch in run.epochs:
        for x in run.samplers[0]:
            if run.learn(torch.tensor(x)):
                return run.save()
        run.finish(epoch)
    run.save()


IN_THE_LOOP = [
    of_the_readme,
    counted,
    with_a_progress_bar,
    left_by_break,
    with_an_epoch_in_a_function,
    of_two_samplers,
    of_bare_indices,
]


@pytest.mark.long
@pytest.mark.few(3)
@pytest.mark.parametrize("program", IN_THE_LOOP)
def test_what_follows_the_inner_loop_is_done_once(program):
    whole = done(program)
    assert len(whole.did) == STEPS + EPOCHS
    for stop in range(1, STEPS + 1):
        first = done(program, stop=stop)
        assert first.did + done(program, first.saved).did == whole.did, stop
    assert done(program, whole.saved).did == []


def test_a_break_is_believed_where_loops_are_usually_told_of_their_end():
    def program(run):
        for epoch in run.epochs:
            for _, x in enumerate(run.loaders[0]):
                if run.learn(x):
                    break
            if run.step == run.stop:
                break
            run.finish(epoch)
        run.save()

    whole = done(program)
    for stop in range(BATCHES + 1, STEPS + 1):
        first = done(program, stop=stop)
        assert first.did + done(program, first.saved).did == whole.did, stop


@pytest.mark.parametrize("program", [of_the_readme, left_by_break])
@pytest.mark.parametrize("persistent", [False, True])
@pytest.mark.long
def test_the_same_with_workers_that_read_ahead(program, persistent):
    workers = {
        "num_workers": 1,
        "persistent_workers": persistent,
        "multiprocessing_context": FORKSERVER,
    }
    first = done(program, stop=BATCHES, **workers)
    assert first.did + done(program, first.saved, **workers).did == done(program).did


# ---- programs that save below the inner loop -----------------------------------------------------


def by_next(run):
    for epoch in run.epochs:
        batches = iter(run.loaders[0])
        for _ in range(len(run.loaders[0])):
            run.learn(next(batches))
        run.finish(epoch)
        run.save()
        if run.step == run.stop:
            return


def by_islice(run):
    for epoch in run.epochs:
        for x in itertools.islice(run.loaders[0], BATCHES):
            run.learn(x)
        run.finish(epoch)
        run.save()
        if run.step == run.stop:
            return


def by_zip(run):
    for epoch in run.epochs:
        for x, y in zip(*run.loaders, strict=False):
            run.learn(x, y)
        run.finish(epoch)
        run.save()
        if run.step == run.stop:
            return


def by_a_count(run):
    for epoch in run.epochs:
        for x in run.loaders[0]:
            run.learn(x)
            if run.step % BATCHES == 0:
                break
        run.finish(epoch)
        run.save()
        if run.step == run.stop:
            return


def before_the_scheduler(run):
    for epoch in run.epochs:
        for x in run.loaders[0]:
            run.learn(x)
        run.save()
        if run.step == run.stop:
            return
        run.finish(epoch)


@pytest.mark.parametrize("program", [by_next, by_islice, by_zip, by_a_count, before_the_scheduler])
@pytest.mark.long
def test_an_epoch_that_was_left_is_not_ended_again(program):
    whole = done(program)
    assert len(whole.did) == STEPS + EPOCHS
    for stop in range(BATCHES, STEPS + 1, BATCHES):
        first = done(program, stop=stop)
        assert first.did + done(program, first.saved).did == whole.did, stop


def test_loops_whose_batches_come_from_elsewhere_begin_the_next_epoch():
    state = done(of_the_readme, stop=BATCHES).saved["data"][0]
    assert state["then"] == "follow"
    sampler = Sampler(2 * BATCHES + 1, 2, comm=Place())
    sampler.load_state_dict(state)
    assert (sampler.epoch, sampler.consumed) == (0, 2 * BATCHES)
    for batch in range(1, BATCHES):
        sampler.advance()
        assert (sampler.epoch, sampler.consumed) == (1, 2 * batch)
    sampler.advance()
    assert (sampler.epoch, sampler.consumed) == (2, 0) and sampler.state_dict()["then"] == ""


@pytest.mark.long
def test_states_of_versions_that_did_not_tell_go_on_with_the_next_epoch_and_its_rate():
    def older(saved):
        return {
            **saved,
            "data": [
                {name: value for name, value in state.items() if name != "then"}
                for state in saved["data"]
            ],
        }

    whole = done(of_the_readme)
    for stop in range(1, STEPS + 1):
        first = done(of_the_readme, stop=stop)
        assert steps(first) + steps(done(of_the_readme, older(first.saved))) == steps(whole), stop
    assert done(of_the_readme, older(whole.saved)).did == []
    first = done(by_next, stop=BATCHES)
    assert first.did + done(by_next, older(first.saved)).did == whole.did


def test_a_scheduler_that_steps_with_every_batch_says_nothing_of_epochs():
    def program(run):
        for epoch in run.epochs:
            for x in run.loaders[0]:
                run.learn(x)
                run.scheduler.step()
            run.did.append(f"validated after epoch {epoch}")
            run.save()
            if run.step == run.stop:
                return

    whole = done(program)
    for stop in range(BATCHES, STEPS + 1, BATCHES):
        first = done(program, stop=stop)
        assert first.did + done(program, first.saved).did == whole.did


@pytest.mark.long
def test_nor_does_one_that_is_told_the_epoch_with_every_batch():
    def program(run):
        for epoch in run.epochs:
            for x in run.loaders[0]:
                run.learn(x)
                run.scheduler.step(epoch)
            run.did.append(f"validated after epoch {epoch}")
            run.save()
            if run.step == run.stop:
                return

    whole = done(program)
    for stop in range(BATCHES, STEPS + 1, BATCHES):
        first = done(program, stop=stop)
        assert first.did + done(program, first.saved).did == whole.did


def test_a_scheduler_that_steps_by_parts_of_an_epoch_says_nothing_of_its_end():
    run = Run(None, None)
    sampler = run.samplers[0]
    scheduler = torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(run.optimizer, T_0=EPOCHS)
    sampler.follow_scheduler(scheduler)
    for batch, x in enumerate(run.loaders[0]):
        run.learn(x)
        scheduler.step(batch / BATCHES)
    state = sampler.state_dict()
    assert state.pop("then") == ""
    sampler.load_state_dict(state)  # as of a version that did not tell
    assert sampler.epoch == 1


def test_an_iterator_that_only_looks_like_a_loaders_gets_its_batches():
    class OwnDataLoaderIter:
        def __init__(self, sampler):
            self.indices = iter(sampler)

        def _next_data(self):
            return next(self.indices)

    own = OwnDataLoaderIter(Sampler(4, 2, shuffle=False, comm=Place()))
    assert [own._next_data(), own._next_data()] == [[0, 1], [2, 3]]


def test_a_program_that_counts_epochs_itself_trains_them_all():
    def program(run):
        for _ in range(run.step // BATCHES, EPOCHS):
            for x in run.loaders[0]:
                if run.learn(x):
                    return run.save()

    def read(run):
        return [batches for _, _, batches in run.did]

    whole = read(done(program))
    for stop in range(BATCHES, STEPS, BATCHES):
        first = done(program, stop=stop)
        assert read(first) + read(done(program, first.saved)) == whole
