"""Checks which all-gathers the simulated GPU runs during backward while the host is ahead of it."""

import ctypes
import threading
import time
from unittest import mock

import torch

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
