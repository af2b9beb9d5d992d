"""An automatic restart that does not load the last save warns, and three of them end the job."""

import os
import shutil
import warnings
from types import SimpleNamespace

import pytest
import torch

import mpitrain as mt
from mpitrain.cli.launcher import verdict
from mpitrain.comm.stopping import begin_training
from mpitrain.runtime import steps as rank_steps
from mpitrain.runtime.preemption import outcome, resumes
from mpitrain.runtime.preemption.outcome import REQUEUE, STOP


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that runs a program as one start of a batch job, up to its time limit."""
    (run_dir := tmp_path / "run").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MPITRAIN_RUN_DIR", str(run_dir))

    def start(program, requeued=True, request=(REQUEUE, "time limit")):
        """Return the verdict and the warnings."""
        monkeypatch.setenv("MPITRAIN_REQUEUED", "yes" if requeued else "no")
        monkeypatch.setattr(resumes, "_start", resumes.ThisStart())
        outcome.remove(run_dir, "stop")
        verdict.begin(run_dir)
        for name, value in verdict.count_requeues(run_dir).items():
            monkeypatch.setenv(name, value)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", mt.errors.ResultWarning)
            program()
        if request:
            outcome.ask(run_dir, *request)
        else:
            outcome.note(run_dir, outcome.EXIT_CODE, 75)
        records = SimpleNamespace(processes={}, failures={})
        verdict.settle(
            SimpleNamespace(run_dir=run_dir, ending=None, first=None, records=records), 0
        )
        texts = [str(each.message) for each in caught if "automatic restart" in str(each.message)]
        return outcome.read(run_dir).verdict, texts

    return start


def train(directory, steps, until=1000, loads=True, blocking=True):
    """Resume, train for `steps` steps or up to step `until`, and save; return the steps trained."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    with mt.Checkpoints(directory) as checkpoints:
        first = checkpoints.load(model, optimizer) if loads else 0
        last = min(first + steps, until)
        checkpoints.save(last, model, optimizer, blocking=blocking)
    return last - first


def fine_tune(number):
    if not number:
        mt.Checkpoints("pretrained").save(500, torch.nn.Linear(1, 1))
    mt.Checkpoints("pretrained").load(torch.nn.Linear(1, 1))
    train("out", 50 - number, loads=False)


def optimizer_in_state(number):
    optimizer = torch.optim.SGD([torch.ones(1)])
    mt.Checkpoints("out").save(50 - number, state={"optimizer": optimizer})


def second_stage_from_the_best_model(number):
    train(f"{number}/first", 9)
    best = mt.Checkpoints(f"{number}/best")
    best.save(5, torch.nn.Linear(1, 1))
    best.load(torch.nn.Linear(1, 1))
    train(f"{number}/second", 12)


def wiped_scratch(number):
    shutil.rmtree("scratch", ignore_errors=True)
    train("scratch", 50 + number)


@pytest.mark.parametrize(
    "program, cause",
    [
        (lambda n: train(f"outputs/{n}", 50 + n), "hydra.run.dir"),
        (lambda n: train(f"outputs/{n}", 50), "hydra.run.dir"),
        (lambda n: train("out", 50 - n, loads=False), "call load() in every start"),
        (optimizer_in_state, "call load() in every start"),
        (second_stage_from_the_best_model, "hydra.run.dir"),
        (wiped_scratch, "outlives the job"),
    ],
)
def test_the_third_restart_from_the_beginning_ends_the_job(start, program, cause):
    results = [start(lambda n=n: program(n)) for n in range(4)]
    assert [result for result, _ in results] == [REQUEUE, REQUEUE, REQUEUE, STOP]
    assert [len(texts) for _, texts in results] == [0, 1, 1, 1]
    assert cause in results[1][1][0]
    assert "did not load the last checkpoint" in outcome.read("run").why
    assert start(lambda: train("mended", 5), requeued=False) == (REQUEUE, [])


def finished_stage_then_new_directory(number):
    train("first", 9, until=9)
    train(f"second/{number}", 50 + number)


@pytest.mark.parametrize("program", [finished_stage_then_new_directory, fine_tune])
def test_loading_an_earlier_stage_counts_as_progress_only_once(start, program):
    assert [start(lambda n=n: program(n))[0] for n in range(5)] == [REQUEUE] * 4 + [STOP]


