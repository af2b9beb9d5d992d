"""A loop without `epochs` resumes at the rates of plain torch, or warns; never at other batches."""

import warnings

import pytest
import torch
from stopped import Place
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import mpitrain as mt
from mpitrain.errors import ResultWarning

EPOCHS, BATCHES = 3, 4
LENGTH = 2 * BATCHES + 1
WORKER = {"num_workers": 1, "multiprocessing_context": "fork"}
MADE_UP, SKIPPED = "has called scheduler.step() in its place", "unless it ran before the save"

pytestmark = pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")


class Stop(Exception):
    pass


def harmonic(optimizer):
    return lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))


def on_plateau(optimizer):
    return lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)


def warm_restarts(optimizer):
    return lr_scheduler.CosineAnnealingWarmRestarts(optimizer, T_0=EPOCHS)


class Run:
    """One start of a program. Without `resume`, it is plain torch."""

    def __init__(self, make_scheduler):
        self.model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.scheduler = make_scheduler and make_scheduler(self.optimizer)
        self.loader = DataLoader(range(BATCHES))
        self.step, self.stop, self.sampler = 0, None, None
        self.rates, self.batches = [], []

    def resume(self, directory, stop, batch_size=2, **workers):
        self.sampler = mt.Sampler(LENGTH, batch_size, comm=Place())
        self.loader = DataLoader(range(LENGTH), batch_sampler=self.sampler, **workers)
        self.checkpoints, self.stop = mt.Checkpoints(directory, comm="self"), stop
        self.parts = {"optimizer": self.optimizer, "scheduler": self.scheduler}
        self.parts |= {"model": self.model, "data": self.sampler}
        self.step = self.checkpoints.load(**self.parts)

    def epochs(self):
        return range(0 if self.sampler is None else self.sampler.epoch, EPOCHS)

    def learn(self, batch):
        self.optimizer.step()
        self.step += 1
        self.rates.append(float(self.optimizer.param_groups[0]["lr"]))
        self.batches.append(batch.tolist())

    def may_stop(self):
        if self.step == self.stop:
            self.checkpoints.save(self.step, **self.parts)
            raise Stop


def start(program, directory, stop=None, scheduler=harmonic, **options):
    run = Run(scheduler)
    run.resume(directory, stop, **options)
    try:
        program(run)
    except Stop:
        pass
    run.checkpoints.close()
    if run.loader._iterator:  # the garbage collector would wait 5 s for a persistent worker
        run.loader._iterator._shutdown_workers()
    return run


