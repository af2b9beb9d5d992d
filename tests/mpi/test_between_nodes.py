"""Every step within a node, rounds between nodes: by us, and by DDP within and us between.

The ranks pretend to be on two nodes. gloo stands where a cluster of GPUs has NCCL.
"""

import functools

import pytest

torch = pytest.importorskip("torch")
import mpitrain as mt  # noqa: E402
from mpitrain.cli.bench import peers  # noqa: E402
from mpitrain.comm.communicator import Communicator  # noqa: E402
from mpitrain.optim.optimizer import DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.mpi(min_size=2)


@functools.cache
def on_nodes(comm):
    nodes = tuple(2 * rank // comm.size for rank in range(comm.size))
    return Communicator(comm.mpi, comm.engine, nodes, timeout=60, name="two pretended nodes")


def trained(comm, wrapped, synchronizer):
    """Return the parameters after 7 steps and, once all have met, in the end."""
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(16, 24), torch.nn.Tanh(), torch.nn.Linear(24, 4))
    net.double()
    model = wrapped(net)
    opt = DistributedOptimizer(
        torch.optim.AdamW(net.parameters(), lr=0.01), net, comm, synchronizer=synchronizer
    )
    for step in range(7):
        draw = torch.Generator().manual_seed(97 * step + comm.rank)
        opt.zero_grad()
        model(torch.randn(8, 16, generator=draw, dtype=torch.float64)).square().mean().backward()
        opt.step()
    before = torch.nn.utils.parameters_to_vector(net.parameters()).detach().clone()
    opt.synchronize()
    return before, torch.nn.utils.parameters_to_vector(net.parameters()).detach().clone()


def test_ddp_within_a_node_and_rounds_between_are_ours_within_and_between(comm):
    comm = on_nodes(comm)
    ours = trained(comm, lambda net: net, mt.DiLoCo(every=3, between="nodes"))
    dist = peers.gloo_group(comm)
    groups = [
        dist.new_group([rank for rank in range(comm.size) if comm.nodes[rank] == node])
        for node in range(2)
    ]
    theirs = trained(
        comm,
        lambda net: torch.nn.parallel.DistributedDataParallel(net, process_group=groups[comm.node]),
        mt.DiLoCo(every=3),
    )
    peers.end(comm)
    for mine, other in zip(ours, theirs, strict=True):
        torch.testing.assert_close(mine, other, rtol=0, atol=1e-12)
    before, after = comm.all_gather(ours[0]), comm.all_gather(ours[1])
    assert all(torch.equal(row, after[0]) for row in after)
    assert not torch.equal(before[0], before[-1])
    assert all(
        torch.equal(row, before[comm.nodes.index(node)])
        for row, node in zip(before, comm.nodes, strict=True)
    )
