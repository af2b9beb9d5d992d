"""Imported by multiprocessing's forkserver, to make it survive a stop signal.

DataLoader workers exit when their forkserver dies. It still ends with its last client.
"""

import multiprocessing
import multiprocessing.util
import signal
import sys

from mpitrain.runtime.worker_signals import PROTECTED, SIGNALS


def _unblock_in_child(_: object) -> None:
    if not hasattr(multiprocessing.current_process(), PROTECTED):  # a Pool needs SIGTERM
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)


if any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv):
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    multiprocessing.util.register_after_fork(_unblock_in_child, _unblock_in_child)
