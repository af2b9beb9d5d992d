"""Jobs that share a directory. A job is a Checkpoints object made under its own launch id."""

import errno
import fcntl
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from checkpoint_runs import steps_in

from mpitrain.checkpoint import Checkpoints, ranks
from mpitrain.checkpoint.storage.claims import Claims
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.errors import SaveFailed
from mpitrain.runtime import launch


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # stands for the run directory

    def start(name, **options):
        with monkeypatch.context() as patch:
            patch.setattr(launch, "job_id", lambda: name)
            return Checkpoints(tmp_path, **options)

    return start


def refuse_locks(monkeypatch):
    def control(file, command, *arguments, original=fcntl.fcntl):
        if command in (fcntl.F_OFD_SETLK, fcntl.F_OFD_GETLK):
            raise OSError(errno.ENOLCK, "No locks available")
        return original(file, command, *arguments)

    monkeypatch.setattr(fcntl, "fcntl", control)


def resumed(checkpoints):
    checkpoints.load()
    return checkpoints


def save(checkpoints, author, *steps, **options):
    for step in steps:
        checkpoints.save(step, extra={"author": author}, **options)


def authors(path):
    """Return who has written the newest checkpoint, and those that were moved away."""
    found = []
    for folder in (path, *path.glob("*-*-*-*/")):
        extra = {}
        Checkpoints(folder).load(extra=extra)
        found.append(extra["author"])
    return found


@pytest.mark.long
@pytest.mark.parametrize("mode, blocking", [("shared", False), ("sharded", True)])
def test_a_save_beside_a_running_job_is_refused_and_that_job_continues(
    job, tmp_path, mode, blocking
):
    first, second = job("a", mode=mode), job("b", mode=mode)
    save(first, "a", 1)
    with pytest.raises(SaveFailed, match=f"another job, process {os.getpid()} on .* own directory"):
        with second:
            save(second, "b", 7, blocking=blocking)
    save(first, "a", 2)
    assert authors(tmp_path) == ["a", "b"]


def test_of_two_saves_at_once_one_is_refused(job, tmp_path):
    with ThreadPoolExecutor() as pool:
        saves = [pool.submit(save, *pair, 1) for pair in [(job("a"), "a"), (job("b"), "b")]]
    assert sum(isinstance(each.exception(), SaveFailed) for each in saves) == 1
    assert sorted(authors(tmp_path)) == ["a", "b"]


@pytest.mark.long
@pytest.mark.parametrize("case", ["ended meanwhile", "lock of a lost node", "no locks"])
def test_a_job_that_may_be_dead_blocks_nobody_and_loses_nothing(
    job, tmp_path, monkeypatch, caplog, case
):
    if case == "no locks":
        refuse_locks(monkeypatch)
    first, second = job("a"), job("b")
    save(first, "a", 1)
    if case == "ended meanwhile":
        first.close()
    else:
        second = job("b")
    save(second, "b", 1, 1)
    assert authors(tmp_path) == ["b", "a"] and caplog.text.count("are moved to") == 1


def test_checkpoints_are_pruned_only_when_their_job_has_ended(job, tmp_path, caplog):
    first = job("a")
    save(first, "a", 1)
    second = resumed(job("b", keep=2))
    save(second, "b", 2, 3, 4)
    assert steps_in(tmp_path) == [1, 3, 4] and caplog.text.count("are not pruned") == 1
    first.close()
    save(second, "b", 5)
    assert steps_in(tmp_path) == [4, 5]


def test_without_locks_what_another_job_saves_meanwhile_is_not_pruned(job, tmp_path, monkeypatch):
    refuse_locks(monkeypatch)
    save(job("earlier"), "earlier", 1)
    first, second = resumed(job("a")), resumed(job("b", keep=2))
    save(first, "a", 2)
    save(second, "b", 3, 4, 5)
    assert steps_in(tmp_path) == [2, 4, 5]


def test_a_checkpoint_of_another_job_does_not_stand_for_a_snapshot(job, tmp_path):
    second = job("b", local=tmp_path / "local")
    second.snapshot(1, extra={})
    with job("a") as first:
        save(first, "a", 2)
    second.close()
    assert steps_in(tmp_path) == [1]


def test_own_objects_own_ranks_readers_and_ended_jobs_do_not_conflict(
    job, tmp_path, monkeypatch, caplog
):
    with job("ended") as ended:
        save(ended, "ended", 1)
    one, two, sibling = resumed(job("a")), job("a"), job("rank 1 under torchrun")
    job("reader").load(extra={})
    save(one, "one", 1), save(two, "two", 1)
    monkeypatch.setattr(ranks, "own_rank", lambda: 1)
    save(sibling, "sibling", 1)
    assert authors(tmp_path) == ["sibling"] and not caplog.text


def test_a_worker_that_outlives_its_killed_rank_holds_no_lock(tmp_path):
    directory, (started, start), (ended, end) = Directory(tmp_path), os.pipe(), os.pipe()
    if not (rank := os.fork()):
        try:
            os.close(end)
            Claims(directory).claim("step-00000001.h5", "")
            if not os.fork():
                os.write(start, b"x")
                os.read(ended, 1)
        finally:
            os.kill(os.getpid(), signal.SIGKILL)
    os.close(start)
    os.read(started, 1), os.waitpid(rank, 0)
    later = Claims(directory)
    later.begin()
    [[claim]] = directory.history.claims.values()
    locked = later._is_locked(claim.author)
    for descriptor in (started, ended, end):
        os.close(descriptor)
    assert locked is False
