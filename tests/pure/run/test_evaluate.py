"""`Run.evaluate`, `keep_best` and `log` in one process, and the division of an evaluation."""

import logging
from collections import Counter

import pytest
import torch
from run_programs import (
    BATCH,
    EPOCH,
    Program,
    make_data,
    make_model,
    plain_torch,
    rows,
    saved_steps,
    warn,
    weights_of,
)
from torch.utils.data import DataLoader

import mpitrain as mt
from mpitrain.errors import UsageError
from mpitrain.run.evaluation import EvaluationBatches


@pytest.mark.parametrize("size", [1, 2, 3, 7])
def test_the_ranks_have_each_sample_once_in_equally_many_batches(size):
    for length in range(1, 40):
        for global_batch in 1, size, 2 * size, 16:
            ranks = [EvaluationBatches(length, global_batch, rank, size) for rank in range(size)]
            spans = [span for rank in ranks for span in rank.spans()]
            assert [index for span in spans for index in span] == list(range(length))
            assert len({len(list(rank)) for rank in ranks}) == 1
            assert max(map(len, spans)) <= max(global_batch // size, 1)
            assert all(spans) or length < len(spans)


def test_means_and_values_are_those_of_the_whole_dataset(tmp_path):
    program, data = Program(tmp_path, dropout=0.5), make_data(37)
    x, y, numbers = data.tensors

    def function(x, y, numbers):
        return {**program.errors(x, y, numbers), "x": x, "is_odd": (numbers % 2 == 1).numpy()}

    means = program.run.evaluate(data, function)
    values = program.run.evaluate(data, function, per_sample=True, global_batch=5)
    errors = (program.model.eval()(x) - y).square().detach()
    assert means["error"] == pytest.approx(errors.mean().item()) and means["is_odd"] == 18 / 37
    torch.testing.assert_close(means["x"], x.mean(0))
    torch.testing.assert_close(values["error"], errors)
    assert program.run.evaluate([{"n": n} for n in range(5)], lambda batch: batch["n"]) == 2.0


def test_an_evaluation_leaves_the_training_as_it_was(tmp_path):
    def noisy(x, *_):
        assert not torch.is_grad_enabled() and not program.model.training
        return program.model(x + torch.rand_like(x))

    def evaluate(*_):
        program.run.evaluate(program.data, noisy)

    expected = Program(tmp_path / "plain", dropout=0.3).train(2)
    program = Program(tmp_path, dropout=0.3)
    program.model[1].eval()
    assert torch.equal(program.train(2, after=evaluate, tail=evaluate), expected)
    assert [module.training for module in program.model] == [True, False, True, True]


@pytest.mark.parametrize(
    "data, function, said",
    [
        (make_data(), lambda x, *_: {"loss": x.mean()}, r"'loss' has shape \(\) .*reduction="),
        (make_data(), lambda x, *_: None, "result is None: return a tensor"),
        (make_data(31), lambda x, *_: x @ x.T, "reduce the dimension that varies"),
        (make_data(), lambda x, y, n: {int(n[0]): y}, "the same names for all"),
        (make_data(0), lambda x, *_: x, "empty"),
        (DataLoader(make_data()), lambda x, *_: x, "not its DataLoader"),
    ],
)
def test_a_wrong_evaluation_is_named(tmp_path, data, function, said):
    with pytest.raises(UsageError, match=said):
        Program(tmp_path).run.evaluate(data, function)


class Interrupted:
    """Evaluates, with a scheduler's warning in the second batch of the evaluation at `step`."""

    def __init__(self, program, step=None):
        self.program, self.step, self.calls, self.errors = program, step, Counter(), []

    def __call__(self, *_):
        run = self.program.run
        self.errors.append(run.evaluate(self.program.data, self.function, global_batch=2)["error"])

    def function(self, *batch):
        self.calls[self.program.run.step] += 1
        if self.calls[self.step] == 2:
            warn()
        return self.program.errors(*batch)


@pytest.fixture
def long_evaluations(monkeypatch, slow_steps):
    monkeypatch.setattr("mpitrain.run.run.EVALUATION_SECONDS", 0)


@pytest.mark.usefixtures("long_evaluations")
@pytest.mark.parametrize("step, options", [(10, {}), (15, {}), (12, {"steps": 12})])
def test_a_stop_ends_an_evaluation_and_the_resume_repeats_that_tail(tmp_path, step, options):
    whole = Interrupted(Program(tmp_path / "whole", dropout=0.3, **options))
    expected = whole.program.train(3, tail=whole)
    errors = []
    for _ in range(2):
        stopped = Interrupted(Program(tmp_path, dropout=0.3, **options), step)
        with pytest.raises(SystemExit):
            stopped.program.train(3, tail=stopped)
        assert stopped.calls[step] == 2 and saved_steps(tmp_path) == [step]
        errors += stopped.errors
    last = Interrupted(Program(tmp_path, dropout=0.3, **options))
    assert torch.equal(last.program.train(3, tail=last), expected)
    assert errors + last.errors == whole.errors and last.program.scheduler.last_epoch == 3
    assert not Program(tmp_path, **options).run.evaluate([0], lambda n: n)
    assert not list(Program(tmp_path, **options).run.epochs(3))


@pytest.mark.usefixtures("long_evaluations")
@pytest.mark.parametrize("scheduler_first, calls", [(True, 2), (False, 30)])
def test_within_the_batch_loop_a_stop_loses_no_step_of_a_scheduler(
    tmp_path, scheduler_first, calls
):
    def train(evaluation):
        order = [evaluation.program.scheduler.step, evaluation][:: 1 if scheduler_first else -1]
        return evaluation.program.train(1, after=lambda *_: [call() for call in order])

    stopped = Interrupted(Program(tmp_path), 3)
    with pytest.raises(SystemExit):
        train(stopped)
    assert stopped.calls[3] == calls and saved_steps(tmp_path) == [3]
    assert torch.equal(
        train(Interrupted(Program(tmp_path))), train(Interrupted(Program(tmp_path / "whole")))
    )


@pytest.mark.usefixtures("long_evaluations")
def test_a_stop_waits_for_an_evaluation_of_swapped_weights(tmp_path):
    evaluation = Interrupted(Program(tmp_path), 5)
    model = evaluation.program.model

    def with_other_weights(_):
        model[0].weight.data.mul_(2)
        evaluation()
        model[0].weight.data.div_(2)

    with pytest.raises(SystemExit):
        evaluation.program.train(2, tail=with_other_weights)
    assert evaluation.calls[5] == 30
    assert torch.equal(weights_of(Program(tmp_path).model), weights_of(model))


def test_a_stop_ends_an_evaluation_after_the_loop(tmp_path):
    evaluation = Interrupted(Program(tmp_path), 5)
    evaluation.program.train(1)
    with pytest.raises(SystemExit, match="75"):
        evaluation()
    assert evaluation.calls[5] < 10


def test_the_best_model_outlasts_a_resume_from_an_earlier_step(tmp_path):
    def start(values):
        program, kept = Program(tmp_path, save_every=7, state={"ema": make_model()}), []
        keep = program.run.keep_best
        program.train(
            len(values), tail=lambda epoch: kept.append(keep(torch.tensor(values[epoch])))
        )
        return kept

    assert start([3.0, 1.0, 2.0]) == [True, True, False]
    for step in 14, 15:  # as if it had crashed before these saves
        (tmp_path / f"step-{step:08d}.h5").unlink()
    assert start([3.0, 2.5, 2.0, torch.nan]) == [True, True, False]
    best = make_model()
    assert mt.Checkpoints(tmp_path / "best").load(model=best, state={"ema": make_model()}) == 10
    assert torch.equal(weights_of(best), plain_torch(2))
    keep = Program(tmp_path / "other").run.keep_best
    assert [keep(value, mode="max") for value in (torch.nan, 1, 0, 2)] == [False, True, False, True]


def test_a_run_that_has_stopped_early_stops_there_again(tmp_path):
    for steps in 3 * EPOCH, 0:
        extra, errors = {"patience": 1}, [2.0, 1.0, 3.0, 0.0]
        program = Program(tmp_path, extra=extra)
        with program.run as run:
            for epoch in run.epochs(4):
                for _ in run.batches(program.data, BATCH):
                    program.optimizer.step()
                    steps -= 1
                extra["patience"] -= not run.keep_best(errors[epoch])
                if not extra["patience"]:
                    break
        assert (steps, epoch, extra) == (0, 2, {"patience": 0})


def test_log_averages_over_its_steps_and_feeds_the_loggers(tmp_path, capsys, caplog):
    program, logged = Program(tmp_path, log_every=4), []
    run, changed = program.run, torch.zeros(1)
    run.add_logger(lambda means, step: 1 / 0)
    run.add_logger(lambda means, step: logged.append((step, means)))
    with caplog.at_level(logging.WARNING):
        for epoch in run.epochs(2):
            for _ in run.batches(program.data, BATCH):
                run.log(early=run.step + 1)
                program.optimizer.step()
                run.log(late=changed.add_(1), **({"rare": 1.5} if run.step == 6 else {}))
            run.log(valid=epoch)
        run.log(test=7)
    means = [(4, 2.5), (5, 5.0), (8, 7.0), (10, 9.5)]
    both = [(step, {"early": mean, "late": mean}) for step, mean in means]
    assert logged == [
        *both[:2],
        (5, {"valid": 0}),
        (6, {"rare": 1.5}),
        *both[2:],
        (10, {"valid": 1}),
        (10, {"test": 7}),
    ]
    assert [(row["step"], row["late"]) for row in rows(tmp_path, "step") if "late" in row] == means
    assert "epoch 0  step 4  early 2.5  late 2.5  " in capsys.readouterr().out
    assert [record.getMessage() for record in caplog.records] == ["a logger has failed at step 4"]


@pytest.mark.parametrize(
    "values, said",
    [({"x": torch.ones(2)}, r"shape \(2,\)"), ({"x": "a"}, "x='a'"), ({"step": 1}, "another name")],
)
def test_a_wrong_value_to_log_is_named(tmp_path, values, said):
    with pytest.raises(UsageError, match=said):
        Program(tmp_path).run.log(**values)


def test_with_slow_steps_a_terminal_shows_each_step(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("mpitrain.runtime.launch.on_terminal", lambda: True)
    for module in "loop", "requests":
        monkeypatch.setattr(f"mpitrain.run.{module}.LONG_SECONDS", -1)
    Program(tmp_path).train(1)
    shown = capsys.readouterr().out
    assert all(f"epoch 0  step {step}" in shown for step in range(1, EPOCH + 1))
