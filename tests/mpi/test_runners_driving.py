"""Driving a runner: many runs at once, progress, waking, interrupts, and messages that fail."""

import os
import signal
import sys
import threading
import time

import driven
import numpy as np
import pytest
from driven import LIMIT, RANK, SIZE, WORLD, exact, finish
from mpi4py import MPI

from mpitrain.collectives import TABLE
from mpitrain.executors.runners import native
from mpitrain.executors.runners.dtypes import DTYPES
from mpitrain.executors.runners.plan import make_plan

comm, runner = driven.comm, driven.runner  # fixtures
pytestmark = [pytest.mark.mpi, pytest.mark.many_ranks]


def test_one_plan_serves_many_buffers_at_once(runner, comm):
    plan = make_plan(TABLE["all_reduce"]["ring"], RANK, SIZE, 3001, DTYPES["float64"], "sum")
    buffers = [exact(3001, RANK) + number for number in range(40)]
    runs = [
        runner.start(plan, buffer.ctypes.data, comm, number)
        for number, buffer in enumerate(buffers)
    ]
    finish(runner, runs)
    want = exact(3001, RANK, whole=True).sum(0)
    for number, buffer in enumerate(buffers):
        assert np.array_equal(buffer, want + SIZE * number)


@pytest.mark.mpi(min_size=2)
def test_a_run_tells_its_round_and_the_awaited_peer(runner, comm):
    plan = make_plan(TABLE["all_reduce"]["ring"], RANK, SIZE, 1000, DTYPES["float64"], "sum")
    buffer = exact(1000, RANK)
    if RANK == 0:
        run = runner.start(plan, buffer.ctypes.data, comm, 5)
        assert runner.advance(0.0, 0.0) == []
        assert (run.state, run.round, run.rounds) == ("active", 0, 2 * SIZE - 2)
        assert run.peer == SIZE - 1
    WORLD.Barrier()
    if RANK:
        run = runner.start(plan, buffer.ctypes.data, comm, 5)
    finish(runner, [run])
    assert (run.state, run.round, run.peer) == ("done", run.rounds, None)


@pytest.mark.mpi(min_size=2)
def test_a_plan_that_runs_alone_has_the_seconds_that_it_is_given(runner, comm):
    plan = make_plan(TABLE["all_reduce"]["ring"], RANK, SIZE, 1000, DTYPES["float64"], "sum")
    buffer = exact(1000, RANK)
    time.sleep(0.05 * RANK)  # so that the first ranks wait
    assert runner.run(plan, buffer.ctypes.data, comm, 5, LIMIT, 0.0) is None
    assert np.array_equal(buffer, exact(1000, RANK, whole=True).sum(0))


def test_wake_ends_an_advance_in_another_thread(runner, comm):
    token = np.zeros(1)
    run = runner.start_request(comm.Irecv(token, RANK, 9), "a message that comes later")
    over = threading.Event()

    def wake():
        while not over.is_set():
            runner.wake()
            time.sleep(0.001)

    thread = threading.Thread(target=wake)
    thread.start()
    begun = time.monotonic()
    assert runner.advance(LIMIT, 0.0) == []
    over.set()
    thread.join()
    assert time.monotonic() - begun < LIMIT / 2
    assert runner.advance(0.0, 0.0) == []  # a wake after the end is for the next one
    comm.Isend(np.ones(1), RANK, 9).Free()
    finish(runner, [run])
    assert token[0] == 1


def within(name):
    """Say whether the main thread is in a function of this name."""
    frame = sys._current_frames()[threading.main_thread().ident]
    while frame is not None and frame.f_code.co_name != name:
        frame = frame.f_back
    return frame is not None


def test_an_exception_from_a_signal_loses_no_run_that_ends_meanwhile(runner):
    received = np.zeros(4)
    run = runner.start_request(MPI.COMM_SELF.Irecv(received), "a message to itself")

    def interrupt():  # first: the native advance ends with the message, and raises then
        while not within("advance"):
            time.sleep(0.001)
        time.sleep(0.05)
        os.kill(os.getpid(), signal.SIGINT)
        MPI.COMM_SELF.Send(np.arange(4.0), 0)

    threading.Thread(target=interrupt).start()
    with pytest.raises(KeyboardInterrupt):
        runner.advance(LIMIT, 0)
    finish(runner, [run])
    assert received.tolist() == [0, 1, 2, 3]


def test_an_advance_ends_after_its_seconds(runner, comm):
    token = np.zeros(1)
    run = runner.start_request(comm.Irecv(token, RANK, 9), "a message that comes later")
    begun = time.monotonic()
    assert runner.advance(0.05, 0.0) == []
    assert 0.05 <= time.monotonic() - begun < LIMIT / 2
    comm.Isend(np.ones(1), RANK, 9).Free()
    finish(runner, [run])


@pytest.mark.mpi(min_size=2)
def test_a_message_that_fails_ends_its_run_and_names_the_peer(runner, comm):
    row = TABLE["broadcast"]["direct"]
    plan = make_plan(row, RANK, SIZE, 64 if RANK == 0 else 8, DTYPES["float64"])
    buffer = np.zeros(64)
    run = runner.start(plan, buffer.ctypes.data, comm, 5)
    deadline = time.monotonic() + LIMIT
    while run not in runner.advance(0.1, 0.0):
        assert time.monotonic() < deadline
    if RANK:
        assert run.state == "failed"
        assert "trunc" in run.error.lower()
        assert run.peer == 0


@pytest.mark.parametrize(
    "spoil, why",
    [
        (lambda path, patch: None, "does not exist"),
        (lambda path, patch: path.write_text("no library"), "cannot load"),
        (
            lambda path, patch: (
                path.symlink_to(native.BUILT),
                patch.setattr(native, "ABI", 10**6),
            ),
            "rebuild",
        ),
    ],
)
def test_an_unfit_native_part_is_left_out_with_its_path_and_a_reason(
    tmp_path, monkeypatch, spoil, why
):
    if why == "rebuild" and not native.load():
        pytest.skip(native.reason())
    path = tmp_path / "library.so"
    spoil(path, monkeypatch)
    assert native.make_runner(str(path)) is None
    assert str(path) in native.reason() and why in native.reason()


@pytest.mark.mpi(min_size=2)
def test_a_message_that_is_too_short_ends_its_run_and_names_both_sizes(runner, comm):
    row = TABLE["broadcast"]["direct"]
    plan = make_plan(row, RANK, SIZE, 8 if RANK == 0 else 64, DTYPES["float64"])
    buffer = np.zeros(64)
    run = runner.start(plan, buffer.ctypes.data, comm, 6)
    deadline = time.monotonic() + LIMIT
    while run not in runner.advance(0.1, 0.0):
        assert time.monotonic() < deadline
    if RANK:
        assert run.state == "failed"
        assert "rank 0 sent 64 bytes where 512 were expected" in run.error
        assert run.peer == 0
