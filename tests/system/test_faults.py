"""One rank misbehaves: the job ends in time, with an answer that names the right rank."""

import json
import os
import random
import re
import signal
import sys
import tempfile
import time
from pathlib import Path

import pytest
from launched import Launch, execute, mpitrain, until

from mpitrain.cli.launcher import command
from mpitrain.runtime import launch as launch_facts

pytestmark = pytest.mark.faults
PROGRAM = Path(__file__).parent / "programs" / "faults.py"
LONG = 300_000  # elements: several chunks of the slots, several segments of a ring


def launch(*arguments):
    """Return (exit code, output, seconds since rank 1 misbehaved) of the program on 3 ranks."""
    with (
        tempfile.TemporaryDirectory() as folder,
        Launch(3, PROGRAM.name, arguments, (), os.environ, Path(folder)) as started,
    ):
        ended = started.finish()
    return ended.code, "\n".join([*ended.output, *ended.errors]), ended.seconds


def last_line(output):
    return output.strip().splitlines()[-1]


# fault: what the last line must say of it. "rank 1" is the culprit in all of them.
ENDS = {
    "kill": r"rank 1 of 3 .*(SIGKILL|exited silently).*last seen: rank 1 .*faults.py",
    "stop": r"not arrived: rank 1.*not heard of for \d+ s",
    "raise": r"rank 1 of 3 .*ValueError: a bad batch",
    "exit": r"rank 1 of 3 .*exit code 3",
    "stuck": r"not arrived: rank 1.*not heard of for \d+ s",
    "busy-stop": r"not arrived: rank 1;.*a long think.*its process is stopped",
    "busy-kill": r"rank 1 of 3 .*(SIGKILL|exited silently).*last seen: rank 1 .*a long think",
}


# In a long call the others wait in another place: tried with a death and with a silence, for what
# else there is comes from the launcher, or was announced, whatever the call.
@pytest.mark.long
@pytest.mark.parametrize(
    "fault, count",
    [
        *(pytest.param(fault, 1000, marks=pytest.mark.each_mpi) for fault in ("kill", "raise")),
        *((fault, 1000) for fault in ("busy-kill", "exit", "stuck", "busy-stop")),
        *((fault, LONG) for fault in ("kill", "stop", "stop-mapped")),
    ],
)
def test_a_lost_rank_ends_the_job_and_is_named(run_launch, tmp_path, fault, count):
    ended = run_launch(3, PROGRAM.name, fault, count)
    assert ended.code != 0
    assert re.search(ENDS[fault.removesuffix("-mapped")], ended.errors[-1]), ended
    assert "is through" not in repr(ended)
    assert ended.seconds < 60  # the deadline of 10 s, an answer, and the end of three processes
    if fault in ("kill", "stuck") and count != LONG:
        why = mpitrain("jobs", "why", tmp_path / "run", code=0).stdout
        for rank in range(3):
            assert re.search(rf"(?m)^rank {rank} on \S+ \(pid \d+\), .*at faults.py:\d+", why), why
        assert fault == "kill" or re.search(r"(?m)^rank 1 .*not heard of for \d+ s", why), why


@pytest.mark.each_mpi
@pytest.mark.long
def test_a_stopped_rank_is_named_in_the_same_words_by_a_warning_and_at_the_deadline(monkeypatch):
    monkeypatch.setenv("MPITRAIN_WARN_AFTER", "2")
    code, output, seconds = launch("stop", 1000)
    assert code != 0 and "is through" not in output and seconds < 60
    assert re.search(ENDS["stop"], last_line(output)), output[-3000:]
    warned = re.findall(
        r"mpitrain: rank (\d): (.*) \(a warning: the call times out after 10 s", output
    )
    ended = re.search(r"Timeout: (.*)", last_line(output))[1]
    assert {rank for rank, _ in warned} == {"0", "2"}, output[-3000:]
    own = dict(warned)[re.search(r"rank (\d) of 3 on \S+ failed", last_line(output))[1]]
    for text in (own, ended):
        assert re.search(
            r"^comm\.all_reduce\(\) at faults.py:\d+ in <module>: not ended after "
            r".* s; not arrived: rank 1; rank 1 on .*faults.py.*is stopped",
            text,
        )
    assert without_seconds(own) == without_seconds(ended)


ABSENT = PROGRAM.with_name("absent.py")


@pytest.mark.long
@pytest.mark.parametrize(
    "absent",
    [
        pytest.param("0", marks=pytest.mark.each_mpi),
        pytest.param("1", marks=pytest.mark.rare),
        "0 2",
    ],
)
def test_the_ranks_that_never_come_to_init_are_named(absent):
    done = mpitrain("launch", "-n", "4", str(ABSENT), "never", *absent.split())
    some = f"ranks {absent}" if len(absent) > 1 else f"rank {absent}"
    expected = f"Timeout: mpitrain.init: {some.replace('0 2', '0, 2')} did not call it within 4 s"
    assert done.returncode != 0
    assert expected in last_line(done.stdout + done.stderr), done


@pytest.mark.each_mpi
@pytest.mark.long
def test_ranks_that_give_up_in_init_end_without_the_launcher_and_without_mpi4pys_finalize():
    library = command.find_mpi()
    chosen = command.local(
        command.own_mpiexec(library),
        library,
        3,
        launch_facts.cores(),
        [sys.executable, str(ABSENT), "never", "1"],
        root=os.geteuid() == 0,
    )
    done = execute(*chosen.argv, environ={**os.environ, **chosen.settings})
    assert done.returncode != 0
    assert "mpitrain.init: rank 1 did not call it within 4 s" in done.stderr


