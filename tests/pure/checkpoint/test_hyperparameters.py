"""A load keeps the settings that the program has edited. The oracle is plain torch."""

import math
import re
import shutil
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch.optim import lr_scheduler as schedulers

import mpitrain as mt
from mpitrain.checkpoint.contents.hyperparameters import Hyperparameters
from mpitrain.comm.threaded import run


class Countdown:
    """A scheduler that is not torch's."""

    def __init__(self, optimizer, length):
        self.optimizer, self.values = optimizer, {"length": length, "done": 0}

    def step(self):
        self.values["done"] += 1
        self.optimizer.param_groups[0]["lr"] = 1 - self.values["done"] / self.values["length"]

    def state_dict(self):
        return self.values

    def load_state_dict(self, state):
        self.values.update(state)


def two_phases(opt, length):
    return [schedulers.LinearLR(opt, total_iters=2), schedulers.CosineAnnealingLR(opt, length)]


SCHEDULES = {
    "constant": lambda opt, n: None,
    "cosine": schedulers.CosineAnnealingLR,
    "cycle": lambda opt, n: schedulers.OneCycleLR(opt, opt.defaults["lr"], total_steps=n + 1),
    "function": lambda opt, n: schedulers.LambdaLR(opt, lambda step: 1 - step / n),
    "milestones": lambda opt, n: schedulers.MultiStepLR(opt, [n // 2]),
    "sequence": lambda opt, n: schedulers.SequentialLR(opt, two_phases(opt, n), [2]),
    "chain": lambda opt, n: schedulers.ChainedScheduler(two_phases(opt, n)),
    "late function": lambda opt, n: schedulers.SequentialLR(
        opt, [schedulers.LinearLR(opt), SCHEDULES["function"](opt, n)], [2]
    ),
    "plateau": lambda opt, n: schedulers.ReduceLROnPlateau(opt, factor=0.5, patience=1),
    "own": Countdown,
    "by hand": lambda opt, n: None,
}


class Program:
    def __init__(self, kind, length=8, lr=0.1, **options):
        self.kind, model = kind, torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.AdamW(model.parameters(), lr, **options)
        self.scheduler = SCHEDULES[kind](self.optimizer, length)
        self.parts = {"model": model, "optimizer": self.optimizer, "scheduler": self.scheduler}

    def train(self, steps):
        """Return the settings of each step."""
        group, used = self.optimizer.param_groups[0], []
        for _ in range(steps):
            used += group["lr"], group["betas"][0], group["weight_decay"]
            self.optimizer.step()
            if self.scheduler is not None:
                self.scheduler.step(*[1.0] * (self.kind == "plateau"))
            if self.kind == "by hand":
                group["lr"] *= 0.9
        return used

    def run(self, store, steps, **options):
        first = store.load(**self.parts, **options)
        used = self.train(steps)
        store.save(first + steps, **self.parts)
        return used


@pytest.fixture
def store(tmp_path):
    with mt.Checkpoints(tmp_path) as checkpoints:
        yield checkpoints


@pytest.mark.parametrize("kind", SCHEDULES)
def test_an_unchanged_program_resumes_exactly_and_in_silence(store, caplog, kind):
    first = Program(kind)
    used = first.train(3)
    store.save(3, **first.parts)  # without a load, which records the settings
    used += Program(kind).run(store, 2)
    used += (last := Program(kind)).run(store, 1, keep_settings=True)
    last.train(1)
    used += last.run(store, 1)  # a rollback
    assert used == Program(kind).train(7)
    assert not caplog.messages


@pytest.mark.parametrize("kind", ["constant", "cosine", "plateau", "by hand"])
def test_the_program_may_take_the_saved_settings_in_place_of_its_own(store, caplog, kind):
    used = Program(kind).run(store, 4)
    for _ in range(2):
        used += Program(kind, 16, lr=0.01).run(store, 1, keep_settings=False)
    assert used == Program(kind).train(6) and not caplog.messages


def test_a_rate_that_was_set_by_hand_stays_in_an_unchanged_program(store):
    (first := Program("function")).run(store, 2)
    first.optimizer.param_groups[0]["lr"] = 0.5
    store.save(2, **first.parts)
    assert Program("function").run(store, 1)[0] == 0.5


def test_after_a_start_without_a_load_only_edited_defaults_apply(store, caplog):
    store.save(1, **Program("constant").parts)
    edited = Program("constant", weight_decay=0.5)
    edited.optimizer.param_groups[0]["betas"] = 0.1, 0.2  # training might have moved these
    assert edited.run(store, 1) == [0.1, 0.9, 0.5] and not caplog.messages


def test_a_function_that_reads_the_programs_own_step_is_not_taken_for_an_edit(store):
    def start():
        program, position = Program("constant"), [0]
        scheduler = schedulers.LambdaLR(program.optimizer, lambda _: 0.5 ** position[0])
        return program.parts | {"scheduler": scheduler}, position

    (parts, position), (resumed, _) = start(), start()
    store.load(**parts)
    position[0] = 1
    parts["optimizer"].step(), parts["scheduler"].step()
    store.save(1, **parts)
    store.load(**resumed)
    assert resumed["optimizer"].param_groups[0]["lr"] == 0.05


@pytest.mark.parametrize("kind", ["cosine", "cycle"])
def test_a_schedule_that_has_become_too_short_is_refused(store, kind):
    Program(kind).run(store, 6)
    with pytest.raises(mt.errors.Mismatch, match="has taken 6 of its . steps"):
        store.load(**Program(kind, 4).parts)


@pytest.mark.parametrize("kind", [kind for kind in SCHEDULES if kind not in ("own", "by hand")])
@pytest.mark.parametrize("change", [{"length": 20}, {"lr": 0.01, "weight_decay": 0.5}])
def test_edited_settings_continue_as_if_the_run_had_begun_with_them(store, caplog, kind, change):
    Program(kind).run(store, 5)
    used = Program(kind, **change).run(store, 1)
    used += Program(kind, **change).run(store, 2)
    (plain := Program(kind, **change)).train(5)
    assert used == pytest.approx(plain.train(3), rel=1e-12)
    assert not caplog.messages


def test_another_scheduler_keeps_its_progress_and_warns_of_its_rate(store, caplog):
    Program("own").run(store, 5)
    store.load(**(longer := Program("own", 20)).parts, keep_settings=True)
    assert longer.scheduler.values == {"length": 20, "done": 5}
    assert "cannot compute the rate" in caplog.text


@pytest.mark.parametrize("kind", ["cosine", "plateau"])
def test_a_rollback_keeps_the_extension(store, kind):
    Program(kind, lr=torch.tensor(0.1)).run(store, 8)
    longer, rates = Program(kind, 16, lr=torch.tensor(0.02)), []
    for _ in range(2):
        store.load(**longer.parts, keep_settings=True)
        rates.append(float(longer.optimizer.param_groups[0]["lr"]))
        longer.train(4)
    assert rates == pytest.approx([0.01 if kind == "cosine" else 0.02 / 8] * 2, rel=1e-5)


def test_unchanged_schedulers_that_share_an_optimizer_keep_the_saved_rate(store):
    first, second = Program("cosine"), Program("cosine")
    for each in first, second:
        each.parts["scheduler"] = [each.scheduler, SCHEDULES["function"](each.optimizer, 8)]
    first.run(store, 4)
    assert second.run(store, 1, keep_settings=True) == first.train(1)


def test_a_changed_factor_function_is_reported_and_continues_the_saved_rate(store, caplog):
    def program(factor):
        made = Program("constant")
        made.scheduler = schedulers.MultiplicativeLR(made.optimizer, lambda _: factor)
        made.parts["scheduler"] = made.scheduler
        return made

    program(0.5).run(store, 3)
    assert program(0.5).run(store, 1, keep_settings=True)[0] == 0.1 / 8 and not caplog.messages
    assert program(0.25).run(store, 1, keep_settings=True)[0] == 0.1 / 2**4
    assert f"is {0.1 / 4**4}" in caplog.text  # the loop may have set the saved rate
    assert program(0.25).run(store, 1, keep_settings=True)[0] == 0.1 / 2**4 / 4


def save_without_record(store, program, steps):
    with mock.patch.object(Hyperparameters, "record", lambda self: {}):
        return program.run(store, steps)


@pytest.mark.parametrize("kind", SCHEDULES)
def test_values_without_a_record_are_restored_in_silence(store, caplog, kind):
    used = save_without_record(store, Program(kind), 4)
    used += Program(kind).run(store, 1) + Program(kind).run(store, 1)
    assert used == Program(kind).train(6)
    assert not caplog.messages


@pytest.mark.parametrize("kind", ["cosine", "cycle"])
def test_torch_itself_records_the_settings_of_its_schedulers(store, caplog, kind):
    save_without_record(store, Program(kind), 4)
    used = Program(kind, 16, lr=0.01).run(store, 2, keep_settings=True)
    (plain := Program(kind, 16, lr=0.01)).train(4)
    assert used == pytest.approx(plain.train(2), rel=1e-12)
    assert not caplog.messages


@pytest.mark.parametrize(
    "kind, rate, source", [("plateau", 0.05, "checkpoint"), ("by hand", 0.01, "program")]
)
def test_keeping_values_without_a_record_says_which_is_used(store, caplog, kind, rate, source):
    save_without_record(store, Program(kind), 4)
    used = Program(kind, lr=0.01, weight_decay=0.5).run(store, 1, keep_settings=True)
    assert used == [rate, 0.9, 0.5]
    assert re.search(rf"lr was [\d.]+ and is 0.01 \(using the {source}'s\)", caplog.text)


def test_an_edit_without_a_record_can_be_kept_in_a_later_start(store):
    save_without_record(store, Program("constant"), 1)
    assert Program("constant", lr=0.01).run(store, 1)[0] == 0.1
    assert Program("constant", lr=0.01).run(store, 1, keep_settings=True)[0] == 0.01


def test_the_record_of_release_af840808_is_compared(tmp_path, caplog):
    """That release has written it after `Program("by hand").run(store, 4)`."""
    released = Path(__file__).parents[1] / "released" / "settings-af840808"
    with mt.Checkpoints(shutil.copytree(released, tmp_path / "run")) as store:
        store.load(**(same := Program("by hand")).parts, keep_settings=True)
        assert same.train(1) == Program("by hand").train(5)[-3:] and not caplog.messages
        store.load(**(edited := Program("by hand", lr=0.01)).parts)
    assert edited.train(1)[0] == 0.01


@pytest.mark.parametrize("keep", [None, True])
def test_the_state_of_a_scheduler_may_be_a_list(store, keep):
    class Recent:
        def __init__(self, items):
            self.state_dict, self.load_state_dict = items.copy, items.extend

    store.save(1, scheduler=Recent([4.0]))
    store.load(scheduler=Recent(loaded := []), keep_settings=keep)
    assert loaded == [4.0]


def test_a_bad_argument_is_named(store):
    with pytest.raises(mt.errors.UsageError, match="keep_settings='lr'"):
        store.load(keep_settings="lr")


def test_a_finished_run_is_extended_at_the_rates_of_the_longer_schedule(tmp_path):
    def start(comm, epochs, rate):
        model, sampler, rates = torch.nn.Linear(1, 1), mt.Sampler(8, 2, comm=comm), []
        loader = torch.utils.data.DataLoader(torch.ones(8, 1), batch_sampler=sampler)
        optimizer = mt.DistributedOptimizer(
            torch.optim.AdamW(model.parameters(), rate), model, comm
        )
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * len(loader))
        parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "data": sampler}
        with mt.Checkpoints(tmp_path, comm=comm) as checkpoints:
            step = checkpoints.load(**parts, keep_settings=True)
            for _ in sampler.epochs(epochs):
                for _, x in sampler.batches(loader):
                    rates.append(optimizer.param_groups[0]["lr"])
                    model(x).sum().backward()
                    optimizer.step()
                    scheduler.step()
            checkpoints.save(step + len(rates), **parts)
        assert optimizer.state[model.weight]["step"] == 4 * epochs
        return rates

    run(1, lambda comm: start(comm, 2, 0.1))
    expected = [0.01 * (1 + math.cos(math.pi * step / 16)) / 2 for step in range(8, 16)]
    assert run(1, lambda comm: start(comm, 4, 0.01)) == [pytest.approx(expected)]
