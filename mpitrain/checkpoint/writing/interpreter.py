"""The command that starts a fresh interpreter which finds the modules that this one finds."""

import contextlib
import json
import signal
import sys
from pathlib import Path

PACKAGES = str(Path(__file__).resolve().parents[3])  # where mpitrain lies


def command(code, *arguments):
    """Return a command that runs `code`; its sys.argv[1:] are the arguments.

    mpitrain is found although a launcher has put the program's folder in the place of its own.
    """
    path = sys.path + [PACKAGES] * (PACKAGES not in sys.path)
    boot = "import sys, json; sys.path[:] = json.loads(sys.argv.pop(1)); " + code
    return [sys.executable, "-c", boot, json.dumps(path), *arguments]


@contextlib.contextmanager
def stop_signals_blocked():
    """Let a new process inherit that: a scheduler signals every process of a job."""
    from mpitrain.runtime.worker_signals import SIGNALS  # would slow the new process's start

    before = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
