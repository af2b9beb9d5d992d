"""What ranks hold in common beside the gradients: buffers, parameters, state, a request to stop."""

import copy

import pytest
import torch
from training import BATCH, MLP, adamw, batch, part, sgd, train, usual

from mpitrain.comm.replicas import broadcast_optimizer_state, broadcast_parameters
from mpitrain.optim.optimizer import DistributedOptimizer

pytestmark = pytest.mark.mpi


class Counted(torch.nn.Module):
    """A model with a batch norm, a counter and a table that no state dict holds."""

    def __init__(self):
        super().__init__()
        self.norm = torch.nn.BatchNorm1d(5, dtype=torch.float64)
        self.register_buffer("table", torch.zeros(2), persistent=False)

    def forward(self, x):
        return self.norm(x)


@pytest.mark.parametrize("mode", ["broadcast", "mean", "local"])
def test_buffers_after_a_backward(comm, mode):
    model = Counted()
    opt = DistributedOptimizer(sgd(model.parameters()), model, comm, buffers=mode)
    model.table += comm.rank
    x, _ = batch(comm.size, 0)
    model(part(comm, (x,))[0]).sum().backward()
    opt.step()
    local = [0.1 * x[r * BATCH : (r + 1) * BATCH].mean(0) for r in range(comm.size)]
    expected = {"broadcast": local[0], "mean": sum(local) / comm.size, "local": local[comm.rank]}
    torch.testing.assert_close(model.norm.running_mean, expected[mode], rtol=1e-12, atol=1e-14)
    assert model.norm.num_batches_tracked == 1
    assert (model.table == comm.rank).all()


def test_a_state_dict_is_plain_torch_and_comes_back(comm):
    model, oracle = MLP(), MLP()
    opt = DistributedOptimizer(adamw(model.parameters()), model, comm)
    train(comm, model, opt, usual)
    inner = adamw(oracle.parameters())
    oracle.load_state_dict(model.state_dict())
    inner.load_state_dict(copy.deepcopy(opt.full_state_dict()))
    again = DistributedOptimizer(adamw(oracle.parameters()), oracle, comm)
    again.load_state_dict(inner.state_dict())
    train(comm, model, opt, usual)
    train(comm, oracle, again, usual)
    assert all(
        torch.equal(p, q) for p, q in zip(model.parameters(), oracle.parameters(), strict=True)
    )


def test_broadcast_gives_every_rank_the_parameters_and_the_optimizer_state_of_the_root(comm):
    root = comm.size - 1
    model = MLP(seed=comm.rank)
    opt = adamw(model.parameters())
    if comm.rank == root:
        opt.param_groups[0]["lr"] = 0.25
        usual(model, opt, 0, *batch(1, 0))
    broadcast_parameters(model, comm, root)
    broadcast_optimizer_state(opt, comm, root)
    oracle = MLP(seed=root)
    inner = adamw(oracle.parameters())
    inner.param_groups[0]["lr"] = 0.25
    usual(oracle, inner, 0, *batch(1, 0))
    for p, q in zip(model.parameters(), oracle.parameters(), strict=True):
        assert torch.equal(p, q)
        assert torch.equal(opt.state[p]["exp_avg_sq"], inner.state[q]["exp_avg_sq"])
        assert opt.state[p]["step"] == 1
    assert opt.param_groups[0]["lr"] == 0.25


@pytest.mark.mpi(min_size=2)
def test_a_stop_asked_of_one_rank_is_seen_by_all_at_the_same_step(comm, monkeypatch):
    monkeypatch.delenv("MPITRAIN_RUN_DIR", raising=False)  # a request there would stop later tests
    model = MLP()
    opt = DistributedOptimizer(sgd(model.parameters()), model, comm)
    seen = []
    for step in range(4):
        if step == 2 and comm.rank == comm.size - 1:
            comm.control.stop = True
        usual(model, opt, step, *part(comm, batch(comm.size, step)))
        seen.append(opt.stop_requested)
    comm.control.stop = False
    comm.control.ending.close()  # the first read has installed signal handlers
    assert seen == [False, False, True, True]
