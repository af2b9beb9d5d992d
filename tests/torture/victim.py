"""A process that saves small checkpoints and is made to fail: see test_checkpoint_crashes.

It is started with faults.c preloaded and takes cases from standard input, a line of JSON each: a
list of ranks, each a dict of environment variables and of what to save. Every rank is forked off,
so that no case waits for imports; the reply is the list of their exit codes: -9 killed, 0 saved,
1 failed with an error. Ranks that wait for news of one that was killed are told to give up: half an
hour of patience is no part of what is tested, and a short one would run out on a slow disk.
"""

import json
import os
import signal
import sys
import time

sys.path[:0] = json.loads(sys.argv[1])

from mpitrain.checkpoint.format import hdf5  # noqa: E402
from mpitrain.checkpoint.format.layout import Entry, file_name  # noqa: E402
from mpitrain.checkpoint.reading import opening  # noqa: E402
from mpitrain.checkpoint.storage import files  # noqa: E402
from mpitrain.checkpoint.storage.directory import Directory  # noqa: E402
from mpitrain.checkpoint.storage.prune import Pruner  # noqa: E402
from mpitrain.checkpoint.writing import exchange, writer  # noqa: E402
from mpitrain.checkpoint.writing.job import Job  # noqa: E402
from mpitrain.utils import memfile  # noqa: E402

BLOCK = 256
open_direct = files.open_direct  # memory has none: there it is the same way with a plain descriptor
DEAD = 2**22 + 1  # no process has this number


class Clock:
    """The time as `exchange` sees it: once a rank was killed, each look is past all patience."""

    ahead = step = 0.0

    def now(self):
        self.ahead += self.step
        return time.monotonic() + self.ahead

    def run_out(self, *_):
        self.step = 2 * exchange.PATIENCE


def job_of(case):
    """Return the Job of one rank."""
    rank, size, step = case["rank"], case["size"], case["step"]
    entries = [
        Entry("/model/a", "float32", (150,), 4),
        Entry("/model/b", "uint8", (700,), 1),
        Entry("/model/c", "uint8", (70000,), 1),  # large enough to be written directly
        Entry("/rng/torch_cpu", "uint8", (size, 40), 1, "rows"),
    ]
    if rank == 0:
        entries.append(Entry("/documents/model", "text", (), 30, "root"))
    temporary = f".tmp-{os.uname().nodename}@{DEAD}-aa-{file_name(step)}"
    return Job(
        case["directory"],
        temporary,
        file_name(step),
        case["mode"],
        step,
        rank,
        size,
        BLOCK,
        tuple(entries),
    )


def memory_of(job):
    """Return a descriptor of memory with the bytes of this rank's Spans: all equal to the step."""
    memory = memfile.create("state")
    os.write(memory, bytes([job.step]) * job.memory()[1])
    return memory


def save(case):
    """Do one rank's part of a save; return the exit code."""
    os.environ.update(case["environment"])
    job = job_of(case)
    pruner = Pruner(Directory(job.directory), case["keep"]) if job.rank == 0 else None
    return 1 if writer._run(job, memory_of(job), pruner) else 0


def main():
    """Take cases until there are no more."""
    hdf5.h5py.get_config()
    files.open_direct = lambda path: open_direct(path) or os.open(path, os.O_WRONLY)
    opening.Lister = lambda: lambda path, name: hdf5.index(path)  # every rank is a process anyway
    exchange.run_clock = Clock()
    signal.signal(signal.SIGUSR1, exchange.run_clock.run_out)
    for line in sys.stdin:
        children = []
        for case in json.loads(line):
            child = os.fork()
            if child == 0:
                os._exit(save(case))
            children.append(child)
        codes, killed = {}, False
        while len(codes) < len(children):
            child, status = os.waitpid(-1, os.WNOHANG if killed else 0)
            if child:
                codes[child] = os.waitstatus_to_exitcode(status)
                killed = killed or codes[child] < 0
            for other in set(children) - set(codes) if killed else ():
                os.kill(other, signal.SIGUSR1)  # again and again: Python drops one just after fork
                time.sleep(0.01)
        print(json.dumps([codes[child] for child in children]), flush=True)


if __name__ == "__main__":
    main()