@pytest.mark.long
def test_a_rank_that_comes_while_the_others_ask_for_it_is_let_in():
    done = mpitrain("launch", "-n", "3", str(ABSENT), "asked", "1")
    assert done.returncode == 0, done
    assert done.stdout.count("is in") == 3


def without_seconds(text):
    """Return `text` without durations, of which a young one is not told."""
    return re.sub(r", not heard of for \d+ s", "", re.sub(r"after [\d.]+ s", "", text))


OWN_TIMER = """
import faulthandler, time
import mpitrain as mt
mt.init()
faulthandler.dump_traceback_later(2, exit=True)
time.sleep(20)
"""
HOLDS_THE_GIL = """
import ctypes, os, signal
import mpitrain as mt
mt.init()
libc = ctypes.PyDLL(None)
libc.kill(os.getpid(), signal.SIGABRT), libc.sleep(100)  # one line, whenever the signal arrives
"""


@pytest.mark.long
def test_the_watchdog_leaves_the_timer_of_faulthandler_alone(run_launch, tmp_path):
    """A process has one such timer. Ours would expire in a suspended job, and could crash it."""
    (tmp_path / "train.py").write_text(OWN_TIMER)
    ended = run_launch(1, [str(tmp_path / "train.py")])
    assert "Timeout (0:00:02)!" in "\n".join(ended.errors), ended


@pytest.mark.long
def test_sigabrt_prints_the_stack_of_a_rank_that_holds_the_gil(run_launch, tmp_path):
    (tmp_path / "train.py").write_text(HOLDS_THE_GIL)
    ended = run_launch(1, [str(tmp_path / "train.py")])
    assert 'train.py", line 6' in "\n".join(ended.errors), ended


@pytest.mark.long
@pytest.mark.parametrize(
    "fault, said",
    [
        (
            "skip",
            r"rank 1 of 3 .* has ended its program, and rank \d waits in comm.all_reduce\(\) at ",
        ),
        ("swap", r"broadcast.*all_reduce|all_reduce.*broadcast"),
        ("root", r"broadcast"),
        ("count", r"float32 x 500\b.*float32 x 1000\b|float32 x 1000\b.*float32 x 500\b"),
        ("dtype", r"float64 x 1000.*float32 x 1000|float32 x 1000.*float64 x 1000"),
        ("op", r"all_reduce max.*all_reduce sum|all_reduce sum.*all_reduce max"),
    ],
)
def test_ranks_in_different_calls_are_told_which(fault, said):
    code, output, _ = launch(fault, 1000)
    assert code != 0
    assert "wrong sum" not in output
    assert re.search(said, last_line(output)), output[-3000:]
    assert "Disagreement" in last_line(output) or fault == "root", last_line(output)


@pytest.mark.long
@pytest.mark.parametrize(
    "algorithm",
    [
        pytest.param("ring", marks=pytest.mark.each_mpi),
        "hierarchical",
        *(
            pytest.param(name, marks=pytest.mark.rare)
            for name in ("recursive_doubling", "rabenseifner", "direct", "tree", "double_tree")
        ),
    ],
)
def test_a_shorter_operand_never_passes_for_a_sum(algorithm):
    """MPI calls a message of fewer bytes than awaited a success."""
    code, output, _ = launch("count", 1000, algorithm)
    assert code != 0
    assert "wrong sum" not in output
    assert re.search(
        r"Disagreement.*float32 x (500|1000)\b.*float32 x (500|1000)\b", last_line(output)
    ), output[-3000:]


@pytest.mark.long
@pytest.mark.parametrize("fault", ["count", "dtype", "op"])
def test_debug_compares_before_the_call(fault):
    code, output, seconds = launch(f"{fault}-debug", 1000, "ring")
    assert code != 0
    assert re.search(
        r"rank 0 is in all_reduce sum float32 x 1000 at faults.py:\d+, rank 1 in "
        r"all_reduce .* at faults.py:\d+;",
        last_line(output),
    ), output[-3000:]


@pytest.mark.long
def test_an_announced_absence_outlasts_the_deadline():
    code, output, _ = launch("busy", 1000)
    assert code == 0, output[-3000:]
    assert output.count("is through") == 3


@pytest.mark.long
@pytest.mark.parametrize(
    "algorithm",
    [
        "auto",
        pytest.param("library", marks=pytest.mark.each_mpi),
        "ring",
        *(
            pytest.param(name, marks=pytest.mark.rare)
            for name in ("recursive_doubling", "rabenseifner", "double_tree")
        ),
    ],
)
def test_a_kill_at_a_random_moment_never_hangs_and_never_sums_wrong(algorithm, tmp_path):
    with Launch(3, PROGRAM.name, ["none", LONG, algorithm], (), os.environ, tmp_path) as started:
        until((started.run_dir / "failing").exists)  # the ranks are in their loop of all-reduces
        victim = json.loads((started.run_dir / "rank.1").read_text())["pid"]
        time.sleep(random.Random(algorithm).uniform(0.05, 0.6))
        os.kill(victim, signal.SIGKILL)
        ended = started.finish()
    assert "wrong sum" not in repr(ended)
    assert ended.code != 0
    named = r"rank 1 of 3 .*(SIGKILL|exited silently)|rank 1 .*gone"
    assert re.search(named, ended.errors[-1]), ended
