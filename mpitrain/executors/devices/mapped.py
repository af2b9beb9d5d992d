"""Mapped: a collective on windows that the ranks of a node have mapped; nobody sends, all read.

The description is that of `collectives.direct`, where a peer's chunk lies at the same place in its
buffer as in mine. What MPI carries is where each rank's window lies, and then that a rank is ready:

    messages   windows            round 0 read         round 1 read
    device            `-> folds from all  `-> copies from all  `-> the windows may be overwritten

Ranks whose device memory is on several nodes, or cannot be mapped: see `aware` and `crossing`.
"""

from dataclasses import replace
from functools import cache

import numpy

from mpitrain.collectives import TABLE
from mpitrain.executors.devices import device_folds
from mpitrain.executors.devices.crossing import Crossing
from mpitrain.executors.devices.windows import windows_of
from mpitrain.executors.engine.lane import TAGS
from mpitrain.executors.runners.dtypes import DTYPES
from mpitrain.executors.runners.plan import make_plan

RECORD = 128  # bytes that name a window


def between_windows(work, span, parts, rank, size):
    """Return the Crossing that does `parts`, (staging.Segment, Plan) each, on a device's `span`."""
    crossing = Crossing(work, windows_of(span.device), span.owner, span.owner,
                        [segment for segment, _ in parts])
    meeting = _meeting(rank, size)

    def make(number, address, target, windows):
        _, plan = parts[number]
        return Mapped(crossing, windows[0], plan, meeting)
    return crossing.fill(make)


@cache
def _meeting(rank, size):
    """Return the Plan by which all ranks tell each other a RECORD, or only that they are there."""
    plan = make_plan(TABLE["all_gather"]["direct"], rank, size, size * RECORD, DTYPES["uint8"])
    return replace(plan, algorithm="meeting for mapped memory")


class Mapped:
    """What `crossing` does to one segment: `plan` on `flat`, a part of a window."""

    def __init__(self, crossing, flat, plan, meeting):
        self.plan = plan
        self.keep = None
        self.run = None
        self._crossing, self._flat, self._meeting = crossing, flat, meeting
        self._records = numpy.zeros((plan.size, RECORD), numpy.uint8)
        record = self._ask("share", flat)
        self._records[plan.rank, :len(record)] = bytearray(record)
        self._windows = None    # by rank
        self._round = 0
        self._event = None      # of what was begun on the device last
        self._scaled = not plan.prescale

    @property
    def held(self):
        """Whether it waits for the device."""
        return self.run is None and self._flat is not None

    def start(self, runner):
        """Meet the others; return the Run, none while the device has not ended."""
        if not self._scaled:
            self._scaled = True
            self._event = self._ask("compute", self._scale, (self._flat,), None)
        if self._event is not None and not self._ask("ended", self._event):
            return []
        work = self._crossing.work
        self.run = runner.start(self._meeting, self._records.ctypes.data, work.lane.comm,
                                work.place % TAGS)
        return [self.run]

    def end(self, run):
        """All are there: begin the next round; return whether there is none."""
        self.run = None
        if self._windows is None:
            self._windows = [self._flat if rank == self.plan.rank else
                             self._ask("open", record.tobytes(), self._flat)
                             for rank, record in enumerate(self._records)]
        if self._round == len(self.plan.rounds):
            self._flat = self._windows = None
            return True
        steps = self.plan.rounds[self._round]
        self._event = self._ask("compute", lambda mine, *windows: self._read(steps, mine, windows),
                                (self._flat, *self._windows), self._event)
        self._round += 1
        return False

    def _ask(self, name, *arguments):
        return self._crossing.ask(getattr(self._crossing.device, name), *arguments)

    def _scale(self, flat):
        device_folds.scale(self.plan.dtype, flat, self.plan.size)

    def _read(self, steps, mine, windows):
        """Carry out a round: what its messages would bring is read where it lies."""
        plan, size = self.plan, self.plan.dtype.itemsize
        for peer, scratch, offset, nbytes in steps.receives:
            if not scratch:
                there = slice(offset // size, (offset + nbytes) // size)
                mine[there].copy_(windows[peer][there])
        for target, count, sources, divide, _ in steps.folds:
            there = slice(target // size, target // size + count)
            device_folds.fold(plan.op, plan.dtype, mine[there],
                              [windows[_sender(steps, source)][there] for source in sources],
                              plan.size if divide else None)


def _sender(steps, source):
    """Return whose message would lie at byte `source` of the scratch."""
    return next(message.peer for message in steps.receives
                if message.scratch and message.offset <= source < message.offset + message.nbytes)
