"""A device whose copies end when the test says so, and an operation that crosses it; no MPI."""

import torch

from mpitrain.executors.devices.crossing import Crossing
from mpitrain.executors.devices.device import Device
from mpitrain.executors.devices.staging import segments
from mpitrain.executors.engine.lane import Operation, Work


class ByHand(Device):
    """A Device that only notes what it is asked for."""

    def __init__(self, ready=True, fails=None):
        self.log, self.events, self.ready, self.fails = [], [], ready, fails

    def host(self, flat):
        return torch.zeros_like(flat)

    def give_back(self, host, after, on_current):
        self.returned = after

    def record(self):
        self.log.append("record")
        return self.event()

    def event(self):
        self.events.append([self.ready])
        return self.events[-1]

    def copy_in(self, flat, host, copies, after):
        self.log.append(f"in {copies[0].device}")
        return self.event()

    def copy_out(self, flat, host, copies, after):
        if self.fails:
            raise RuntimeError(self.fails)
        self.log.append(f"out {copies[0].device}")
        return self.event()

    def ended(self, event):
        return event[0]

    def order(self, event):
        self.log.append("order")


def cross(engine, device, plans, lane=None):
    """Submit an all-reduce of as many segments as there are plans; return its Work."""
    lane = lane or engine.lanes[0]
    flat = torch.zeros(4 * len(plans))
    parts = segments("all_reduce", flat.numel(), 4, 0, 2, nbytes=16)
    work = Work(engine, lane, "test")
    work.crossing = Crossing(work, device, flat, flat, parts)
    work.crossing.fill(
        lambda number, address, _, keep: Operation(work, plans[number], address, keep=keep)
    )
    return engine.submit(lane, work.crossing)
