"""A `Run` in one process trains as plain torch does, however often it is stopped."""

import random
import shutil
from pathlib import Path

import numpy
import pytest
import torch
from run_programs import (
    BATCH,
    EPOCH,
    SAMPLES,
    Program,
    make_data,
    make_model,
    plain_torch,
    rows,
    saved_steps,
    warn,
    weights_of,
)
from torch.utils.data import DataLoader, Dataset, Subset

import mpitrain as mt
from mpitrain.errors import Mismatch, ResultWarning, UsageError
from mpitrain.run import left
from mpitrain.runtime.preemption import timing

pytestmark = pytest.mark.usefixtures("slow_steps")


def test_a_run_trains_as_plain_torch_and_a_second_start_finds_it_finished(tmp_path, capsys):
    assert torch.equal(Program(tmp_path).train(3), plain_torch(3))
    again = Program(tmp_path)
    assert again.run.step == 3 * EPOCH and torch.equal(again.train(3), plain_torch(3))
    assert not again.trained and saved_steps(tmp_path) == [3 * EPOCH]
    assert f"resuming from step 15 in {tmp_path}\nfinished at step 15" in capsys.readouterr().out
    assert torch.equal(Program(tmp_path).train(4), plain_torch(4))


@pytest.mark.parametrize("place, saved", [((0, 0), 1), ((1, 2), 8), ((1, 4), 10)])
def test_a_stopped_run_resumes_with_the_same_dropout(tmp_path, place, saved):
    whole = Program(tmp_path / "whole", dropout=0.3)
    expected = whole.train(3)
    first = Program(tmp_path, dropout=0.3)
    assert first.until_stopped(3, place) == saved
    second = Program(tmp_path, dropout=0.3)
    assert torch.equal(second.train(3), expected)
    assert first.trained + second.trained == whole.trained
    assert second.epochs[0] == second.trained[0][0], "no epoch resumes with an empty batch loop"


@pytest.mark.parametrize("place, saved", [((0, 2), 2), ((0, 4), 3)])
def test_a_stop_waits_for_the_step_of_an_accumulation(tmp_path, place, saved):
    """The fifth batch's gradients are carried into the next epoch."""
    assert Program(tmp_path).until_stopped(2, place, accumulate=2) == saved
    second = Program(tmp_path)
    assert torch.equal(second.train(2, accumulate=2), plain_torch(2, accumulate=2))
    assert second.run.step == 4


def test_the_code_before_the_loop_has_the_same_random_numbers_in_every_start(tmp_path):
    first = Program(tmp_path, dropout=0.3)
    drawn = torch.rand(3)
    first.until_stopped(2, (0, 2))
    Program(tmp_path, dropout=0.3)
    assert torch.equal(torch.rand(3), drawn)


def train_for_steps(directory, steps, data=None, stop_at=None, **options):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = mt.Run(directory, model=model, optimizer=optimizer, steps=steps)
    seen = []
    for x, y, numbers in run.batches(data or make_data(), **options):
        optimizer.zero_grad()
        (model(x) - y).square().mean().backward()
        optimizer.step()
        seen.append(numbers.tolist())
        if run.step == stop_at:
            warn()
    return seen


def test_a_number_of_steps_goes_through_the_epochs_and_can_be_raised(tmp_path):
    whole = train_for_steps(tmp_path / "whole", 13, global_batch=BATCH)
    parts = [train_for_steps(tmp_path, steps, global_batch=BATCH) for steps in (7, 10, 10, 13)]
    assert list(map(len, parts)) == [7, 3, 0, 3] and sum(parts, []) == whole
    assert sorted(sum(whole[5:10], [])) == list(range(SAMPLES))


@pytest.mark.parametrize("steps, epochs", [(7, [0, 1]), (5, [0])])
def test_a_number_of_steps_ends_the_epochs_too(tmp_path, steps, epochs):
    program, tails = Program(tmp_path, steps=steps), []
    assert torch.equal(program.train(None, tail=tails.append), plain_torch(2, steps=steps))
    assert tails == epochs and saved_steps(tmp_path) == [steps]


def stream():
    from torchdata.stateful_dataloader import StatefulDataLoader

    return StatefulDataLoader(make_data(), BATCH)


@pytest.mark.parametrize("stop_at", [2, 5])
def test_a_stream_resumes_at_its_next_batch(tmp_path, stop_at):
    whole = train_for_steps(tmp_path / "whole", 12, stream())
    with pytest.raises(SystemExit):
        train_for_steps(tmp_path, 12, stream(), stop_at)
    assert train_for_steps(tmp_path, 12, stream()) == whole[stop_at:]


