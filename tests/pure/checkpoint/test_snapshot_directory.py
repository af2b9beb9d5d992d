"""A job removes the snapshots of dead jobs from its node, and no others."""

import os

import pytest

from mpitrain.checkpoint.snapshots import snapshot_directory
from mpitrain.checkpoint.snapshots.snapshot_directory import SnapshotDirectory
from mpitrain.runtime import records


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts the ranks of a job; without an id, under plain mpiexec."""

    def claim(job="", run="0", host=None, run_dir=None):
        monkeypatch.setenv("MPITRAIN_LAUNCH", job)
        monkeypatch.setenv("MPITRAIN_JOB_ID", job)
        monkeypatch.setenv("MPITRAIN_RUN_DIR", str(run_dir or tmp_path / job) if job else "")
        directory = SnapshotDirectory(str(tmp_path), run, host or os.uname().nodename)
        directory.claim()
        return directory

    return claim


def test_snapshots_outlive_the_ranks_but_not_the_launcher(tmp_path, start):
    (tmp_path / "a1").mkdir()
    with records.claim(tmp_path / "a1"):
        first = start("a1")
        first.release()  # between two attempts
        start("b2").release()
        assert os.path.exists(first.path)
    start("c3").release()
    assert not os.path.exists(first.path)


def test_a_requeued_job_removes_those_of_the_job_before_it(tmp_path, start):
    with records.claim(tmp_path):
        first = start("a1", run_dir=tmp_path)
        first.release()
        start("b2", run_dir=tmp_path).release()
    assert not os.path.exists(first.path)


def test_without_a_launcher_they_go_when_no_rank_has_come_back_in_time(start, monkeypatch):
    live, dead, elsewhere = start(run="1"), start(run="2"), start(run="3", host="another")
    dead.release(), elsewhere.release()
    start(run="4").release()
    assert os.path.exists(dead.path)
    monkeypatch.setattr(snapshot_directory, "RESTART_SECONDS", -1.0)
    start(run="4").release()
    assert [os.path.exists(each.path) for each in (live, dead, elsewhere)] == [True, False, True]
    live.release()
