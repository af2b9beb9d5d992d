"""Old checkpoints go, never the newest two that verify; what is left over is swept."""

import copy
import os
import threading

import pytest
from checkpoint_ranks import together
from checkpoint_runs import (
    Run,
    flip,
    loaded,
    offset_of,
    saved,
    small_blocks,  # noqa: F401
    steps_in,
)

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.format import layout
from mpitrain.checkpoint.reading.verify import verify_file
from mpitrain.checkpoint.storage import files, prune
from mpitrain.cli import inspect
from mpitrain.errors import UsageError


@pytest.mark.long
def test_the_newest_are_kept_and_every_so_many_and_the_pinned(tmp_path):
    run = Run()
    saved(tmp_path, run, 1, keep=None)
    (tmp_path / "step-00000001.pin").touch()
    for step in range(2, 12):
        saved(tmp_path, run, step, keep=2, keep_every=5)
    assert steps_in(tmp_path) == [1, 5, 10, 11]


def test_the_newest_two_that_verify_are_never_removed(tmp_path):
    run = Run()
    for step in range(1, 6):
        path = saved(tmp_path, run, step, keep=None)
        if step in (3, 4):
            flip(path, offset_of(path, "model/0.weight"))
    saved(tmp_path, run, 6, keep=1)
    assert steps_in(tmp_path) == [5, 6]
    flip(tmp_path / "step-00000006.h5", offset_of(path, "model/0.weight"))
    saved(tmp_path, run, 7, keep=1)
    saved(tmp_path, run, 8, keep=1)
    assert steps_in(tmp_path) == [7, 8]


def test_nothing_is_pruned_while_no_checkpoint_verifies(tmp_path):
    for step in range(1, 5):
        path = saved(tmp_path, Run(), step, keep=None)
        flip(path, offset_of(path, "model/0.weight"))
    inspect.main(["prune", str(tmp_path), "--keep", "1"])
    assert steps_in(tmp_path) == [1, 2, 3, 4]


def test_damage_behind_the_newest_keeps_the_older_sound_one(tmp_path):
    run = Run()
    for step in (1, 2, 3):
        path = saved(tmp_path, run, step, keep=None)
    flip(path, offset_of(path, "model/0.weight"))
    flip(tmp_path / "step-00000002.h5", offset_of(path, "model/0.weight"))
    saved(tmp_path, run, 4, keep=3)
    assert steps_in(tmp_path) == [1, 2, 3, 4]


def test_a_run_that_goes_back_keeps_its_later_steps_until_it_passes_them(tmp_path):
    for step in (1000, 2000, 3000):
        saved(tmp_path, Run(), step)
    Checkpoints(tmp_path).load(**Run().parts())
    for step in (100, 200, 300, 400):
        saved(tmp_path, Run(), step, keep=2)
    assert steps_in(tmp_path) == [300, 400, 1000, 2000, 3000]
    assert Checkpoints(tmp_path).load() == 400
    saved(tmp_path, Run(), 3000, keep=2)
    assert steps_in(tmp_path) == [400, 3000]
    assert Checkpoints(tmp_path).load() == 3000 and not list(tmp_path.glob("*.abandoned"))


@pytest.mark.parametrize("method", ["save", "snapshot"])
def test_a_refused_save_abandons_nothing(tmp_path, method):
    with Checkpoints(tmp_path / "run", local=tmp_path) as checkpoints:
        checkpoints.save(1)
        checkpoints.save(5)
        checkpoints.snapshot(6)
        with pytest.raises(UsageError):
            getattr(checkpoints, method)(2, extra={"x": object()})
        assert checkpoints.load() == 6 and not list(tmp_path.glob("run/*.abandoned"))


def test_the_command_labels_an_abandoned_checkpoint_and_keeps_it(tmp_path, capsys):
    with Checkpoints(tmp_path) as checkpoints:
        for step in (9, 1, 2, 3):
            checkpoints.save(step, blocking=step != 1)
    inspect.main(["prune", str(tmp_path), "--keep", "2"])
    inspect.main(["ls", str(tmp_path)])
    assert steps_in(tmp_path) == [2, 3, 9]
    assert capsys.readouterr().out.endswith("sealed, abandoned\n")


def test_a_save_of_the_initial_state_abandons_nothing(tmp_path, caplog):
    for step in (5, 0):
        Checkpoints(tmp_path).save(step)
    assert Checkpoints(tmp_path).load() == 5
    assert not caplog.text


