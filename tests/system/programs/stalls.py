"""Stalls of a job whose nodes, of two ranks each, are separate page directories.

stalls.py CASE FOLDER; FOLDER holds the page directories.
"""

import collections
import os
import signal
import sys
import threading
import time

import mpitrain as mt
from mpitrain.executors.watchdog import status
from mpitrain.runtime import launch
from mpitrain.runtime.preemption.requests import RequestReader
from mpitrain.utils import node_state

case, folder = sys.argv[1:]
me, run_dir = launch.identity(), os.environ.get("MPITRAIN_RUN_DIR", "")
if case != "count":
    node = f"{folder}/node-{me.rank // 2}"
    status.page_directory = node_state.page_directory = lambda token: node
comm = mt.init(timeout=120)
comm.barrier()

if case == "announce":
    comm.engine.timeout = 4
    if comm.rank == comm.size - 1:
        with comm.announce("reading the data"):
            time.sleep(10)
elif case == "stop":  # the whole node that would analyse
    comm.engine.timeout = 6
    if comm.rank < 2:
        os.kill(os.getpid(), signal.SIGSTOP)
elif case == "deadlock" and comm.rank == 3:
    sys.exit()
elif case == "signal":
    signal.signal(signal.SIGUSR1, lambda *_: (print("got it"), sys.exit()))
    thread = next(one for one in threading.enumerate() if one.name == "mpitrain signals")
    thread._target.__self__._reader = RequestReader(run_dir, me.rank, 0.25)  # on this node
    comm.engine.witness.monitor.nodes = 1000  # other nodes than the first poll too rarely
    print("running")
    while True:
        time.sleep(0.01)
elif case == "count":
    seen = collections.Counter()
    sys.addaudithook(
        lambda event, args: (
            event in ("open", "os.remove", "os.listdir", "os.rename")
            and str(args[0]).startswith(run_dir)
            and seen.update([event])
        )
    )
    began = time.monotonic()
    for _ in range(40):
        time.sleep(0.05)
        comm.control.finish()
    counts = comm.all_gather_object(sum(seen.values()))
    if comm.rank == 0:
        print(sum(counts), time.monotonic() - began)
comm.barrier()
print("through")
