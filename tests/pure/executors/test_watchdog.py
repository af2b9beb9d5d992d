"""What a rank is told of the others at its deadline, from pages that lie there; no MPI."""

import os
import re
import signal
import subprocess
import sys
import threading
import time
from types import SimpleNamespace

import pytest
from patience import PATIENCE

from mpitrain.cli.launcher import why
from mpitrain.errors import Disagreement, PeerFailed, Timeout
from mpitrain.executors.engine.lane import Lane, Work
from mpitrain.executors.watchdog import analysis, blame, place, watch
from mpitrain.executors.watchdog.status import Page, page_path, process_space, read_page
from mpitrain.runtime import records
from mpitrain.utils.user_code import PACKAGE

RUN = "this run"


@pytest.fixture
def peer():
    """A process that stands for rank 1."""
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(1000)"])
    yield child
    child.kill()
    child.wait()


def page(rank, pid, call="all_reduce", calls=0, run=RUN, **rest):
    """The content of a rank's page."""
    return {
        "run": run,
        "rank": rank,
        "host": "here",
        "pid": pid,
        "processes": process_space(),
        "time": time.time(),
        "step": 3,
        "busy": "",
        "waits": False,
        "doing": "in no call",
        "call": "",
        "awaits": None,
        "at": "train.py:7 in <module>",
        **rest,
        "lanes": [{"name": "verbs", "calls": calls, "last": {"0": call} if calls else {}}],
    }


@pytest.fixture
def waiting(tmp_path):
    """A function that returns what rank 0 of 3 is told, having waited for its first call."""
    engine = SimpleNamespace(
        lanes=[],
        seat=SimpleNamespace(wanted=True, awaited=None, first_wait=lambda: (None, False)),
        unlaned=None,
        timeout=5,
    )
    lane = Lane(engine, None, "verbs", ranks=(0, 1, 2))
    engine.lanes.append(lane)
    work = Work(engine, lane, "all_reduce")
    work.place = 0
    seen = watch.Watch(engine, None, 0, 3, str(tmp_path), run=RUN)

    def told(*pages, failed=False):
        for content in pages:
            Page(page_path(str(tmp_path), content["rank"])).write(content)
        return seen.failure(work, failed) if failed else seen.explain(work, 5)

    told.watch = seen
    yield told
    seen.close()


def test_a_rank_that_announced_to_be_busy_is_waited_for(waiting, peer):
    assert waiting(page(1, peer.pid, busy="saving"), page(2, os.getpid(), calls=1)) is None


@pytest.mark.parametrize("number, fate", [(signal.SIGKILL, "gone"), (signal.SIGSTOP, "stopped")])
def test_one_that_was_killed_or_stopped_while_busy_is_not(waiting, peer, number, fate):
    peer.send_signal(number)
    if number == signal.SIGKILL:
        peer.wait()
    else:
        os.waitpid(peer.pid, os.WUNTRACED)
    error = waiting(page(1, peer.pid, busy="saving"), page(2, os.getpid(), calls=1))
    assert isinstance(error, Timeout)
    assert f"not arrived: rank 1; rank 1 on here (pid {peer.pid})" in str(error)
    assert str(error).endswith(f"its process is {fate}")


def test_nor_is_one_whose_page_stands_still(waiting, peer, monkeypatch):
    now = [watch.run_clock.now()]
    monkeypatch.setattr(watch.run_clock, "now", lambda: now[0])
    still = page(1, peer.pid, busy="saving", processes="another host")
    assert waiting(still, page(2, os.getpid(), calls=1)) is None
    now[0] += analysis.MUTE + 1
    assert waiting({**still, "time": still["time"] + 1}) is None, "it moves"
    now[0] += analysis.MUTE + 1
    assert isinstance(waiting(), Timeout)


def test_announcements_in_a_row_are_a_stall_however_long_pauses_have_been(waiting):
    """Only a node with a stalled rank tells the others of them at once."""
    seen = waiting.watch
    seen.close()  # its thread would note progress too
    seen.close = lambda: None
    seen.monitor.nodes, seen.engine.timeout, seen._usual_pause = 100, 600, 30.0
    for name in ("the first file", "the second file"):
        busy = seen.announce(name)
        seen._note_progress()
        seen.retract(busy)
    assert seen._stalled


def test_nor_is_one_that_waits_itself_in_another_call(waiting, peer):
    """Two ranks in different calls of their first step would else wait for ever."""
    assert isinstance(waiting(page(1, peer.pid, busy="the first step", waits=True)), Timeout)


def test_pages_of_an_earlier_run_neither_accuse_nor_excuse(waiting, peer):
    old = {"run": "an earlier run", "time": time.time() - 100}
    error = waiting(
        page(1, peer.pid, call="broadcast", calls=1, busy="saving", **old),
        page(2, os.getpid(), calls=1),
        page(7, peer.pid, call="broadcast", calls=1, **old),
    )
    assert isinstance(error, Timeout) and "broadcast" not in str(error)
    assert "not arrived: rank 1; rank 1: no answer" in str(error)
    assert "rank 7" not in str(error)