def test_a_save_does_not_wait_for_the_room_of_what_it_prunes(tmp_path, monkeypatch):
    real, may_go = files.remove, threading.Event()
    monkeypatch.setattr(files, "remove", lambda path: may_go.wait(60) and real(path))

    def program(comm):
        with Checkpoints(tmp_path, keep=1, comm=comm) as checkpoints:
            for step in (1, 2, 3):
                checkpoints.save(step, **Run().parts())
            during = steps_in(tmp_path), unnamed(tmp_path)
            may_go.set()
        return during

    ((kept, left),) = together(1, program)
    assert kept == [2, 3] and len(left) == 1 and left[0].endswith("step-00000001.h5")
    assert unnamed(tmp_path) == []


@pytest.mark.long
def test_small_checkpoints_written_for_this_process_need_no_listing_process(tmp_path, monkeypatch):
    read = []
    monkeypatch.setattr(prune, "verify_file", read.append)

    def program(comm):
        with Checkpoints(tmp_path, keep=1, comm=comm) as checkpoints:
            for step in (1, 2, 3):
                checkpoints.save(step, **Run().parts(), blocking=step != 2)

    together(2, program)
    assert steps_in(tmp_path) == [2, 3] and read == []


def test_what_cannot_be_removed_is_told_and_fails_nothing(tmp_path, monkeypatch, caplog):
    def broken(path):
        raise OSError(30, "Read-only file system", path)

    for step in (1, 2):
        saved(tmp_path, Run(), step)
    monkeypatch.setattr(files, "remove", broken)

    def program(comm):
        with Checkpoints(tmp_path, keep=1, comm=comm) as checkpoints:
            checkpoints.save(3, **Run().parts())

    together(1, program)
    assert steps_in(tmp_path) == [2, 3] and len(unnamed(tmp_path)) == 1
    assert "a pruned checkpoint is left at" in caplog.text
    assert "read-only file system" in caplog.text


def unnamed(path):
    return [name for name in os.listdir(path) if name.startswith(".tmp-")]


def test_what_a_dead_save_left_is_removed_and_a_living_one_is_not(tmp_path):
    host = os.uname().nodename
    dead = tmp_path / f".tmp-{host}@{2**22 + 1}-aa-step-00000001.h5"
    alive = tmp_path / f".tmp-{host}@{os.getpid()}-aa-step-00000001.h5"
    foreign = tmp_path / ".tmp-elsewhere@1-aa-step-00000001.h5"
    old = tmp_path / ".tmp-elsewhere@2-aa-step-00000001.h5"
    for path in (dead, alive, foreign, old):
        path.touch()
    os.utime(old, (0, 0))
    together(1, lambda comm: Checkpoints(tmp_path, comm=comm))
    assert sorted(os.listdir(tmp_path)) == sorted([alive.name, foreign.name])


@pytest.mark.long
def test_two_jobs_on_one_directory_leave_sound_checkpoints_only(tmp_path):
    runs = [Run(seed=1).train(1), Run(seed=2).train(1)]

    def job(number):
        def program(comm):
            checkpoints = Checkpoints(tmp_path, keep=2, comm=comm)
            for step in range(1, 7):
                checkpoints.save(step, **runs[number].parts())

        together(1, program)

    threads = [threading.Thread(target=job, args=(number,)) for number in (0, 1)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for name in os.listdir(tmp_path):
        if layout.step_of(name):
            verify_file(str(tmp_path / name))
    assert max(steps_in(tmp_path)) == 6
    assert loaded(tmp_path)[0].digest() in [run.digest() for run in runs]


def test_a_clock_that_goes_backwards_changes_nothing(tmp_path):
    for step in (1, 2, 3):
        path = saved(tmp_path, Run().train(step), step)
        os.utime(path, (10**9 - step, 10**9 - step))
    assert loaded(tmp_path)[0].step == 3
    saved(tmp_path, Run(), 4, keep=2)
    assert steps_in(tmp_path) == [3, 4]


def test_saving_a_step_again_replaces_it(tmp_path):
    saved(tmp_path, Run(), 3)
    run = copy.copy(Run(seed=7))
    saved(tmp_path, run, 3)
    assert loaded(tmp_path)[0].digest() == run.digest()
