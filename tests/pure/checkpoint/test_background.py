"""Saves that do not wait: what was true at the call is what is saved, whoever dies after it."""

import contextlib
import errno
import json
import os
import signal
import subprocess
import sys
import time
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from checkpoint_ranks import together
from patience import PATIENCE, until

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.reading.verify import verify_file
from mpitrain.checkpoint.writing import exchange
from mpitrain.errors import SaveFailed
from mpitrain.runtime.preemption import outcome
from mpitrain.utils import filesystem

MODES = ["shared", "sharded"]


def model(value, width=700):
    """About 2 MB, so that the ranks share it."""
    linear = torch.nn.Linear(width, width)
    torch.nn.init.constant_(linear.weight, value)
    return linear


@pytest.mark.long
@pytest.mark.few(4)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("size", [1, 3])
def test_what_is_changed_after_the_call_is_not_in_the_checkpoint(tmp_path, mode, size):
    def program(comm):
        checkpoints, net = Checkpoints(tmp_path, mode=mode, comm=comm), model(1.0)
        optimizer = torch.optim.SGD(net.parameters(), lr=0.5)
        for step in (1, 2, 3):
            with torch.no_grad():
                net.weight.fill_(step)
            checkpoints.save(
                step, model=net, optimizer=optimizer, extra={"step": step}, blocking=False
            )
            with torch.no_grad():
                net.weight.fill_(-1)
        extra = {}
        assert checkpoints.load(model=net, optimizer=optimizer, extra=extra) == 3
        assert extra == {"step": 3} and (net.weight == 3).all()
        checkpoints.close()

    together(size, program)
    found = [name for name in os.listdir(tmp_path) if name.startswith((".", "step"))]
    assert sorted(found) == [f"step-0000000{step}.h5" for step in (1, 2, 3)]
    for name in found:
        verify_file(str(tmp_path / name))


@pytest.mark.long
def test_the_same_file_comes_from_both_ways_to_save(tmp_path, monkeypatch):
    monkeypatch.setattr("mpitrain.checkpoint.contents.state.provenance", lambda size: {})
    net, contents = model(1.0), []
    for blocking in (True, False):

        def program(comm, path=tmp_path / str(blocking), blocking=blocking):
            checkpoints = Checkpoints(path, comm=comm)
            path = checkpoints.save(1, model=net, blocking=blocking)
            checkpoints.close()
            return path

        with open(together(2, program)[0], "rb") as file:
            contents.append(file.read())
    assert contents[0] == contents[1]


@pytest.mark.long
def test_saves_in_the_background_are_pruned(tmp_path):
    def program(comm):
        with Checkpoints(tmp_path, keep=2, comm=comm) as checkpoints:
            for step in range(1, 6):
                checkpoints.save(step, model=model(1.0, 5), blocking=False)

    together(1, program)
    assert sorted(name for name in os.listdir(tmp_path) if name.startswith("step")) == [
        "step-00000004.h5",
        "step-00000005.h5",
    ]


PROGRAM = """
import os, signal, sys, torch
sys.path[:0] = {path!r}
from checkpoint_ranks import together
from mpitrain.checkpoint import Checkpoints
net = torch.nn.Linear(2000, 2000)
def program(comm):
    checkpoints = Checkpoints({directory!r}, mode={mode!r}, comm=comm)
    checkpoints.save(1, model=net)
    comm.barrier()
    checkpoints.save(2, model=net, blocking=False)
    comm.barrier()
    os.kill(os.getpid(), signal.SIGKILL)
together({size}, program)
"""


@pytest.mark.few(2)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.long
def test_the_checkpoint_comes_to_be_when_all_ranks_are_killed_right_after_the_call(tmp_path, mode):
    text = PROGRAM.format(path=sys.path, directory=str(tmp_path), mode=mode, size=2)
    done = subprocess.run([sys.executable, "-c", text], timeout=PATIENCE, check=False)
    assert done.returncode == -signal.SIGKILL
    path = tmp_path / "step-00000002.h5"
    until(path.exists)
    assert verify_file(str(path)).step == 2