def test_the_same_pages_of_this_run_do(waiting, peer):
    error = waiting(page(1, peer.pid, call="broadcast", calls=1))
    assert isinstance(error, Disagreement)
    assert "rank 0 is in all_reduce, rank 1 in broadcast; every rank must" in str(error)


def test_of_three_the_odd_one_is_named_last():
    assert blame.odd_one({0: "a", 1: "b", 2: "a"}) == (0, 1)
    assert blame.odd_one({2: "b", 1: "b", 0: "a"}) == (1, 0)
    assert blame.odd_one({1: "b", 0: "a"}) == (0, 1)


def test_a_call_that_others_make_for_the_program_is_told_by_its_name_there(waiting, peer):
    """A save gathers, a barrier reduces: nobody wrote that."""
    saving = page(1, peer.pid, call="all_gather uint8 x 8", calls=1, awaits=["verbs", 0])
    error = waiting({**saving, "call": "checkpoints.save()"})
    assert "rank 1 in checkpoints.save() at train.py:7 in <module>" in str(error)


def test_calls_of_one_kind_are_told_with_their_operands():
    def waiting_in(call):
        lane = {"name": "group", "calls": 1, "last": {"0": call}}
        return {"call": "dist.all_reduce()", "awaits": ["group", 0], "lanes": [lane]}

    calls = "all_reduce sum float32 x 2", "all_reduce sum int64 x 2"
    work = SimpleNamespace(lane=SimpleNamespace(name="group", alike=True), place=0, call=calls[0])
    error = str(blame.different(dict(enumerate(map(waiting_in, calls))), work, 0))
    assert all(f"dist.all_reduce() ({call})" in error for call in calls)


def test_a_failed_transfer_is_told_with_who_is_lost(waiting, peer, monkeypatch):
    monkeypatch.setattr(watch, "PERIOD", 0.01)
    monkeypatch.setattr(watch, "FRESH", 0.0)  # no page here is written again
    peer.kill()
    peer.wait()
    error = waiting(page(1, peer.pid, calls=1), page(2, os.getpid(), calls=1), failed="broken")
    assert isinstance(error, PeerFailed)
    assert f": broken; rank 1 on here (pid {peer.pid})" in str(error)
    assert "rank 2" not in str(error)


def test_a_message_that_is_too_long_is_a_mistake_of_the_program(waiting, peer, monkeypatch):
    monkeypatch.setattr(watch, "PERIOD", 0.01)
    monkeypatch.setattr(watch, "FRESH", 0.0)
    error = waiting(
        page(1, peer.pid, calls=1),
        page(2, os.getpid(), calls=1),
        failed="Message truncated, error stack: ...",
    )
    assert isinstance(error, Disagreement) and "shape and dtype of what is sent" in str(error)


def test_jobs_why_reads_the_newest_run_only_and_a_launch_forgets_the_others(tmp_path):
    folder = tmp_path / "pages"
    for rank, run, age in ((0, "new", 0), (1, "new", 5), (2, "old", 100)):
        Page(page_path(str(folder), rank)).write(page(rank, 1, run=run, time=time.time() - age))
    (tmp_path / "stacks.2").write_text("Timeout (0:00:04)!")  # as 897b5fa wrote it
    assert "rank 2 held the GIL" in why.report(str(tmp_path))[-1]
    assert sorted(why.pages(str(tmp_path))) == [0, 1]
    why.forget(str(tmp_path))
    assert why.pages(str(tmp_path)) == {} and not list(tmp_path.iterdir())


def test_a_launch_removes_nothing_of_the_user_from_its_run_directory(tmp_path):
    """Which may be a project's own folder: --run-dir ."""
    (tmp_path / "pages").mkdir()
    for name in ("pages/scan.png", "stacks.csv", "rank.txt", "failed.csv"):
        (tmp_path / name).touch()
    before = sorted(tmp_path.rglob("*"))
    records.clear(tmp_path)
    why.forget(str(tmp_path))
    assert sorted(tmp_path.rglob("*")) == before


OUTSIDE = """
import time
from mpitrain.executors.engine.engine import Engine
from mpitrain.utils.user_code import PACKAGE
from mpitrain.executors.watchdog.watch import Watch
import sys, types
runner = types.SimpleNamespace(wake=lambda: None)
engine = Engine(runner, timeout=1.0)
engine.witness = Watch(engine, None, 0, 2, sys.argv[1])
engine.exclusively(lambda: time.sleep(1000), "world split")
"""


