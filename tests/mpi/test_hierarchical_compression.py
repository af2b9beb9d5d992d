"""Compression between pretended nodes, on real ranks, against a formula in plain torch."""

import functools

import fake_device
import pytest
import torch
from device_backend import group  # noqa: F401
from device_methods import trained, with_ddp, with_optimizer

import mpitrain as mt
from mpitrain.comm.communicator import Communicator

pytestmark = [pytest.mark.mpi(min_size=3), pytest.mark.many_ranks, pytest.mark.four_ranks]
SHAPES = (64, 128), (16, 16), (300, 512), (24, 32)


@functools.cache
def on_nodes(comm):
    nodes = tuple(rank % 2 for rank in range(comm.size))
    return Communicator(comm.mpi, comm.engine, nodes, timeout=60, name="two cyclic nodes")


def gradient(rank, step, shape):
    """Return multiples of 60, whose sums and means on up to 5 ranks are exact."""
    generator = torch.Generator().manual_seed(97 * step + rank)
    return 60.0 * torch.randint(-1000, 1000, shape, generator=generator).double()


def test_buckets_of_flat_and_hierarchical_compressors_share_a_pipeline(comm):
    comm = on_nodes(comm)
    net = torch.nn.ParameterList(torch.zeros(shape, dtype=torch.float64) for shape in SHAPES)
    compressor = {"1": mt.RandomK(1.0), "3": mt.TopK(1.0), "*": "bf16"}
    options = {"compressor": compressor, "bucket_bytes": 1 << 10}
    opt = mt.DistributedOptimizer(torch.optim.SGD(net.parameters(), lr=0), net, comm, **options)
    for step in range(3):
        opt.zero_grad()
        sum((p * gradient(comm.rank, step, p.shape)).sum() for p in net).backward()
        for index, param in enumerate(net):
            grads = [gradient(rank, step, param.shape) for rank in range(comm.size)]
            expected = sum(grads) / comm.size
            if index in (0, 2):
                nodes = [(2 * sum(grads[n::2]) / comm.size).bfloat16().double() for n in (0, 1)]
                expected = (sum(nodes) / 2).bfloat16().double()
            torch.testing.assert_close(param.grad, expected, rtol=0, atol=1e-9)
        opt.step()
    assert (opt.traffic.within_node > 0) == (comm.local_size > 1)
    opt.close()


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"compressor": "top_k"}, marks=pytest.mark.long),
        pytest.param({"compressor": "int8"}, marks=pytest.mark.long),
        pytest.param(
            {"compressor": "int8", "synchronizer": mt.DiLoCo(every=3, delay=2)},
            marks=pytest.mark.rare,
        ),
    ],
)
def test_the_ddp_hook_trains_as_the_optimizer_does(comm, group, monkeypatch, options):  # noqa: F811
    nodes = on_nodes(comm)
    monkeypatch.setattr("mpitrain.optim.hooks.ddp.comm_of", lambda group: nodes)
    result = trained(comm, None, with_ddp, options)
    expected = trained(comm, None, with_optimizer, {**options, "comm": nodes})
    torch.testing.assert_close(result, expected, rtol=0, atol=1e-6)
    flat = trained(comm, None, with_optimizer, options)
    assert (result - expected).norm() < 0.1 * (result - flat).norm()


@pytest.mark.rare
@pytest.mark.parametrize("compressor", ["int4", "top_k"])
def test_a_device_trains_as_the_cpu_does(comm, monkeypatch, compressor):
    options = {"compressor": compressor, "comm": on_nodes(comm)}
    device = fake_device.install(monkeypatch, fake_device.FakeDevice(comm.rank))
    try:
        result = trained(comm, device, with_optimizer, options)
    finally:
        device.close()
    torch.testing.assert_close(result, trained(comm, None, with_optimizer, options), rtol=0, atol=0)
