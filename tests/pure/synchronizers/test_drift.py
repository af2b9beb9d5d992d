"""`traffic.drift` against its formula, also where it is estimated from a sample."""

import pytest
import torch

import mpitrain as mt
from mpitrain.comm.threaded import run


@pytest.mark.parametrize("count, tolerance", [(1000, 1e-5), (1 << 20, 0.01)])
def test_drift_is_the_distance_from_the_mean_delta(count, tolerance):
    noise = torch.randn(count, generator=torch.Generator().manual_seed(0))
    noise *= torch.linspace(0, 1, count)  # the first elements alone would be a poor sample

    def program(comm):
        net = torch.nn.ParameterList([torch.zeros(count), torch.zeros(count // 2).double()])
        inner = torch.optim.SGD(net.parameters(), lr=1)
        opt = mt.DistributedOptimizer(inner, net, comm, synchronizer=mt.LocalSGD(2))
        net[0].grad = noise * (-1) ** comm.rank
        net[1].grad = torch.ones_like(net[1])
        opt.step()
        opt.step()
        return opt.traffic.drift

    expected = float(noise.double().norm()) / (count // 2) ** 0.5
    assert run(2, program) == pytest.approx([expected] * 2, rel=tolerance)
