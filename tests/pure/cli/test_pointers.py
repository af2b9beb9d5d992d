"""The probe for device pointers, on MPIs that are right, wrong, crash and hang; no MPI, no GPU."""

import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest
from patience import PATIENCE

from mpitrain.cli.doctor import gates, mapping, pointers

ROOT = Path(__file__).parents[3]
FAKE = """
    import os, signal, sys, time
    from mpitrain.cli.doctor.pointers import pattern, report

    class Memory:
        def __init__(self, nbytes):
            self.bytes = bytearray(nbytes)
        def write(self, data):
            self.bytes[:] = data
        def read(self):
            return bytes(self.bytes)
        def buffer(self, lo, hi):
            return memoryview(self.bytes)[lo:hi]

    class Request:
        def Wait(self):
            pass

    class Comm:  # rank 0 of two; what rank 1 sends is known
        times = {}
        def Get_rank(self):
            return 0
        def Isend(self, buffer, peer):
            return Request()
        def Irecv(self, buffer, peer):
            repeat = self.times[len(buffer)] = self.times.get(len(buffer), -1) + 1
            self.receive(buffer, pattern(peer, len(buffer), repeat))
            return Request()
        def allgather(self, value):
            return [value, '']
"""
KINDS = {
    "right": "buffer[:] = data",
    "wrong in long messages": "buffer[:min(len(buffer), 1 << 16)] = data[:1 << 16]",
    "wrong once": "buffer[:] = data[:-1] + (b'?' if self.times == {8: 2} else data[-1:])",
    "crashes": "os.kill(os.getpid(), signal.SIGSEGV)",
    "ends at once": "os._exit(0)",
    "hangs": "time.sleep(600)",
}


def tried(tmp_path, kind, seconds=PATIENCE):
    """Return the probe's answer on an MPI of this kind."""
    program = tmp_path / "trial.py"
    program.write_text(
        textwrap.dedent(FAKE) + f"def receive(self, buffer, data):\n"
        f"    {KINDS[kind]}\n"
        "Comm.receive = receive\n"
        "report(Comm(), Memory)\n"
    )
    return pointers.answer(
        [
            sys.executable,
            "-c",
            f"import sys; sys.path.insert(0, {str(ROOT)!r}); exec(open({str(program)!r}).read())",
        ],
        seconds,
    )


@pytest.mark.long
def test_an_mpi_that_is_right_is_said_to_be(tmp_path):
    assert tried(tmp_path, "right") == (True, "device pointers: right")


@pytest.mark.parametrize(
    "kind, said",
    [
        ("wrong in long messages", "wrong: 1048576 bytes from rank 1 to rank 0, time 1"),
        ("wrong once", "wrong: 8 bytes from rank 1 to rank 0, time 3"),
        ("crashes", "crashes: exit code -11"),
        ("ends at once", "no answer"),
    ],
)
def test_an_mpi_that_is_not_right_is_never_said_to_be(tmp_path, kind, said):
    right, words = tried(tmp_path, kind)
    assert not right and said in words


@pytest.mark.long
def test_an_mpi_that_hangs_is_given_up(tmp_path):
    begun = time.monotonic()
    assert tried(tmp_path, "hangs", 2) == (False, "hangs: no answer after 2 s")
    assert time.monotonic() - begun < PATIENCE


@pytest.mark.parametrize(
    "gpus, nodes, right, found, tried",
    [
        (0, 1, {1, 2}, [], 0),
        (1, 0, {0}, ["intra"], 1),
        (1, 0, set(), [], 1),
        (4, 3, {1, 2}, ["intra", "inter"], 2),
        (4, 3, {2}, ["inter"], 2),
    ],
)
def test_each_kind_of_link_is_tried_where_there_is_one(
    monkeypatch, gpus, nodes, right, found, tried
):
    """right: numbers of nodes of the trials that succeed; 0: the job does not say."""
    told = []

    def answer(command):
        on = int(command[command.index("--nodes") + 1]) if "--nodes" in command else 0
        return on in right, f"on {on}"

    monkeypatch.setattr(pointers, "gpu_files", lambda: gpus)
    monkeypatch.setattr(pointers, "answer", answer)
    assert pointers.links(nodes, told.append) == found and len(told) == tried


@pytest.mark.parametrize(
    "gpus, nodes, said, works", [(0, 1, True, False), (1, 0, True, True), (4, 3, False, False)]
)
def test_mapping_device_memory_is_tried_on_one_node_where_there_is_a_gpu(
    monkeypatch, gpus, nodes, said, works
):
    def answer(command, what):
        assert command[-1] == mapping.__name__ and what == "mapped device memory"
        assert ("--nodes" in command) == (nodes > 0)
        assert command[command.index("-n") + 1] == str(max(2, gpus))
        return said, "so"

    monkeypatch.setattr(pointers, "gpu_files", lambda: gpus)
    monkeypatch.setattr(pointers, "answer", answer)
    assert mapping.works(nodes, lambda text: None) == works


@pytest.mark.parametrize(
    "gpus, said, works", [(0, True, False), (1, True, True), (1, False, False)]
)
def test_streams_that_wait_are_tried_where_there_is_a_gpu(monkeypatch, gpus, said, works):
    def answer(command, what):
        assert command[-1] == gates.__name__ and what == gates.WHAT
        return said, "so"

    monkeypatch.setattr(pointers, "gpu_files", lambda: gpus)
    monkeypatch.setattr(pointers, "answer", answer)
    assert gates.works(lambda text: None) == works


def test_a_write_beside_the_message_is_wrong():
    class Beside:
        def Get_rank(self):  # noqa: N802
            return 1

        def Isend(self, buffer, peer):  # noqa: N802
            return self

        def Irecv(self, buffer, peer):  # noqa: N802
            memory, lo, hi = buffer
            memory.bytes[lo:hi] = pointers.pattern(peer, hi - lo, 0)
            memory.bytes[hi] = 0
            return self

        def Wait(self):  # noqa: N802
            pass

    class Memory:
        def __init__(self, nbytes):
            self.bytes = bytearray(nbytes)

        def write(self, data):
            self.bytes[:] = data

        def read(self):
            return bytes(self.bytes)

        def buffer(self, lo, hi):
            return self, lo, hi

    assert pointers.trial(Beside(), Memory) == "8 bytes from rank 0 to rank 1, time 1"


def test_a_crash_that_the_launcher_cannot_explain_is_given_in_the_words_of_srun():
    crash = "srun: error: node2: task 3: Segmentation fault"
    script = f"echo '{crash}'; echo 'srun: error: later'; echo no rank left a cause; exit 143"
    assert pointers.answer(["sh", "-c", script]) == (False, f"crashes: exit code 143: {crash}")


def test_ctrl_c_ends_the_trial(monkeypatch):
    children = []

    def interrupt(child, timeout):
        monkeypatch.undo()
        children.append(child)
        raise KeyboardInterrupt

    monkeypatch.setattr(subprocess.Popen, "communicate", interrupt)
    with pytest.raises(KeyboardInterrupt):
        pointers.answer(["sleep", "60"])
    assert children[0].poll() == -signal.SIGTERM


def test_a_cause_of_several_lines_is_given_whole():
    script = "echo trace; echo 'mpitrain launch: rank 1: CUDA error'; echo 'a hint'; exit 1"
    _, cause = pointers.answer(["sh", "-c", script])
    assert cause == "crashes: exit code 1: mpitrain launch: rank 1: CUDA error a hint"
