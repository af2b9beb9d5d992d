"""One process lists all checkpoints of a test run. A process for each would import h5py anew."""

import contextlib
import json
import os
import subprocess
import sys
import threading
from unittest import mock

from mpitrain import errors


class Lister:
    """Lists files as `opening` does, in one process for many files; a crash starts another."""

    def __init__(self):
        self.process, self.crashes, self.lock = None, 0, threading.Lock()

    def start(self, path):
        """Do nothing: it starts by itself."""

    def __call__(self, path, name):
        with self.lock:
            return self.listed(path, name)

    def listed(self, path, name):
        if self.process is None:
            code = (
                "import sys, json; sys.path[:] = json.loads(sys.argv[1])\n"
                "import io, resource, time\nfrom mpitrain.checkpoint.reading import opening\n"
                "limits = resource.getrlimit(resource.RLIMIT_CPU)\n"
                "for line in sys.stdin:\n"
                "    resource.setrlimit(resource.RLIMIT_CPU, limits)\n"  # each file gets its own
                "    sys.stdout, out = io.StringIO(), sys.stdout\n"
                "    opening.main(json.loads(line), int(time.process_time()) + opening.SECONDS)\n"
                "    sys.stdout, text = out, sys.stdout.getvalue()\n"
                "    print(text, flush=True)\n"
            )
            self.process = subprocess.Popen(
                [sys.executable, "-c", code, json.dumps(sys.path)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                text=True,
            )
        self.process.stdin.write(json.dumps(os.path.abspath(path)) + "\n")
        self.process.stdin.flush()
        line = self.process.stdout.readline()
        if not line:
            self.close()
            self.crashes += 1
            raise errors.Damaged(f"{name}: the process that listed it died")
        reply = json.loads(line)
        if "errno" in reply:
            raise OSError(reply["errno"], os.strerror(reply["errno"]))
        if "error" in reply:
            raise getattr(errors, reply["error"])(f"{name}: {reply['text']}")
        return reply

    def close(self):
        if self.process is not None:
            self.process.stdin.close()
            self.process.wait()
            self.process.stdout.close()
            self.process = None


@contextlib.contextmanager
def listed_by(lister):
    """Let `lister` list every checkpoint that this process opens."""
    with contextlib.ExitStack() as stack:
        for module in "reading.opening", "checkpoints":
            stack.enter_context(mock.patch(f"mpitrain.checkpoint.{module}.Lister", lambda: lister))
        yield


@contextlib.contextmanager
def one_lister():
    """For a program with many cases."""
    with contextlib.closing(Lister()) as lister, listed_by(lister):
        yield
