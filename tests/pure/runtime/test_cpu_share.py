"""The CPUs of helper threads and processes, if OpenMP has bound the main thread to one core."""

import ast
import os
import subprocess
import sys

import pytest

from mpitrain.runtime import cpu_binding
from mpitrain.runtime.cpu_binding import Binding
from mpitrain.utils import cpu_share

CPUS = sorted(os.sched_getaffinity(0))[:2]
PROGRAM = """
import os, queue, sys, threading
os.sched_setaffinity(0, map(int, sys.argv[1:]))
import torch
from mpitrain.checkpoint.reading import crew
from mpitrain.checkpoint.storage.removal import Removal
from mpitrain.checkpoint.writing.background import Background
from mpitrain.executors.engine.seat import Seat

counts, both = queue.SimpleQueue(), threading.Barrier(2)

def count(*_):
    torch.ones(1 << 20).sum()  # a parallel kernel, in which OpenMP binds a thread that is new to it
    counts.put(len(os.sched_getaffinity(0)))

found = {"reading threads": crew.spare(1)}
crew.share(range(2), lambda _: (both.wait(30), count()), threads=2)
found["readers"] = min(counts.get(), counts.get())
Removal().run(count)
found["removal"] = counts.get(timeout=30)
work = [count]
seat = Seat(lambda: bool(work), lambda: work.pop()(), lambda: None, background=True)
with seat.lock:
    seat.call()
found["engine"] = counts.get(timeout=30)
seat.close()
writer = Background()
found["writer"] = len(os.sched_getaffinity(writer.start()))
writer.close()
print((len(os.sched_getaffinity(0)), found))
"""


@pytest.mark.skipif(len(CPUS) < 2, reason="needs two cores")
def test_helpers_have_all_cores_and_the_main_thread_stays_bound():
    variables = {"OMP_PROC_BIND": "true", "OMP_PLACES": "threads", "OMP_NUM_THREADS": "2"}
    command = [sys.executable, "-c", PROGRAM, *map(str, CPUS)]
    output = subprocess.check_output(command, env=os.environ | variables, text=True, timeout=120)
    main_thread, helpers = ast.literal_eval(output)
    assert main_thread == 1
    assert helpers == dict.fromkeys(helpers, 2)


def test_helpers_keep_to_the_ranks_share_and_to_a_mask_that_the_program_has_set(monkeypatch):
    monkeypatch.setattr(cpu_share, "_assigned", None)
    monkeypatch.setattr(cpu_share, "_find_places", lambda _: [frozenset({0}), frozenset({1})])
    monkeypatch.setattr(cpu_binding, "_move_threads", lambda share: None)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {1})
    assert cpu_share.find() == {1}
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0})
    assert cpu_share.find() == {0, 1}
    cpu_binding.bind([Binding(frozenset({0, 1}), True, True)] * 2, 0)
    assert cpu_share.find() == {0}
