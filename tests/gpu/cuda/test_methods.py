"""Compressors, synchronizers and torch.distributed on a GPU. Never run on one."""

import pytest
import torch
import torch.distributed as dist

pytest.register_assert_rewrite("device_backend", "device_methods")
from device_backend import *  # noqa: E402, F403
from device_backend import computed_late  # noqa: E402
from device_methods import (  # noqa: E402
    DDP_METHODS,
    METHODS,
    assert_trains_as_on_the_cpu,
    with_ddp,
    with_optimizer,
)

pytestmark = pytest.mark.mpi(min_size=2)
ON_EACH_TRANSPORT = ("int8", "int4", "gossip+int8")


def cases(names, others=()):
    marks = dict.fromkeys(ON_EACH_TRANSPORT, pytest.mark.each_transport)
    return [pytest.param(name, marks=marks.get(name, others)) for name in names]


@pytest.mark.parametrize("name", cases(METHODS))
def test_a_method_trains_as_on_the_cpu(comm, device, name):
    assert_trains_as_on_the_cpu(comm, device, with_optimizer, name)


@pytest.mark.ddp_hook
@pytest.mark.parametrize("name", cases(DDP_METHODS, others=pytest.mark.rare))
def test_the_ddp_hook_trains_as_on_the_cpu(comm, device, group, name):
    assert_trains_as_on_the_cpu(comm, device, with_ddp, name)


def test_a_callback_runs_on_the_stream_that_attached_it(comm, device, group):
    def callback(future):
        return torch.cuda.current_stream(), future.value()[0] + 1

    with torch.cuda.stream(stream := torch.cuda.Stream()):
        work = dist.all_reduce(computed_late(device, 1.0), async_op=True)
        used, result = work.get_future().then(callback).wait()
        assert used == stream and device.read(result).tolist() == [comm.size + 1] * 4