@pytest.mark.long
def test_a_failure_in_the_background_is_raised_by_the_next_save_on_all_ranks(tmp_path):
    def program(comm):
        checkpoints = Checkpoints(tmp_path / "here", comm=comm)
        checkpoints.save(1, model=model(1.0), blocking=False)
        checkpoints.wait()
        checkpoints._background._process.send_signal(signal.SIGSTOP)
        comm.barrier()
        checkpoints.save(2, model=model(2.0), blocking=False)
        comm.barrier()
        if comm.rank == 0:
            os.rename(tmp_path / "here", tmp_path / "gone")
        comm.barrier()
        checkpoints._background._process.send_signal(signal.SIGCONT)
        with pytest.raises(SaveFailed) as error:
            checkpoints.save(3, model=model(3.0), blocking=False)
        checkpoints.close()
        return str(error.value)

    first, second = together(2, program)
    assert first == second and "here" in first
    together(1, lambda comm: Checkpoints(tmp_path / "gone", comm=comm))  # sweeps the empty messages
    assert sorted(os.listdir(tmp_path / "gone")) == ["history.jsonl", "latest", "step-00000001.h5"]


def kill_writer_before(rank_to_kill, act):
    """Return a program: one rank's writer process is killed, then `act` runs."""

    def program(comm, path):
        checkpoints = Checkpoints(path, comm=comm)
        checkpoints.save(1, model=model(1.0), blocking=False)
        checkpoints.wait()
        if comm.rank == rank_to_kill:
            checkpoints._background._process.send_signal(signal.SIGSTOP)
        comm.barrier()
        checkpoints.save(2, model=model(2.0), blocking=False)
        if comm.rank == rank_to_kill:
            checkpoints._background._process.kill()
        return act(checkpoints)

    return program


@pytest.mark.long
@pytest.mark.few(2)
@pytest.mark.parametrize("victim", [0, 1])
def test_a_dead_writer_process_is_every_ranks_error_and_the_next_save_works(tmp_path, victim):
    def act(checkpoints):
        with pytest.raises(SaveFailed, match=f"writer process of rank {victim} ended") as error:
            checkpoints.save(3, model=model(3.0), blocking=False)
        checkpoints.save(4, model=model(4.0), blocking=False)
        checkpoints.close()
        return str(error.value)

    program = kill_writer_before(victim, act)
    texts = together(2, lambda comm: program(comm, tmp_path))
    assert len(set(texts)) == 1
    assert sorted(name for name in os.listdir(tmp_path) if name.startswith("step")) == [
        "step-00000001.h5",
        "step-00000004.h5",
    ]
    together(1, lambda comm: Checkpoints(tmp_path, comm=comm))  # sweeps what is left over
    assert not [name for name in os.listdir(tmp_path) if name.startswith(".")]
    assert verify_file(str(tmp_path / "step-00000004.h5")).step == 4


@pytest.mark.long
@pytest.mark.waits
def test_a_writer_that_hangs_is_named_and_obeys_the_timeout(tmp_path, monkeypatch, caplog):
    def program(comm):
        with Checkpoints(tmp_path, comm=comm) as checkpoints:
            checkpoints.save(1, model=model(1.0), blocking=False)
            checkpoints.load()
            if comm.rank == 1:  # rank 0's writer waits for it, and is not to blame
                checkpoints._background._process.send_signal(signal.SIGSTOP)
                checkpoints._background._connection._timeout = 1
            checkpoints.save(2, model=model(2.0), blocking=False)
            with pytest.raises(
                SaveFailed, match="of rank 1 has made no progress on step 2 for 1 s"
            ):
                checkpoints.save(3, model=model(3.0), blocking=False)
            checkpoints.save(4, model=model(4.0), blocking=False)

    monkeypatch.setenv("MPITRAIN_WARN_AFTER", "0.5")
    together(2, program)
    assert "of rank 1 has made no progress on step 2" in caplog.text
    assert sorted(path.name for path in tmp_path.glob("*step*")) == [
        "step-00000001.h5",
        "step-00000004.h5",
    ]


@pytest.mark.long
def test_waiting_for_an_earlier_save_is_counted(tmp_path):

    def program(comm):
        checkpoints = Checkpoints(tmp_path, comm=comm)
        checkpoints.save(1, model=model(1.0), blocking=False)
        checkpoints.wait()
        background = checkpoints._background
        background._process.send_signal(signal.SIGSTOP)
        checkpoints.save(2, model=model(1.0), blocking=False)
        before, poll = checkpoints.waited, background.poll

        def wait_and_go_on(seconds):
            time.sleep(0.5)
            background._process.send_signal(signal.SIGCONT)
            return poll(seconds)

        background.poll = wait_and_go_on
        checkpoints.save(3, model=model(1.0), blocking=False)
        waited = checkpoints.waited - before
        checkpoints.close()
        return waited

    assert together(1, program)[0] >= 0.5


