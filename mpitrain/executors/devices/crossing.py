"""A Crossing: an operation on device memory, which passes through host memory in segments.

Or through memory of the device that others can map: see `windows`.

Copies in are all begun at the call, behind what the caller's stream was given before. Then, segment
by segment: the copy in has ended, the collective runs on host memory, the copy out begins. So the
copies of one segment overlap the transfer of others, and of other operations of the lane.

The operation has ended, for the lane, when its last transfer has, and copies out have begun unless
they are put off. Who waits for the Work lets its own stream wait for the copies. The host waits for
the transfer, unless the stream can do that, too: see `gates`.

The cut is the description's, see `staging`; who copies is a `device`.
"""

import time
from collections import deque
from math import nan

from mpitrain.errors import Broken, Timeout
from mpitrain.utils import run_clock

POLL = 50e-6  # seconds between two questions whether a copy has ended


class Delivered:
    """What an operation on device memory is to its Work: streams wait for the result, not the host.

    event: of the last that was begun on the device for it.
    """

    single = quick = local = False  # it is driven step by step
    host_driven = True  # whether the host moves the data, and not a kernel
    held_by = "the device"

    def __init__(self, work, device):
        self.work = work    # until it has ended
        self._name = work.lane.name, work.what
        self.begun = self.timed_from = None
        self.queued = None
        self.keep = None    # what else must outlive the transfer
        self.run = None     # what is under way
        self.event = None
        self.device = device

    def order(self):
        """Let the current stream wait for the result."""
        self.ask(self.device.order, self.event)

    def extend(self):
        """Let later waits also wait for the current stream, which has copied the result."""
        self.event = self.ask(self.device.record)

    def arrived(self):
        """Say whether the result is in device memory."""
        return self.ask(self.device.ended, self.event)

    def let_stream_wait(self):
        """Have `order` let the current stream wait for the transfer; return whether it can."""
        return False

    def give_up(self):
        """The engine is broken: let go of streams that wait."""

    def block(self, seconds):
        """Return when the result is in device memory; raise Timeout after `seconds`."""
        deadline = run_clock.now() + seconds
        while not self.arrived():
            if run_clock.now() >= deadline:
                raise Timeout(f"{self._name[1]}: transferred, but the copy to the device has not "
                              "ended; earlier work on its stream is stuck")
            time.sleep(POLL)

    def ask(self, function, *arguments):
        """Call the device; an error of it breaks the engine and says whose it is."""
        try:
            return function(*arguments)
        except Exception as error:
            raise Broken(f"{self._name[0]} lane, {self._name[1]}: the device failed: "
                         f"{type(error).__name__}: {error}") from error

    def leave(self):
        """It has ended for the engine: hold the Work no longer, which holds it.

        Else only the garbage collector would free its events, in any thread: see `gates`.
        """
        self.work = None


class Crossing(Delivered):
    """One entry of a lane, as an Operation, on tensors of a Device.

    source, target: flat tensors on `device`; they are one, but for an all-to-all. segments: of
    `staging`; operations: what is done to each of them in host memory.
    """

    alone = True    # in its lane: its segments share a tag, and slots serve one at a time

    def __init__(self, work, device, source, target, segments):
        super().__init__(work, device)
        self._segments = segments
        self._source, self._target = source, target
        self._hosts = [self._borrow(segment.count) for segment in segments]  # (in, out) of each
        self._produced = device.record()
        self._arrivals = [device.copy_in(source, host_in, segment.inward, self._produced)
                          for segment, (host_in, _) in zip(segments, self._hosts, strict=True)]
        self._operations = ()
        self._next = 0
        self._inner = None  # the operation under way, on segment `_next`
        self._left = []     # (number of a segment, its gate or None) whose copies out were put off
        self._gates = None  # of the segments to come, once a stream waits for them

    def _borrow(self, count):
        """Return the host memory into which a segment is copied, and that from which it returns."""
        host_in = self.device.host(self._source[:count])
        if self._target is self._source:
            return host_in, host_in
        return host_in, self.device.host(self._target[:count])

    def fill(self, make):
        """Let operation i be make(i, address, target address, keep), in host memory."""
        self._operations = [make(i, host_in.data_ptr(), host_out.data_ptr(), (host_in, host_out))
                            for i, (host_in, host_out) in enumerate(self._hosts)]
        return self

    @property
    def plan(self):
        """The plan of the segment under way, or of the last."""
        return self._operations[min(self._next, len(self._operations) - 1)].plan

    @property
    def held(self):
        """Whether the next segment is still being copied from the device, or is at work there."""
        if self._inner is not None:
            return self._inner.held
        return self._next < len(self._segments)

    def start(self, runner):
        """Start what may start; return the Runs, none while the copy in has not ended."""
        if self._inner is None:
            if not self.ask(self.device.ended, self._arrivals[self._next]):
                return []
            self._inner = self._operations[self._next]
        runs = self._inner.start(runner)
        self.run = self._inner.run
        return runs

    def end(self, run):
        """Note that `run` has ended well; return whether that was all."""
        if not self._inner.end(run):
            return False
        self._inner, self.run = None, None
        if self._gates is None:
            self._left.append((self._next, None))
            if self.device.at_hand():
                self._copy_out(self._produced)
        elif self._gates:  # else they were given up
            self.device.open(self._gates.popleft())
        self._next += 1
        if self._next < len(self._segments):
            return False
        if not self.device.keeps(self):
            self._release()
        return True

    # -- who waits -------------------------------------------------------------------------------

    def order(self):
        """Let the current stream wait for the result."""
        self._copy_out(None)
        super().order()
        if self._next == len(self._segments):
            self._release()

    def arrived(self):
        """Say whether the result is in device memory."""
        self._copy_out(None)
        return super().arrived()

    def let_stream_wait(self):
        """Have `order` let the current stream wait for the transfer; return whether it can.

        With the engine's lock, so without a call of the driver.
        """
        if self._gates is None and self.ask(self.device.may_shut):
            coming = range(self._next, len(self._segments))
            self._gates = deque(self.device.shut() for _ in coming)
            self._left.extend(zip(coming, self._gates, strict=True))
        return self._gates is not None

    def give_up(self):
        """The engine is broken: let go of a stream that waits, with numbers that are none."""
        if self._gates and self._target.is_floating_point():
            for _, host_out in self._hosts[self._next:]:
                host_out.fill_(nan)
        while self._gates:
            self.device.open(self._gates.popleft())

    def _copy_out(self, after):
        """Begin the copies out that are left: behind an event, or on the current stream."""
        if self._left and after is None and self.event is not None:
            self.ask(self.device.order, self.event)  # after it, `event` must tell of all copies
        while self._left:
            number, gate = self._left.pop(0)
            host_in, host_out = self._hosts[number]
            if gate is not None:
                self.ask(self.device.enqueue, gate, self._arrivals[-1])
            self.event = self.ask(self.device.copy_out, self._target, host_out,
                                  self._segments[number].outward, after)
            # Behind a gate the transfer may still run, but it ends before the event does.
            for host in (host_in,) if host_out is host_in else (host_in, host_out):
                self.device.give_back(host, self.event, on_current=after is None)

    def leave(self):
        """It has ended for the engine."""
        super().leave()
        self._operations = ()

    def _release(self):
        """Let go of the tensors, once all copies out have begun."""
        self._operations = self._operations[-1:]
        for operation in self._operations:
            operation.keep = None
        self._hosts = self._source = self._target = None
