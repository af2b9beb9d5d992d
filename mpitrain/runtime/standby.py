"""A standby rank imports modules and waits for its attempt: see `cli.launcher.standby`."""

import importlib
import signal
from collections.abc import Iterable

from mpitrain.runtime.attempts import Attempt

READY = "mpitrain: standby rank ready"
RELEASE = signal.SIGUSR1


def wait(modules: Iterable[str], attempt: Attempt) -> None:
    """Import `modules`, and return when `attempt` has become the current one."""
    # Blocked before the imports, because the threads that they start inherit the mask.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [RELEASE])
    for name in modules:
        importlib.import_module(name)
    print(READY, flush=True)
    signal.sigwait([RELEASE])
    while attempt.is_superseded():  # the signal was a scheduler's warning to all job steps
        signal.sigwait([RELEASE])
    signal.pthread_sigmask(signal.SIG_SETMASK, before)