@pytest.mark.long
def test_a_rank_may_leave_the_block_by_an_exception_while_the_others_end_it(tmp_path):
    def program(comm):
        with contextlib.suppress(ValueError), Checkpoints(tmp_path, comm=comm) as checkpoints:
            checkpoints.save(1, model=model(1.0), blocking=False)
            if comm.rank == 1:
                raise ValueError("no display")
        return comm.all_gather_object(checkpoints.load(model=model(0.0)))

    assert together(3, program) == [[1, 1, 1]] * 3


@pytest.mark.long
def test_a_save_can_be_waited_for_after_its_writer_was_ended(tmp_path):
    def program(comm):
        with Checkpoints(tmp_path, comm=comm) as checkpoints:
            for step in (1, 2):
                checkpoints.save(step, model=model(1.0), blocking=False)
                checkpoints._background.close()  # as an exit handler does
            return checkpoints.load(model=model(0.0))

    assert together(1, program) == [2]


def test_a_process_that_is_not_needed_is_not_started(tmp_path):
    def program(comm):
        with Checkpoints(tmp_path, comm=comm) as checkpoints:
            checkpoints.save(1, model=model(1.0, 5))
            assert checkpoints._background._process is None

    together(1, program)


def test_the_writer_knows_neither_mpi_nor_torch(tmp_path):
    text = (
        "import sys, json; sys.path[:] = json.loads(sys.argv[1]);"
        "import mpitrain.checkpoint.writing.writer;"
        "print([name for name in ('torch', 'numpy', 'h5py', 'mpi4py') if name in sys.modules])"
    )
    done = subprocess.run(
        [sys.executable, "-c", text, json.dumps(sys.path)],
        check=True,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert done.stdout == "[]\n"
    assert exchange.PATIENCE > 0


LAST = """
import os, signal, sys, torch
sys.path[:0] = {path!r}
from mpitrain.checkpoint import Checkpoints
checkpoints = Checkpoints({directory!r})
checkpoints.save(1, model=torch.nn.Linear(3, 3), blocking=False)
checkpoints.wait()
process = checkpoints._background._process
told = open(f"/proc/{{process.pid}}/environ").read()
assert "MPITRAIN_LAUNCH" not in told and "OMPI_" not in told, told
process.send_signal(signal.SIGSTOP)
checkpoints.save(2, model=torch.nn.Linear(3, 3), blocking=False)
"""
GONE = """
os.rename({directory!r}, {directory!r} + "-gone")
process.send_signal(signal.SIGCONT)
"""
CAUGHT = """
try:
    checkpoints.close()
except Exception as error:
    print("caught: a checkpoint was not saved:", error, file=sys.stderr)
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("ending", "code", "cause"),
    [
        (GONE + "del checkpoints", 1, "here"),
        ("process.kill()", 1, "of rank 0 ended with -9"),
        (GONE + CAUGHT, 0, "here"),
    ],
    ids=["del", "killed", "close"],
)
def test_a_last_save_that_fails_with_nobody_to_ask_fails_the_exit(tmp_path, ending, code, cause):
    text = (LAST + ending).format(path=sys.path, directory=str(tmp_path / "here"))
    variables = {"MPITRAIN_LAUNCH": "a name", "OMPI_COMM_WORLD_SIZE": "1"}
    done = subprocess.run(
        [sys.executable, "-c", text],
        timeout=PATIENCE,
        check=False,
        text=True,
        capture_output=True,
        env={**os.environ, **variables, "MPITRAIN_RUN_DIR": str(tmp_path)},
    )
    assert done.returncode == code, done
    assert "a checkpoint was not saved: " in done.stderr and cause in done.stderr
    left = outcome.read(tmp_path)
    assert (left.verdict == "failed" and cause in left.why) if code else left is None


def test_a_writer_waits_on_while_nfs_has_a_stale_handle_for_a_report(tmp_path):
    job = SimpleNamespace(directory=str(tmp_path), path=str(tmp_path / "save"))
    reads = [OSError(errno.ESTALE, "Stale file handle"), b"", b"7"]
    with mock.patch.object(filesystem, "read_file", side_effect=reads):
        assert exchange.ask(job, exchange.part(1)) == 7


@pytest.mark.long
def test_a_save_survives_the_signals_that_a_scheduler_sends_to_every_process(tmp_path):
    checkpoints = Checkpoints(tmp_path)
    path = checkpoints.save(1, model=model(1.0), blocking=False)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2):
        checkpoints._background._process.send_signal(number)
    checkpoints.close()
    assert verify_file(path).step == 1
