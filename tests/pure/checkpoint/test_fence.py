"""A process of an earlier attempt that wakes up changes no checkpoint, wherever it was stopped."""

import itertools
import multiprocessing
import os
import signal
import socket
from pathlib import Path

import pytest
import torch
from checkpoint_ranks import together
from patience import PATIENCE

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.storage import fence, files
from mpitrain.checkpoint.storage.directory import Directory
from mpitrain.checkpoint.writing.background import Background
from mpitrain.cli.launcher import tree
from mpitrain.errors import SaveFailed
from mpitrain.runtime.attempts import Attempt

REFUSED = "refusing to save step-00000003.h5: this process belongs to attempt 0"


@pytest.fixture
def begin(tmp_path, monkeypatch):
    """Return a function that does what the launcher does before it starts an attempt."""

    def begin(number, job="a1", run="run"):
        (tmp_path / run).mkdir(exist_ok=True)
        Attempt(str(tmp_path / run), f"{job}.{number}", number).make_current()
        monkeypatch.setenv("MPITRAIN_RUN_DIR", str(tmp_path / run))
        monkeypatch.setenv("MPITRAIN_JOB_ID", job)
        monkeypatch.setenv("MPITRAIN_LAUNCH", f"{job}.{number}")
        monkeypatch.setenv("MPITRAIN_RESTART_COUNT", str(number))

    return begin


def save(path, mode, *steps, by):
    def program(comm):
        with Checkpoints(path, keep=2, mode=mode, comm=comm) as checkpoints:
            for step in steps:
                checkpoints.save(step, extra={"by": by})

    together(1, program)


def contents(path):
    found = {str(each.relative_to(path)): each for each in path.rglob("*")}
    del found["history.jsonl"]
    return {name: each.is_file() and each.read_bytes() for name, each in found.items()}


def save_and_stop(path, mode, stop_at, pipe):
    """Save step 3 as a process of another host that stops itself before one of its renames."""
    rename, calls = os.rename, itertools.count()

    def stopping_rename(source, target):
        if next(calls) == stop_at:
            signal.raise_signal(signal.SIGSTOP)
        rename(source, target)

    os.rename, socket.gethostname = stopping_rename, lambda: "lost-node"
    try:
        save(path, mode, 3, by="old")
        pipe.send("")
    except SaveFailed as error:
        pipe.send(str(error))


@pytest.mark.parametrize(
    "mode, before, exchange, refused",
    [
        ("shared", (1, 2), True, [True, False, False]),  # the commit, `latest`, pruning
        pytest.param("sharded", (1, 2), True, [True, False, False], marks=pytest.mark.long),
        pytest.param("shared", (2, 3), True, [True, False], marks=pytest.mark.long),
        pytest.param("sharded", (2, 3), True, [True, False], marks=pytest.mark.long),
        pytest.param("sharded", (2, 3), False, [True] * 4 + [False], marks=pytest.mark.long),
    ],
)
@pytest.mark.parametrize("saves", [(), pytest.param((3, 4), marks=pytest.mark.rare)], ids=str)
def test_a_process_stopped_between_check_and_rename_changes_nothing(
    tmp_path, begin, monkeypatch, mode, before, exchange, refused, saves
):
    if not exchange:  # as on NFS
        monkeypatch.setattr(files, "_exchanged", lambda *_: False)
    context, errors = multiprocessing.get_context("fork"), []
    for stop_at in range(len(refused)):
        path, (mine, theirs) = tmp_path / str(stop_at), context.Pipe()
        begin(0)
        save(path, mode, *before, by="old")
        old = context.Process(target=save_and_stop, args=(path, mode, stop_at, theirs))
        old.start()
        try:
            state = os.waitid(os.P_PID, old.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            assert state.si_code == os.CLD_STOPPED
            begin(1)
            save(path, mode, *saves, by="new")
            expected = contents(path)
            os.kill(old.pid, signal.SIGCONT)
            assert mine.poll(PATIENCE)
            errors.append(mine.recv())
        finally:
            old.kill()
            old.join()
        assert contents(path) == expected
        assert not list(path.glob(".tmp-*"))
        assert f"step-{max(before + saves):08d}.h5" in expected
    assert [REFUSED in error for error in errors] == refused, errors


def test_a_superseded_save_fails_on_all_ranks_before_the_next_attempt_has_swept(tmp_path, begin):
    def program(comm):
        checkpoints = Checkpoints(tmp_path / "out", comm=comm)
        checkpoints._pruner.before_commit = lambda *_: next_attempt.make_current()
        checkpoints.save(3, model=torch.nn.Linear(2, 2))

    begin(0)
    next_attempt = Attempt(str(tmp_path / "run"), "next", 1)
    with pytest.raises(SaveFailed) as error:
        together(3, program)
    assert all(REFUSED in str(each) for each in error.value.all_ranks)
    assert not os.listdir(tmp_path / "out")


@pytest.mark.long
@pytest.mark.parametrize("mode", ["shared", pytest.param("sharded", marks=pytest.mark.rare)])
def test_background_writers_give_up_when_the_next_attempt_begins(tmp_path, begin, mode):
    """Rank 2's writer is stopped, so the others would wait for it for half an hour."""

    def program(comm):
        checkpoints = Checkpoints(tmp_path / "out", mode=mode, comm=comm)
        writer = checkpoints._background.start()
        if comm.rank == 2:
            os.kill(writer, signal.SIGSTOP)
        checkpoints.save(3, model=torch.nn.Linear(2, 2), blocking=False)
        comm.barrier()
        if comm.rank == 0:
            begin(1)
            save(tmp_path / "out", mode, by="new")
            assert REFUSED in str(checkpoints._background.poll(PATIENCE)[1])
        comm.barrier()
        os.kill(writer, signal.SIGCONT)
        reply = str(checkpoints._background.poll(PATIENCE)[1])
        checkpoints._background.close()
        return reply

    begin(0)
    replies = together(3, program)
    assert REFUSED in replies[0] and REFUSED in replies[2]
    assert not os.listdir(tmp_path / "out")


@pytest.mark.long
def test_the_launcher_finds_a_background_writer_only_with_restarts(begin, monkeypatch):
    begin(0)
    with_restarts, without = Background(), Background()
    writers = [with_restarts.start()]
    monkeypatch.delenv("MPITRAIN_RESTART_COUNT")
    writers.append(without.start())
    for pid in writers:  # the kernel sets it up after Popen has returned
        while not Path(f"/proc/{pid}/environ").read_bytes():
            os.sched_yield()
    found = [tree.is_member(pid, "a1.0") for pid in writers]
    with_restarts.close()
    without.close()
    assert found == [True, False]


def test_only_the_temporary_files_of_earlier_attempts_of_this_run_go(tmp_path, begin, monkeypatch):
    def leave(name):
        with monkeypatch.context() as patch:
            patch.setattr(socket, "gethostname", lambda: "elsewhere")
            (out / fence.temporary_name(name)).touch()

    def left_after_sweep():
        (out / Directory(out).prepare()).unlink()
        return {name.rpartition("-")[2] for name in os.listdir(out)}

    out = tmp_path / "out"
    out.mkdir()
    leave("plain")
    for name, attempt in {
        "unrelated": (0, "c3", "other run"),
        "requeued": (5, "b2"),
        "earlier": (0,),
        "current": (1,),
    }.items():
        begin(*attempt)
        leave(name)
    monkeypatch.setenv("MPITRAIN_LAUNCH", "a1.0")
    assert len(left_after_sweep()) == 5
    begin(1)
    assert left_after_sweep() == {"plain", "unrelated", "current"}