def interrupted(program, directory, stops, scheduler=harmonic, **workers):
    """Check the batches; return whether the rates are those of plain torch, and the warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResultWarning)
        runs = [start(program, directory, stop, scheduler, **workers) for stop in (*stops, None)]
    twin = mt.Sampler(LENGTH, 2, comm=Place())
    assert sum((run.batches for run in runs), []) == [x for _ in range(EPOCHS) for x in twin]
    program(oracle := Run(scheduler))
    is_exact = sum((run.rates for run in runs), []) == oracle.rates
    return is_exact, [str(each.message) for each in caught if each.category is ResultWarning]


# ---- programs ------------------------------------------------------------------------------------


def per_epoch(run):
    for _ in run.epochs():
        for batch in run.loader:
            run.learn(batch)
            run.may_stop()
        assert len(batch)  # an empty loop would fail here
        run.scheduler.step()


def per_epoch_saved_last(run):
    for _ in run.epochs():
        for batch in run.loader:
            run.learn(batch)
        run.scheduler.step()
        run.may_stop()


def per_epoch_saved_before_the_step(run):
    for _ in run.epochs():
        for batch in run.loader:
            run.learn(batch)
        run.may_stop()
        run.scheduler.step()


def per_epoch_by_next(run):
    for _ in run.epochs():
        batches = iter(run.loader)
        for _ in range(BATCHES):
            run.learn(next(batches))
        run.scheduler.step()
        run.may_stop()


def at_the_top(run):
    for epoch in run.epochs():
        if epoch:
            run.scheduler.step()
        for batch in run.loader:
            run.learn(batch)
            run.may_stop()


def every(period, saves_first=False):
    """Step the scheduler after so many batches, as with accumulation."""

    def program(run):
        for _ in run.epochs():
            for batch in run.loader:
                run.learn(batch)
                if saves_first:
                    run.may_stop()
                if run.step % period == 0:
                    run.scheduler.step()
                run.may_stop()

    return program


def per_batch_saved_last(run):
    for _ in run.epochs():
        for batch in run.loader:
            run.learn(batch)
            run.scheduler.step()
        run.may_stop()


def by_a_metric(run):
    for _ in run.epochs():
        for batch in run.loader:
            run.learn(batch)
            run.may_stop()
        run.scheduler.step(1.0)


def by_fractions(run):
    for epoch in run.epochs():
        for index, batch in enumerate(run.loader):
            run.learn(batch)
            run.scheduler.step(epoch + index / BATCHES)
            run.may_stop()


def halved_by_hand(run):
    for _ in run.epochs():
        for batch in run.loader:
            run.learn(batch)
            run.may_stop()
        run.optimizer.param_groups[0]["lr"] /= 2


def halved_at_the_top(run):
    for _ in run.epochs():
        run.optimizer.param_groups[0]["lr"] /= 2
        for batch in run.loader:
            run.learn(batch)
            run.may_stop()


def set_at_the_top(run):
    for epoch in run.epochs():
        run.optimizer.param_groups[0]["lr"] = 1 / (1 + epoch)
        for batch in run.loader:
            run.learn(batch)
            run.may_stop()


# ---- tests ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "program, stops, scheduler",
    [
        (per_epoch, (1, 3, 6), harmonic),
        (per_epoch_saved_last, (4, 8, 12), harmonic),
        (per_epoch_by_next, (4, 8), harmonic),
        (per_batch_saved_last, (4, 8), harmonic),
        (every(1), (3, 7), harmonic),
        (every(2), (2, 10), harmonic),
        (every(5), (3, 5, 7, 10), harmonic),
        (at_the_top, (4, 8), harmonic),
        (by_a_metric, (3, 6), on_plateau),
        (set_at_the_top, (2, 6), None),
    ],
)
def test_a_resume_that_skips_nothing_is_exact_and_quiet(tmp_path, program, stops, scheduler):
    assert interrupted(program, tmp_path, stops, scheduler) == (True, [])


@pytest.mark.parametrize(
    "program, stops, message",
    [
        (per_epoch, (4, 8), MADE_UP),
        (per_epoch_saved_before_the_step, (4, 8), MADE_UP),
        (every(1), (4, 8), SKIPPED),
        (every(5), (7, 8), SKIPPED),  # the first start has seen that it steps within the loop
    ],
)
def test_a_skipped_end_of_an_epoch_keeps_the_rate_and_is_reported(
    tmp_path, program, stops, message
):
    is_exact, texts = interrupted(program, tmp_path, stops)
    assert is_exact and len(texts) == sum(stop % BATCHES == 0 for stop in stops)
    assert all(message in text and "sampler.epochs(n)" in text for text in texts)


@pytest.mark.parametrize(
    "program, stop, scheduler, message",
    [
        (every(5), 4, harmonic, MADE_UP),
        (every(1, saves_first=True), 3, harmonic, "save after scheduler.step()"),
        (every(2, saves_first=True), 6, harmonic, "save after scheduler.step()"),
        (by_a_metric, 8, on_plateau, "ReduceLROnPlateau is lost"),
        (by_fractions, 2, warm_restarts, "enumerate()"),
        (halved_by_hand, 4, None, SKIPPED),
        (halved_at_the_top, 2, None, "a second time"),
        (at_the_top, 6, harmonic, "a second time"),
    ],
)
def test_a_rate_that_counting_cannot_restore_is_reported(
    tmp_path, program, stop, scheduler, message
):
    is_exact, (text,) = interrupted(program, tmp_path, [stop], scheduler)
    assert not is_exact and message in text


@pytest.mark.long
@pytest.mark.parametrize("persistent", [False, True])
def test_workers_that_read_ahead_change_nothing(tmp_path, persistent):
    workers = {**WORKER, "persistent_workers": persistent}
    is_exact, (text,) = interrupted(per_epoch, tmp_path / "in", (3, 8), **workers)
    assert is_exact and MADE_UP in text
    assert interrupted(per_batch_saved_last, tmp_path / "below", [8], **workers) == (True, [])


def test_a_larger_batch_that_leaves_none_in_the_epoch_keeps_the_rate(tmp_path):
    start(per_epoch, tmp_path, stop=3)
    with pytest.warns(ResultWarning, match="in its place"):
        run = start(per_epoch, tmp_path, batch_size=4)
    assert run.rates == [1 / 2, 1 / 2, 1 / 3, 1 / 3]


@pytest.mark.filterwarnings("ignore::mpitrain.errors.ResultWarning")
@pytest.mark.parametrize("kind", [float, torch.tensor])
def test_a_rate_that_the_program_sets_after_the_load_stays(tmp_path, kind):
    def program(run):
        run.optimizer.param_groups[0]["lr"] = kind(7.0)
        per_epoch(run)

    start(per_epoch, tmp_path, stop=BATCHES)
    assert start(program, tmp_path).rates == pytest.approx([7.0] * BATCHES + [1 / 3] * BATCHES)


@pytest.mark.parametrize("stop, message", [(2, "in the middle of epoch 0"), (4, "is left out")])
@pytest.mark.filterwarnings("ignore::mpitrain.errors.ResultWarning")
def test_a_resume_logs_what_differs(tmp_path, caplog, stop, message):
    start(per_epoch, tmp_path, stop)
    caplog.set_level("INFO", "mpitrain.data")
    start(per_epoch, tmp_path)
    (text,) = [each.message for each in caplog.records if each.name == "mpitrain.data"]
    assert message in text and "sampler.epochs(n)" in text


# ---- states that 0.5.0 and earlier releases have saved after the last batch of epoch 0 -----------


def loaded(**state):
    """Return a Run whose scheduler has not stepped yet."""
    run = Run(harmonic)
    run.sampler = mt.Sampler(LENGTH, 2, comm=Place())
    run.loader = DataLoader(range(LENGTH), batch_sampler=run.sampler)
    run.sampler.__checkpoint__().follow_training(None, run.scheduler)
    order = {"length": LENGTH, "seed": 0, "shuffle": True, "order": 1}
    run.sampler.load_state_dict({"epoch": 1, "consumed": 0, **order, **state})
    return run


LATER_RATES = [1 / 2] * BATCHES + [1 / 3] * BATCHES


@pytest.mark.filterwarnings("error::mpitrain.errors.ResultWarning")
def test_an_epoch_that_is_to_be_ended_gets_an_empty_loop():
    run = loaded(then="follow")
    assert (run.sampler.epoch, run.sampler.consumed) == (0, 2 * BATCHES)
    per_epoch_saved_last(run)
    assert run.rates == LATER_RATES


@pytest.mark.parametrize("state", [{}, {"then": "step"}, {"then": "follow"}])
def test_a_program_that_counts_epochs_itself_gets_the_missing_step(state):
    run = loaded(**state)
    run.epochs = lambda: range(1, EPOCHS)
    with pytest.warns(ResultWarning, match="in its place"):
        per_epoch(run)
    assert run.rates == LATER_RATES


@pytest.mark.filterwarnings("ignore::mpitrain.errors.ResultWarning")
def test_loops_whose_batches_come_from_elsewhere_begin_the_next_epoch():
    sampler = loaded(then="follow").sampler
    for batch in range(1, BATCHES):
        sampler.advance()
        assert (sampler.epoch, sampler.consumed) == (1, 2 * batch)
    sampler.advance()
    assert (sampler.epoch, sampler.consumed) == (2, 0)
