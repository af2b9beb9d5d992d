"""A run deletes only what it wrote or resumed from, and resumes from its own newest save."""

import shutil
from pathlib import Path

import pytest
import torch
from checkpoint_runs import steps_in

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.storage import runs
from mpitrain.cli import inspect
from mpitrain.errors import Mismatch, SaveFailed, UsageError
from mpitrain.runtime import launch

RELEASED = Path(__file__).parents[1] / "released" / "directories-654d7924"
MODEL = torch.nn.Linear(2, 1)
WEIGHTS = {"model": MODEL}
PARTS = {"model": MODEL, "optimizer": torch.optim.SGD(MODEL.parameters(), lr=0.1, momentum=0.9)}


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function after which this process stands for a new one."""
    monkeypatch.chdir(tmp_path)
    launches = iter(range(1000))

    def start(**restarts):
        name = f"launch {next(launches)}"
        monkeypatch.setattr(runs, "_runs", {})
        monkeypatch.setattr(launch, "job_id", lambda: name)
        monkeypatch.setattr(launch, "restart_counts", lambda: restarts)

    start()
    return start


def save(folder, *steps, parts=WEIGHTS, **options):
    with Checkpoints(folder, **options) as checkpoints:
        for step in steps:
            checkpoints.save(step, **parts)


def load(folder, parts=PARTS, **options):
    with Checkpoints(folder) as checkpoints:
        return checkpoints.load(**parts, **options)


def train(home, *steps, parts=PARTS):
    """Resume from `home`, and save each step there and as the best model."""
    load(home, parts)
    for step in steps:
        save("best", step, keep=2)
        save(home, step, parts=parts)


def aside(folder, label="other-run"):
    return sorted(steps_in(each) for each in Path(folder).glob(f"{label}-*"))


@pytest.mark.parametrize("parts", [PARTS, WEIGHTS], ids=["optimizer", "weights"])
def test_a_run_owns_its_best_models_in_every_start(start, parts, caplog):
    for step in (1, 2, 3):
        start()
        train("mine", step, parts=parts)
    assert steps_in("best") == [2, 3] and not aside("best") and not caplog.text


@pytest.mark.parametrize("case", ["other home", "emptied home", "same process", "no load", "fork"])
def test_the_best_models_of_another_run_move_aside(start, case):
    train("mine", 700, 900)
    inspect.main(["pin", "best", "700"])
    if case != "same process":
        start()
    if case == "emptied home":
        for path in Path("mine").glob("step-*"):
            path.unlink()
    if case == "no load":
        save("best", 100, 900, 1000, keep=2)
    elif case == "fork":
        assert (load("second") or load("mine")) == 900
        save("best", 100, 900, 1000, keep=2)
    else:
        train("mine" if case == "emptied home" else "second", 100, 900, 1000)
    assert steps_in("best") == [900, 1000] and aside("best") == [[700, 900]]
    assert not list(Path("best").glob("*.pin"))


@pytest.mark.parametrize("source", ["best", "mine"])
def test_a_fine_tuning_deletes_nothing_of_the_run_whose_weights_it_loads(start, source):
    train("mine", 10, 20)
    start()
    load(source, WEIGHTS)
    save("mine", 30, 40, 50, parts=PARTS)
    assert aside("mine") == [[10, 20]]


def test_a_new_run_may_read_the_old_best_model_and_have_its_own_at_step_0(start):
    train("mine", 10, 20)
    start()
    load("second"), load("best", WEIGHTS)
    save("best", 0)
    assert aside("best") == [[10, 20]] and load("best", WEIGHTS, required=True) == 0


def test_runs_that_never_load_are_told_apart_within_a_process(start):
    for home in ("first", "second"):
        for step in (10, 20, 30):
            save(home, step, parts=PARTS), save("best", step, keep=2)
    assert aside("best") == [[20, 30]] and not aside("second")


def test_a_run_that_returns_to_its_best_checkpoint_stays_the_same_run(start):
    train("mine", 10)
    save("full best", 10, parts=PARTS)
    load("full best")
    save("best", 20), save("mine", 20, parts=PARTS)
    assert not aside("best") and not aside("mine")


def test_two_fine_tunings_of_one_model_are_two_runs(start):
    train("pretrained", 5)
    for step in (1, 2):
        start()
        load("pretrained", WEIGHTS)
        save("best", step)
    assert steps_in("best") == [2] and aside("best") == [[1], [5]]


def test_an_automatic_restart_owns_what_its_job_saved_before_the_first_checkpoint(start):
    for count in (0, 1):
        start(slurm=count)
        load("mine")
        save("best", 1)
    assert not aside("best")


def test_a_save_of_step_0_before_the_load_leaves_the_run_in_place(start):
    for step in (10, 20):
        start()
        save("mine", 0, parts=PARTS)
        assert load("mine") == step - 10
        save("mine", step, parts=PARTS)
    assert steps_in("mine") == [10, 20] and load("mine", step=0) == 0


@pytest.mark.parametrize("way", ["snapshot", pytest.param("background", marks=pytest.mark.long)])
def test_every_way_of_saving_moves_another_run_aside(start, way):
    save("mine", 5, 9)
    start()
    with Checkpoints("mine", local="local") as checkpoints:
        for step in (1, 5):
            if way == "snapshot":
                checkpoints.snapshot(step, **WEIGHTS)
            else:
                checkpoints.save(step, **WEIGHTS, blocking=False)
    assert aside("mine") == [[5, 9]] and load("mine", WEIGHTS) == 5


def test_a_run_of_release_654d7924_keeps_its_identity_and_its_options(start):
    shutil.copytree(RELEASED, ".", dirs_exist_ok=True)
    train("mine", 2, 3)
    assert steps_in("best") == [2, 3] and not aside("best")
    for folder, kept in ("milestones", [2, 11, 12, 13]), ("all", [1, 2, 3, 4, 10, 11, 12, 13]):
        for step in range(10, 14):
            start()
            load(folder, WEIGHTS)
            save(folder, step)
        assert steps_in(folder) == kept
    shutil.copytree(RELEASED / "best", "old best")
    save("old best", 1)
    assert aside("old best") == [[1]]


def test_milestones_and_keep_outlast_the_options_that_set_them(start):
    save("mine", *range(1, 10), keep=4, keep_every=3)
    start()
    load("mine", WEIGHTS)
    save("mine", 10, 11)
    assert inspect.main(["prune", "mine"]) == 0 and steps_in("mine") == [3, 6, 8, 9, 10, 11]
    assert inspect.main(["prune", "mine", "--keep", "2"]) == 0
    assert steps_in("mine") == [3, 6, 9, 10, 11]


def test_a_checkpoint_is_not_replaced_or_outnumbered_by_smaller_ones(start):
    save("mine", 1, parts=PARTS | {"state": {"meter": {}}})
    with pytest.raises(SaveFailed, match=r"also holds optimizer, state\['meter'\], which"):
        save("mine", 1)
    save("mine", 2, 3, 4, 5, keep=2)
    assert steps_in("mine") == [1, 4, 5] and load("mine", step=1) == 1


def test_a_restart_continues_from_its_own_job_and_a_reader_from_the_newest(start):
    start(first=0)
    save("mine", 10)
    start(second=0)
    save("mine", load("mine", WEIGHTS) + 10)
    start()
    assert load("mine", WEIGHTS) == 20
    start(first=1)
    save("mine", load("mine", WEIGHTS) + 1)
    assert steps_in("mine") == [10, 11] and aside("mine") == [[20]]


def test_a_restart_does_not_resume_the_run_that_has_taken_its_directory(start):
    start(first=0)
    save("mine", 10)
    start(second=0)
    save("mine", 20)
    start(first=1)
    with pytest.raises(Mismatch, match="has begun a new run .* other-run-"):
        load("mine", WEIGHTS)


def test_a_restart_is_not_refused_for_the_job_that_it_replaces(start):
    start(slurm=0)
    lost = Checkpoints("mine")
    lost.save(1, **WEIGHTS)
    start(slurm=1)
    with Checkpoints("mine") as restart:
        restart.load(**WEIGHTS)
        lost.save(2, **WEIGHTS)
        restart.save(2, **WEIGHTS)
    with lost, Checkpoints("mine") as restart, pytest.raises(SaveFailed, match="another job"):
        restart.save(3, **WEIGHTS)
        lost.save(3, **WEIGHTS)


def test_a_job_goes_back_to_a_named_step_once_and_keeps_the_milestones(start):
    save("mine", 10, 20, 30, parts=PARTS, keep_every=20)
    loaded = []
    for restarts, step in (0, 12), (1, 20), (2, 22):
        start(slurm=restarts)
        loaded.append(load("mine", step=10))
        save("mine", step, parts=PARTS, keep=None)
    assert loaded == [10, 12, 20] and aside("mine", "rollback") == [[20]]
    assert load("mine", WEIGHTS, step=10) == 10 and load("mine") == 22


def test_the_steps_after_a_named_one_are_pruned_first(start):
    save("mine", 60, 70, 75, parts=PARTS)
    with Checkpoints("mine") as checkpoints:
        checkpoints.load(**PARTS, step=60)
        checkpoints.save(80, **PARTS), checkpoints.save(90, **PARTS)
    assert 60 in steps_in("mine") and 70 not in steps_in("mine")


def test_a_short_run_does_not_hide_the_checkpoints_of_a_running_job(start):
    with Checkpoints("mine") as running:
        running.save(1000, **WEIGHTS)
        start()
        save("mine", 10)
    start()
    assert load("mine", WEIGHTS) == 1000


def test_a_load_names_what_is_missing_and_leaves_no_directory(start):
    save("mine", 10, 20)
    with pytest.raises(UsageError, match="no checkpoint of step 15 .* its steps: 10, 20"):
        load("mine", step=15)
    with pytest.raises(UsageError, match="no checkpoint in .*typo"):
        load("typo", required=True)
    assert not Path("typo").exists() and load("mine", WEIGHTS, required=True) == 20


def test_a_rollback_moves_later_steps_and_snapshots_aside(start, capsys):
    checkpoints = Checkpoints("mine", mode="sharded", local="local")
    for step in (10, 20, 30):
        checkpoints.save(step, **WEIGHTS)
    checkpoints.snapshot(35, **WEIGHTS)
    checkpoints.__exit__(error=RuntimeError())  # the snapshot stays
    Path("mine/checkpoints").mkdir()  # as some frameworks make it
    assert inspect.main(["rollback", "mine", "10"]) == 0
    assert "resumes from step 10" in capsys.readouterr().out
    assert aside("mine", "rollback") == [[20, 30]]
    with Checkpoints("mine", local="local") as checkpoints:
        assert checkpoints.load(**WEIGHTS) == 10
    with pytest.raises(UsageError, match="its steps: 10"):
        inspect.main(["rollback", "mine", "20"])


def test_a_measured_program_loads_and_writes_nothing(start, monkeypatch):
    save("mine", 10)
    before = {path: path.read_bytes() for path in Path("mine").iterdir()}
    monkeypatch.setenv("MPITRAIN_MEASURING", "1")
    for folder, step in ("mine", 10), ("new", 0):
        with Checkpoints(folder, local="local") as checkpoints:
            assert checkpoints.load(**WEIGHTS) == step
            checkpoints.save(20, **WEIGHTS)
            checkpoints.snapshot(30, **WEIGHTS)
    assert {path: path.read_bytes() for path in Path().glob("*/*")} == before
    assert [path.name for path in Path().iterdir()] == ["mine"]
