"""Checks which collectives the simulated GPU runs, and when, while the host is ahead of it."""

import ctypes
import threading
import time
from contextlib import contextmanager
from unittest import mock

import torch
import torch.distributed as dist

from mpitrain.comm.group_channel import Channel

LAYERS, WIDTH = 4, 64
BUCKET_BYTES = 4 * WIDTH * WIDTH  # one layer
SECONDS = 30


def layers():
    torch.manual_seed(0)
    linears = (torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))
    return torch.nn.Sequential(*linears).cuda()


class Gate(threading.Event):
    def hold_stream(self, *_):
        """Make the current stream wait until this event is set."""
        self._callback = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(lambda _: self.wait(2 * SECONDS))
        stream = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)
        assert ctypes.CDLL(None).cudaLaunchHostFunc(stream, self._callback, None) == 0


@contextmanager
def gpu_collectives():
    """Yield a list that gets the name, the group and the current stream of each one."""
    calls = []

    def watched(name, original):
        def call(*args, **kwargs):
            if any(torch.is_tensor(x) and x.is_cuda for x in args):
                group = kwargs.get("group") or args[-1]
                calls.append((name, group, torch.cuda.current_stream()))
            return original(*args, **kwargs)

        return call

    names = (x for x in dir(dist) if x.startswith(("all_", "reduce", "broadcast")))
    with mock.patch.multiple(dist, **{x: watched(x, getattr(dist, x)) for x in names}):
        yield calls


def assert_ordered_with_reduce_scatter(calls):
    within = {group for name, group, _ in calls if name.startswith("reduce_scatter")}
    assert within and not any("all_to_all" in name for name, group, _ in calls if group in within)
    assert len({stream for *_, stream in calls}) == 1


def assert_only_the_last_bucket_waits_for_backward(model):
    """The GPU begins backward when the host has ended it, and stops before the last gradient."""
    begin, end, gathered = Gate(), Gate(), []
    x, all_gather = torch.ones(WIDTH, device="cuda"), Channel.all_gather

    def watched(*args, **kwargs):
        work = all_gather(*args, **kwargs)
        work.finish = lambda: gathered.append(torch.cuda.current_stream().record_event())
        return work

    for _ in range(5):  # connects NCCL, settles the buckets, and passes the first drift checks
        model(x).sum().backward()
        model.zero_grad()
    loss, started = model(x).sum(), torch.cuda.Event()
    begin.hold_stream()
    started.record()
    next(model.parameters()).register_hook(end.hold_stream)
    with mock.patch.object(Channel, "all_gather", watched):
        loss.backward()
    assert not started.query(), "the host has waited for the GPU"
    begin.set()
    expected, deadline = len(gathered) // LAYERS * (LAYERS - 1), time.monotonic() + SECONDS
    while (done := sum(event.query() for event in gathered)) < expected:
        assert time.monotonic() < deadline, f"{done} of {len(gathered)} ran during backward"
        time.sleep(0.01)
    end.set()
    torch.cuda.synchronize()
    assert done == expected > 0
