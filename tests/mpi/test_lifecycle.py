"""close(), add_param_group, a second optimizer and lazy modules on real ranks."""

import pytest
import torch
from training import MLP, adamw, assert_close, assert_equal_on_all_ranks, batch, part, sgd, usual

import mpitrain as mt

pytestmark = pytest.mark.mpi


def three_phases(wrap, data):
    """Train the head, add the other layers, change the optimizer, and finish without a wrapper."""
    model = MLP()
    opt = wrap(adamw(model[4].parameters()), model)
    for step in range(9):
        if step == 3:
            opt.add_param_group({"params": list(model.parameters())[:4], "lr": 0.02})
        if step == 6:
            old, opt = opt, wrap(inner := sgd(model.parameters()), model)  # noqa: F841, stays alive
        usual(model, opt, step, *data(step))
    getattr(opt, "close", lambda: None)()
    usual(model, inner, 9, *batch(1, 9))
    return model


@pytest.mark.long
@pytest.mark.parametrize("schedule", ["auto", "priority", "dear"])
def test_changing_groups_and_optimizers_trains_as_one_process(comm, schedule):
    model = three_phases(
        lambda inner, model: mt.DistributedOptimizer(inner, model, comm, schedule),
        lambda step: part(comm, batch(comm.size, step)),
    )
    assert_close(model, three_phases(lambda inner, _: inner, lambda step: batch(comm.size, step)))
    assert_equal_on_all_ranks(comm, model)


@pytest.mark.parametrize("options", [{"compressor": "top_k"}, {"synchronizer": "asp"}], ids=str)
def test_the_channels_of_a_closed_optimizer_serve_the_next(comm, options):
    model, closed, counts = MLP(), [], []
    for _ in range(3):
        with mt.DistributedOptimizer(sgd(model[4].parameters()), model, comm, **options) as opt:
            with opt.join():
                usual(model, opt, 0, *part(comm, batch(comm.size, 0)))
            opt.add_param_group({"params": list(model.parameters())[:4]})
            usual(model, opt, 1, *part(comm, batch(comm.size, 1)))
        closed.append(opt)
        counts.append(len(comm._lanes))
    assert counts == counts[:1] * 3
    assert_equal_on_all_ranks(comm, model)


def lazy(seed):
    torch.manual_seed(seed)
    return torch.nn.Sequential(
        torch.nn.LazyLinear(8), torch.nn.Tanh(), torch.nn.LazyLinear(3)
    ).double()


@pytest.mark.long
def test_lazy_modules_train_and_resume_as_one_process(comm, shared_path):
    oracle = lazy(0)
    plain = adamw(oracle.parameters())
    for step in range(4):
        usual(oracle, plain, step, *batch(comm.size, step))
    with mt.Checkpoints(shared_path, comm=comm) as checkpoints:
        for steps in (range(2), range(2, 4)):
            model = lazy(comm.rank)
            opt = mt.DistributedOptimizer(adamw(model.parameters()), model, comm, "dear")
            if steps.start:
                checkpoints.load(model=model, optimizer=opt)
            for step in steps:
                usual(model, opt, step, *part(comm, batch(comm.size, step)))
            checkpoints.save(steps.stop, model=model, optimizer=opt)
    assert_close(model, oracle)
    assert_equal_on_all_ranks(comm, model)
