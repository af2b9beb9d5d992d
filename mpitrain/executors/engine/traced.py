"""What the engine tells the trace: each operation's way through its lane, and each wait for one.

Queue: from its submission to its start. Transfer: to its end, as the driver saw it. Wait: a thread
of the program had nothing else to do. `place` is the operation's number in its lane, the same on
all ranks, so that the spans of one operation can be found on all of them.
"""

from mpitrain import trace


def ended(operation, now):
    """Record queue and transfer of an operation that was submitted while the trace was on."""
    work, plan = operation.work, operation.plan
    lane = work.lane
    trace.pending(work.what, operation.queued, operation.begun, f"{lane.name}: queue", work.place)
    trace.add(work.what, operation.begun, now, f"{lane.name}: {work.place % lane.window}",
              lane=lane.name, place=work.place, call=work.call,
              algorithm=plan.algorithm if plan is not None else "library")


def waited(work, begun, now):
    """Record that this thread has waited for `work`, unless it is a background thread of ours."""
    if trace.in_background():
        return
    trace.add("wait", begun, now, what=work.what, lane=work.lane.name, place=work.place)