def test_rising_steps_pass_for_progress_unless_the_optimizer_has_counted_them(start, monkeypatch):
    for step in 10, 20, 30, 40, 50:  # as of a program that resumes from its own torch.save
        assert start(lambda step=step: train("best", step, loads=False)) == (REQUEUE, [])
    monkeypatch.setattr(rank_steps, "made", 60)
    assert len(start(lambda: train("best", 60, loads=False))[1]) == 1


def test_a_program_that_asks_for_the_next_start_may_go_on_in_another_directory(start):
    for fold in range(5):
        assert start(lambda n=fold: train(f"{n}", 20 + n), request=None) == (REQUEUE, [])
    assert len(start(lambda: train("4", 3, loads=False), request=None)[1]) == 1


def test_a_job_that_is_killed_in_every_save_is_quiet_and_still_ends(start):
    def killed_in_save():
        train("out", 5, until=5)
        resumes.note_checkpoints_save("out", 9, True)

    results = [start(killed_in_save) for _ in range(4)]
    assert results == [(REQUEUE, [])] * 3 + [(STOP, [])]
    start(lambda: resumes.note_save("empty", 7, ""), requeued=False)
    assert start(lambda: train("empty", 8)) == (REQUEUE, [])


def test_a_preempted_job_is_ended_too_and_its_starts_show_step_0(start):
    for number in range(4):
        start(lambda n=number: train(f"{n}", 5 + n), request=(STOP, outcome.TERMINATED))
    assert "did not load" in outcome.read("run").why, "a batch script requeues after SIGTERM"
    assert outcome.starts("run") == [0, 0, 0, 0]


@pytest.mark.long
def test_a_save_in_the_background_counts(start):
    start(lambda: train("a", 5, blocking=False))
    assert len(start(lambda: train("b", 5))[1]) == 1


def test_a_restart_that_resumes_begins_the_count_again(start):
    for directory in "abccde":
        assert start(lambda directory=directory: train(directory, 5))[0] == REQUEUE


def test_a_start_by_a_person_may_begin_again(start):
    for directory in "abcde":
        assert start(lambda d=directory: train(d, 5 + ord(d)), requeued=False) == (REQUEUE, [])


def all_stages(number):
    """Every start ends in the middle of the next stage, at the same step."""
    for stage in range(number):
        train(f"stage{stage}", 20, until=20)
    train(f"stage{number}", 10)


def stage_from_the_one_before(number):
    if number:
        mt.Checkpoints(f"stage{number - 1}").load(torch.nn.Linear(1, 1))
    train(f"stage{number}", 20)


def finished_stage(number):
    """As an adapter does. Later starts skip the stage without loading it."""
    train(f"stage{number}", 20 + number)
    begin_training("self").end_training(finished=True)


def best_model_saved_last(number):
    if number % 2:  # the other starts are killed before their first new checkpoint
        train("last", 5)
    else:
        train("last", 0)
    train("best", 100 + number, loads=False)


def skipped_stage(number):
    """Each start is killed before the next stage has saved."""
    train(f"stage{number}", 20 + number)
    mt.Checkpoints(f"stage{number + 1}").load(torch.nn.Linear(1, 1))


def damaged_newest(number):
    if number == 2:
        os.truncate("out/step-00000010.h5", 100)
    train("out", 5)


def initial_state_saved_first(number):
    train("out", 0, loads=False)
    train("out", 5)


def export_beside_own_checkpoints(number):
    mt.Checkpoints("export").save(5 + number, torch.nn.Linear(1, 1))


@pytest.mark.parametrize(
    "program",
    [
        lambda number: train("out", 5),
        all_stages,
        stage_from_the_one_before,
        finished_stage,
        skipped_stage,
        damaged_newest,
        initial_state_saved_first,
        best_model_saved_last,
        export_beside_own_checkpoints,
    ],
)
def test_a_job_that_makes_progress_is_requeued_in_silence(start, program):
    for number in range(5):
        assert start(lambda number=number: program(number)) == (REQUEUE, [])


def test_a_job_that_loads_and_saves_the_same_step_still_ends(start):
    results = [start(lambda: train("out", 5, until=5)) for _ in range(4)]
    assert results == [(REQUEUE, [])] * 3 + [(STOP, [])]
