"""Debug mode: each call of a lane is compared over the ranks, in a lane beside it (its twin).

Every rank tells its call and where its program makes it, so that a difference needs no further
question: the others may be in later calls by then.
"""

import os
import sys

import numpy

from mpitrain.executors.engine.lane import Operation, Work
from mpitrain.executors.runners.spans import span_of
from mpitrain.executors.watchdog.blame import apart, odd_one
from mpitrain.utils.user_code import is_library

CALL, PLACE = 128, 64  # bytes of what a rank tells


def compare(caller, lane, call):
    """Start comparing `call` over the ranks of `lane`; return what raises if they differ."""
    told = numpy.zeros((caller.size, CALL + PLACE), numpy.uint8)
    for text, start, room in ((call.what, 0, CALL), (_place(sys._getframe(1)), CALL, PLACE)):
        own = text.encode()[:room]
        told[caller.rank, start:start + len(own)] = bytearray(own)
    span = span_of(told, "compare")
    plan = caller.plan("all_gather", span, None, "ring")
    work = caller.engine.submit(lane.twin, Operation(
        Work(caller.engine, lane.twin, f"comparing {call.what}"), plan, span.address, keep=told))

    def check():
        work.wait()
        calls, places = ([bytes(row).rstrip(b"\0").decode(errors="replace") for row in part]
                         for part in (told[:, :CALL], told[:, CALL:]))
        if len(set(calls)) > 1:
            raise apart(*((rank, calls[rank] + places[rank])
                          for rank in odd_one(dict(enumerate(calls)))))
    return check


def _place(frame):
    """Return " at train.py:12", the innermost line of the program itself; '' if it has none."""
    while frame is not None and is_library(frame.f_code.co_filename):
        frame = frame.f_back
    return f" at {os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}" if frame else ""