class Noisy(Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        assert torch.utils.data.get_worker_info().dataset is self
        draws = torch.rand(()).item(), numpy.random.rand(), random.random()
        x = torch.zeros(4, dtype=torch.float64)
        return x, x[:1], torch.tensor(draws)


@pytest.mark.long
def test_workers_draw_other_numbers_for_each_batch_and_the_same_after_a_resume(tmp_path):
    options = {"global_batch": BATCH, "multiprocessing_context": "fork", "data": Noisy()}
    whole = train_for_steps(tmp_path / "whole", 8, num_workers=1, **options)
    assert len(set(numpy.ravel(whole))) == 8 * BATCH * 3
    options |= {"num_workers": 2, "persistent_workers": True}
    with pytest.raises(SystemExit):
        train_for_steps(tmp_path, 8, stop_at=3, **options)
    assert train_for_steps(tmp_path, 8, **options) == whole[3:]


def test_further_state_and_a_scaler_resume_and_the_top_of_an_epoch_is_undone(tmp_path):
    def start(directory, stop_at=None):
        model, extra = make_model(), {"total": 0.0}
        ema = torch.optim.swa_utils.AveragedModel(model)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scaler = torch.amp.GradScaler("cpu", growth_interval=3)
        parts = {"scaler": scaler, "state": {"ema": ema}, "extra": extra}
        run = mt.Run(directory, model=model, optimizer=optimizer, **parts)
        for _ in run.epochs(2):
            extra["total"] = 0.0
            for x, y, _ in run.batches(make_data(), BATCH):
                loss = (model(x) - y).square().mean()
                optimizer.zero_grad()
                scaler.scale(loss).backward()
                scaler.step(optimizer)
                scaler.update()
                ema.update_parameters(model)
                extra["total"] += loss.item()
                if run.step == stop_at:
                    warn()
        return weights_of(ema).tolist(), extra, scaler.get_scale()

    with pytest.raises(SystemExit):
        start(tmp_path, stop_at=7)
    assert start(tmp_path) == start(tmp_path / "whole")


def test_a_run_begins_with_the_weights_of_another_only_once(tmp_path):
    pretrained = Program(tmp_path / "first").train(1)
    second = Program(tmp_path / "second", start_from=tmp_path / "first")
    assert second.run.step == 0 and not second.optimizer.state
    assert torch.equal(weights_of(second.model), pretrained)
    tuned = second.train(1)
    assert saved_steps(tmp_path / "first") == [EPOCH]
    shutil.rmtree(tmp_path / "first")
    assert torch.equal(Program(tmp_path / "second", start_from=tmp_path / "first").train(1), tuned)
    with pytest.raises(UsageError, match="start_from='.*first' holds no checkpoint"):
        Program(tmp_path / "third", start_from=tmp_path / "first")
    assert not (tmp_path / "first").exists()


@pytest.mark.parametrize("saved_at", [3, 5])
def test_a_run_continues_the_checkpoints_of_a_loop_with_a_sampler(tmp_path, saved_at):
    old, sampler = Program(tmp_path / "unused"), mt.Sampler(SAMPLES, BATCH)
    parts = {"model": old.model, "optimizer": old.optimizer, "scheduler": old.scheduler}
    next(sampler.epochs(2))
    for index, (x, y, _) in sampler.batches(DataLoader(old.data, batch_sampler=sampler)):
        torch.nn.functional.mse_loss(old.model(x), y).backward()
        old.optimizer.step()
        old.optimizer.zero_grad()
        if index + 1 == saved_at:
            with mt.Checkpoints(tmp_path / "checkpoints") as checkpoints:
                checkpoints.save(saved_at, **parts, data=sampler)
    assert torch.equal(Program(tmp_path).train(2), plain_torch(2))
    assert mt.Checkpoints(tmp_path / "checkpoints").load(data=sampler) == 2 * EPOCH
    assert (sampler.epoch, sampler.consumed) == (2, 0)


def test_a_resume_within_an_epoch_refuses_other_data_and_another_global_batch(tmp_path):
    Program(tmp_path).until_stopped(2, (0, 1))
    with pytest.raises(Mismatch, match="global_batch=6, but .* within an epoch of 12"):
        Program(tmp_path).train(2, global_batch=6)
    with pytest.raises(Mismatch, match="within epoch 0 of other data: .*seed=0"):
        Program(tmp_path).train(2, seed=1)
    assert torch.equal(Program(tmp_path).train(1), plain_torch(1))
    between = Program(tmp_path)
    between.data = Subset(between.data, range(40))
    between.train(2, global_batch=20)
    assert between.trained == [(1, 0), (1, 1)]


def test_saves_follow_the_clock_a_request_or_fixed_steps(tmp_path, monkeypatch):
    def saves(name, after=None, **options):
        checkpoints = mt.Checkpoints(tmp_path / name, keep=None)
        Program(tmp_path / name, checkpoints=checkpoints, **options).train(2, after=after)
        return saved_steps(tmp_path / name)

    def a_minute_passes(*place):
        monkeypatch.setattr(timing, "MIN_INTERVAL", 0 if place == (0, 2) else 60)

    assert saves("clock", a_minute_passes) == [3, 10]
    assert saves("fixed", a_minute_passes, save_every=4) == [4, 8, 10]
    monkeypatch.setenv("MPITRAIN_RUN_DIR", str(tmp_path))
    monkeypatch.setenv("MPITRAIN_LAUNCH", "1")
    monkeypatch.setattr("mpitrain.utils.request_files.POLL_SECONDS", 0)
    assert saves("asked", lambda *at: at == (1, 1) and (tmp_path / "save").touch()) == [7, 10]


def test_the_directory_is_the_job_s_but_never_a_temporary_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    monkeypatch.setattr("mpitrain.runtime.preemption.exit_record._watched", "elsewhere")
    monkeypatch.setenv("MPITRAIN_RUN_DIR", str(tmp_path / "job"))
    assert Program(None).run.directory == str(tmp_path / "job")
    (tmp_path / "job" / ".temporary").touch()
    with pytest.raises(UsageError, match="needs a directory outside a batch job"):
        Program(None)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    assert Program(None).run.directory == "runs/slurm-7" and Path("runs/slurm-7").is_dir()


def leave_in_epoch(program, last):
    for epoch in program.run.epochs(3):
        for x, y, _ in program.run.batches(program.data, BATCH):
            if (epoch, program.run.index) == last:
                return
            torch.nn.functional.mse_loss(program.model(x), y).backward()
            program.optimizer.step()
            program.optimizer.zero_grad()
        program.scheduler.step()
        if epoch == last:
            return


@pytest.mark.parametrize("last, step", [(0, 5), ((1, 2), 7)])
def test_close_saves_after_a_break_and_loses_no_batch(tmp_path, last, step):
    program = Program(tmp_path)
    with program.run:
        leave_in_epoch(program, last)
    assert saved_steps(tmp_path) == [step]
    assert torch.equal(Program(tmp_path).train(3), plain_torch(3))


def test_the_next_run_saves_one_that_was_left_unless_its_weights_have_changed(tmp_path):
    leave_in_epoch(Program(tmp_path / "first"), 0)
    second = Program(tmp_path / "second")
    assert saved_steps(tmp_path / "first") == [EPOCH]
    leave_in_epoch(second, 0)
    second.model.load_state_dict(make_model().state_dict())
    with pytest.warns(ResultWarning, match=r"steps 1 to 5 are not saved: call run.close\(\)"):
        left.finish_latest()
    assert not saved_steps(tmp_path / "second")


def test_an_error_in_the_loop_saves_nothing(tmp_path):
    program = Program(tmp_path)
    with pytest.raises(ZeroDivisionError), program.run:
        program.train(2, after=lambda epoch, index: 1 / (index - 2))
    assert not saved_steps(tmp_path) and not rows(tmp_path, "finished")
    assert not program.optimizer._optimizer_step_post_hooks


def test_a_second_stage_continues_the_first(tmp_path):
    program = Program(tmp_path)
    program.train(1)
    assert torch.equal(program.train(3), plain_torch(3)) and program.epochs == [0, 1, 2]


def test_a_program_that_skips_all_its_steps_can_be_stopped(tmp_path):
    run = Program(tmp_path, steps=5).run
    with pytest.raises(SystemExit):
        for number, _ in enumerate(run.batches(make_data(), BATCH)):
            assert number < 100
            if number == 3:
                warn()


class Nested(torch.optim.SGD):
    def step(self):
        return super().step()


def test_steps_are_those_of_the_busiest_optimizer_and_a_nested_one_counts_once(tmp_path):
    model = make_model()
    torch.optim.SGD(model.parameters())  # torch now runs the hooks in the parent's `step` too
    critic, generator = Nested(model[0].parameters()), Nested(model[3].parameters())
    run = mt.Run(tmp_path, model=model, optimizer=[generator, critic])
    for _ in run.epochs(1):
        for _ in run.batches(make_data(), BATCH):
            for optimizer in critic, critic, generator:
                optimizer.step()
            assert run.step == 2 * (run.index + 1)


def test_an_optimizer_that_never_steps_is_refused(tmp_path):
    program = Program(tmp_path)
    program.optimizer = torch.optim.SGD(program.model.parameters(), lr=0.1)
    program.scheduler.step = lambda: None
    with pytest.raises(UsageError, match=r"weights change, but Adam.step\(\) is not called"):
        program.train(2)


@pytest.mark.parametrize(
    "options, said",
    [
        ({"steps": 0}, "steps=0: give an integer, at least 1"),
        ({"retries": 1.5}, "retries=1.5"),
        ({"optimizer": "adam"}, "optimizer='adam': give a torch optimizer"),
        ({"model": "net"}, "give a torch.nn.Module"),
        ({"retries": None}, "retries=None: give an integer"),
        ({"snapshot_every": 5}, "local='/dev/shm'"),
        ({"checkpoints": "runs"}, "give an mt.Checkpoints"),
    ],
)
def test_a_wrong_argument_is_named(tmp_path, options, said):
    model = make_model()
    with pytest.raises(UsageError, match=said):
        mt.Run(tmp_path, **{"model": model, "optimizer": Nested(model.parameters()), **options})


@pytest.mark.parametrize(
    "call, said",
    [
        (lambda run, data: run.batches(data), "global_batch=None: give the number"),
        (lambda run, data: run.batches(DataLoader(data), 4), "the dataset itself"),
        (lambda run, data: run.batches(data, 4, batch_size=2), "batch_size=2: .* global_batch"),
        (lambda run, data: run.batches(stream(), num_workers=2), "a stream takes no options"),
        (lambda run, data: zip(run.batches(data, 4), run.batches(data, 4), strict=True), "already"),
        (lambda run, data: run.epochs(2), "already in a loop"),
    ],
)
def test_a_wrong_loop_is_named(tmp_path, call, said):
    run = Program(tmp_path).run
    with pytest.raises(UsageError, match="would never end"):
        run.batches(make_data(), 4)
    with pytest.raises(UsageError, match=said):
        for _ in run.epochs(1):
            list(call(run, make_data()))


def test_after_a_crash_a_run_resumes_from_its_snapshot(tmp_path):
    def start():
        checkpoints = mt.Checkpoints(tmp_path / "run", local=tmp_path)
        return Program(tmp_path / "run", checkpoints=checkpoints, snapshot_every=3)

    first = start()
    with pytest.raises(ZeroDivisionError), first.run:
        first.train(3, after=lambda *place: 1 / (place != (1, 2)))
    again = start()
    assert again.run.step == 6
    torch.testing.assert_close(again.train(3), plain_torch(3))


def test_a_module_outside_the_model_is_refused_before_training(tmp_path):
    first, second = make_model(), make_model()
    optimizers = [torch.optim.SGD(each.parameters()) for each in (first, second)]
    with pytest.raises(UsageError, match="ModuleDict"):
        mt.Run(tmp_path, model=first, optimizer=optimizers, state={"second": second})


def test_an_optimizer_that_replaces_that_of_the_run_is_refused(tmp_path):
    program = Program(tmp_path)

    def replace(_):
        program.optimizer = torch.optim.SGD(program.model.parameters(), lr=0.1)

    with pytest.raises(UsageError, match="a new optimizer needs a new Run"):
        program.train(3, tail=replace)
    assert program.epochs == [0, 1]


@pytest.mark.parametrize("periods", [(1, 4), (2, 3)])
def test_a_stop_waits_until_no_optimizer_holds_gradients(tmp_path, periods):
    def train(directory, warned_at=None):
        model, data = make_model(), make_data(240)
        optimizers = [torch.optim.SGD(model[i].parameters(), lr=0.01) for i in (0, 3)]
        run = mt.Run(directory, model=model, optimizer=optimizers)
        for _ in run.epochs(1):
            for x, y, _ in run.batches(data, global_batch=4):
                (model(x) - y).square().mean().backward()
                for optimizer, period in zip(optimizers, periods, strict=True):
                    if (run.index + 1) % period == 0:
                        optimizer.step()
                        optimizer.zero_grad()
                if run.index == warned_at:
                    warn()
        return weights_of(model)

    with pytest.raises(SystemExit):
        train(tmp_path / "stopped", warned_at=0)
    assert torch.equal(train(tmp_path / "stopped"), train(tmp_path / "whole"))
