"""Makes full garbage collections rarer while a restarted rank imports its modules.

Importing torch and an optimizer runs five full collections, which free almost nothing and take a
sixth of the time. The young generations are collected as usual.
"""

import gc
import threading

THRESHOLD = 100  # collections of the middle generation before a full one; torch's imports run 60
SECONDS = 60.0


def start(seconds: float = SECONDS) -> threading.Timer:
    """Raise the threshold for `seconds`. Thresholds that the program sets meanwhile are kept."""
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, max(old, THRESHOLD))
    raised = gc.get_threshold()

    def restore() -> None:
        if gc.get_threshold() == raised:
            gc.set_threshold(young, middle, old)

    # Not gc.callbacks: an exception that a signal handler raises inside one of them is lost.
    timer = threading.Timer(seconds, restore)
    timer.daemon = True
    timer.start()
    return timer
