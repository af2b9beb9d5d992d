"""Aware: an operation on device memory that MPI itself reads and writes (CUDA-aware MPI).

The algorithm is the description that host memory has, too: its Plan, round by round. Messages go
from device memory to device memory; folds are queued on a stream of their own. MPI knows no
streams, so a round begins when the folds of the one before it have ended:

    current stream   producer |event                                            |order  consumer
    messages                  `-> round 0              `-> round 1
    folding stream                        `-> fold |event          `-> fold |event

It is used only where the MPI has passed the trial of `cli.transports`. Elsewhere tensors go through
host memory: see `crossing`. Never run on a GPU.
"""

from dataclasses import replace

from mpitrain.executors.devices import device_folds
from mpitrain.executors.devices.crossing import Delivered
from mpitrain.executors.engine.lane import TAGS
from mpitrain.executors.runners.plan import Round


class Aware(Delivered):
    """One entry of a lane, as an Operation: `plan` on `flat`, a flat tensor on `device`."""

    alone = False   # its messages are told apart by their tag

    def __init__(self, work, device, flat, plan):
        super().__init__(work, device)
        self.plan = plan
        self._flat = flat
        self._scratch = flat.new_empty(plan.scratch_nbytes // plan.dtype.itemsize)
        self._address = device.address(flat)
        self._apart = device.address(self._scratch) - self._address
        self._round = 0
        self.event = device.record()  # after which scratch is free, too: torch lends by streams
        if plan.prescale:
            self.event = device.compute(self._scale, (flat,), self.event)

    @property
    def held(self):
        """Whether the next round waits for the device."""
        return self.run is None and self._round < len(self.plan.rounds)

    def start(self, runner):
        """Start the next round; return its Run, none while the folds before it have not ended."""
        if not self.ask(self.device.ended, self.event):
            return []
        lane, tag = self.work.lane, self.work.place % TAGS
        self.run = runner.start(self._messages(), self._address, lane.comm, tag)
        return [self.run]

    def end(self, run):
        """Note that `run`, a round, has ended well, and begin its folds; return whether all has."""
        self.run = None
        folds = self.plan.rounds[self._round].folds
        if folds:
            self.event = self.ask(self.device.compute,
                                  lambda flat, scratch: self._fold(folds, flat, scratch),
                                  (self._flat, self._scratch), self.event)
        self._round += 1
        if self._round < len(self.plan.rounds):
            return False
        self._flat = self._scratch = None
        return True

    def _messages(self):
        """Return a Plan of this round's messages alone, scratch being so far from the buffer."""
        receives, sends, _ = self.plan.rounds[self._round]
        receives = tuple(message._replace(scratch=False, offset=message.offset + self._apart)
                         if message.scratch else message for message in receives)
        name = f"{self.plan.algorithm} on the device ({self._round + 1}/{len(self.plan.rounds)})"
        return replace(self.plan, algorithm=name, rounds=(Round(receives, sends, ()),),
                       prescale=False)

    def _scale(self, flat):
        device_folds.scale(self.plan.dtype, flat, self.plan.size)

    def _fold(self, folds, flat, scratch):
        plan, size = self.plan, self.plan.dtype.itemsize
        for target, count, sources, divide, _ in folds:
            device_folds.fold(plan.op, plan.dtype, flat[target // size:target // size + count],
                              [scratch[source // size:source // size + count]
                               for source in sources], plan.size if divide else None)