@pytest.mark.long
def test_a_call_of_mpi_that_never_returns_ends_the_process_and_is_named(tmp_path):
    ended = subprocess.run(
        [sys.executable, "-c", OUTSIDE, str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert ended.returncode == 1
    assert "rank 0: world split: the MPI library has not ended it after 1 s" in ended.stderr


def test_a_page_that_is_too_long_keeps_how_far_its_lanes_are(tmp_path):
    long = {str(place): "all_reduce sum float32 x 1000" * 2 for place in range(32)}
    lanes = [{"name": f"lane {n}", "calls": n, "last": long} for n in range(30)]
    path = page_path(str(tmp_path), 0)
    Page(path).write({"rank": 0, "lanes": lanes})
    assert read_page(path)["lanes"] == [{**lane, "last": {}} for lane in lanes]


def test_the_page_says_where_the_main_thread_is_outside_of_mpitrain():
    told = (
        f'Thread 0x{7:016x} (most recent call first):\n  File "/a/other.py", line 1 in no\n\n'
        f"Current thread 0x{12:016x} [main] (most recent call first):\n"
        f'  File "{PACKAGE}/comm/communicator.py", line 5 in barrier\n'
        '  File "/home/me/train.py", line 12 in step\n'
    )
    assert place.innermost(told, 12) == "train.py:12 in step"
    assert place.called(told, 12) == "comm.barrier()"
    assert place.innermost(told, 99) == place.called(told, 99) == ""


@pytest.mark.parametrize(
    "frames, call",
    [
        (
            ["/mpitrain/gradients/hooks.py _leave_root", "/torch/_tensor.py backward"],
            "loss.backward()",
        ),
        (
            [
                "/mpitrain/comm/communicator.py all_gather",
                "/mpitrain/optim/optimizer.py step",
                "/torch/optim/lr_scheduler.py wrapper",
            ],
            "optimizer.step()",
        ),
        (
            ["/mpitrain/comm/communicator.py lane", "/mpitrain/optim/optimizer.py __init__"],
            "DistributedOptimizer()",
        ),
        (
            [
                "/mpitrain/comm/communicator.py all_gather_object",
                "/mpitrain/checkpoint/checkpoints.py save",
            ],
            "checkpoints.save()",
        ),
        (
            ["/mpitrain/optim/joining.py _follow", "/mpitrain/optim/joining.py context"],
            "optimizer.join()",
        ),
        (
            ["/mpitrain/comm/replicas.py differing", "/accelerate/accelerator.py save_state"],
            "accelerator.save_state()",
        ),
        (["/torch/nn/functional.py linear"], ""),
    ],
)
def test_a_call_is_named_as_the_program_has_it(frames, call):
    inner = "".join(
        f'  File "/x/site-packages{frame.split()[0]}", line 5 in {frame.split()[1]}\n'
        for frame in frames
    )
    told = (
        f"Thread 0x{12:016x} (most recent call first):\n{inner}"
        '  File "/home/me/train.py", line 12 in main\n'
        '  File "/x/site-packages/mpitrain/optim/optimizer.py", line 1 in step\n'
    )
    assert place.called(told, 12) == call


def test_the_page_counts_the_steps_of_the_whole_run(waiting):
    seen = waiting.watch
    assert seen.content()["step"] is None
    seen.note_step(120, saved=True)  # it was loaded
    for step in (1, 2, 3):
        seen.note_step(step, saved=False)
    assert seen.content()["step"] == 123
    seen.note_step(123, saved=True)
    seen.note_step(4, saved=False)
    assert seen.content()["step"] == 124


def test_a_module_of_ours_that_is_imported_is_no_call():
    told = (
        f"Thread 0x{12:016x} (most recent call first):\n"
        f'  File "{PACKAGE}/optim/optimizer.py", line 5 in <module>\n'
        '  File "/home/me/train.py", line 12 in step\n'
    )
    assert (place.innermost(told, 12), place.called(told, 12)) == ("train.py:12 in step", "")


def test_at_its_end_a_program_is_in_no_call_of_its_own():
    told = (
        f"Thread 0x{12:016x} (most recent call first):\n"
        f'  File "{PACKAGE}/executors/runners/native.py", line 5 in advance\n'
        f'  File "{PACKAGE}/comm/world.py", line 12 in shutdown\n'
        f'  File "{PACKAGE}/comm/world.py", line 99 in _at_exit\n'
    )
    assert place.called(told, 12) == place.END
    assert place.innermost(told, 12) == ""


def test_another_thread_sees_where_the_main_thread_waits():
    look, seen = place.Place(), []
    thread = threading.Thread(target=lambda: seen.append(look()))
    thread.start()
    thread.join()
    look.close()
    assert re.fullmatch(r"\w+\.py:\d+ in \w+", seen[0][0]) and seen[0][1] == ""


def test_while_its_failure_is_reported_a_program_is_where_it_was(monkeypatch):
    look = place.Place()
    before = look()
    monkeypatch.setattr(
        place,
        "_frames",
        lambda told, thread: iter(
            [
                (f"{PACKAGE}/runtime/records.py", "58", "failed"),
                (f"{PACKAGE}/start.py", "133", "_fail"),
                ("<frozen runpy>", "88", "_run_code"),
            ]
        ),
    )
    assert look() == before != ("", "")
    look.close()


def test_at_the_end_a_living_rank_is_waited_for_but_not_for_ever(waiting, peer, monkeypatch):
    pages = page(1, peer.pid), page(2, os.getpid(), calls=1)
    assert isinstance(waiting(*pages), Timeout)
    waiting.watch.be_patient()
    assert waiting(*pages) is None
    now = watch.run_clock.now()
    monkeypatch.setattr(watch.run_clock, "now", lambda: now + watch.EXCUSED + 1)
    assert isinstance(waiting(*pages), Timeout)
