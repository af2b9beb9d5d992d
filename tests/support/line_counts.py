"""Counts the lines of Python that a thread executes: a measure of work without a clock."""

import contextlib
import gc
import sys
from collections import Counter
from pathlib import Path

import mpitrain

PACKAGE = str(Path(mpitrain.__file__).parent)


@contextlib.contextmanager
def without_gc():
    """Keep the finalizers of earlier tests' garbage out of a block that is traced."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextlib.contextmanager
def count_lines(folder=PACKAGE):
    """Yield a Counter of (file, line number) below `folder`, filled while the block runs."""
    counts = Counter()

    def on_line(frame, event, _):
        counts[frame.f_code.co_filename, frame.f_lineno] += 1
        return on_line

    def on_call(frame, event, _):
        return on_line if frame.f_code.co_filename.startswith(folder) else None

    before = sys.gettrace()
    with without_gc():
        sys.settrace(on_call)
        try:
            yield counts
        finally:
            sys.settrace(before)


def superlinear(small, large, factor):
    """Return the lines that ran more than twice `factor` times as often in `large`."""
    return {
        line: (small[line], count)
        for line, count in large.items()
        if count > 2 * factor * (small[line] + 10)  # 10: a line may just be missed in `small`
    }
