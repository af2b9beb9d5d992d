"""A distributed optimizer inside DDP is named with the remedy, and sound combinations are not."""

import contextlib
import copy
import pickle
import warnings

import pytest
import torch
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.nn.parallel import DistributedDataParallel as DDP

import mpitrain as mt
import mpitrain.horovod as hvd
from mpitrain.cli.bench import peers
from mpitrain.errors import UsageError
from mpitrain.optim import double_reduction

pytestmark = pytest.mark.mpi(min_size=2)
REMEDY = "register_compression.*register_synchronizer.*mpitrain.transformers.*docs/ddp.md"


@pytest.fixture(scope="module", autouse=True)
def dist(comm):
    hvd.init()
    yield peers.gloo_group(comm)
    peers.end(comm)


def net():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def local_sgd(model):
    return mt.DistributedOptimizer(sgd(model), model, synchronizer=mt.LocalSGD(every=2))


def train(called, optimizer, ranks):
    """Take four steps on the data of `ranks`; return the warnings about DDP."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for step in range(4):
            x = torch.cat([torch.full((1, 4), (1 + step + 5 * rank) / 10) for rank in ranks])
            optimizer.zero_grad()
            (called(x) - 1).square().mean().backward()
            optimizer.step()
    return [str(w.message) for w in caught if "both reduce" in str(w.message)]


def has_detector_hooks(model):
    hooks = (hook for module in model.modules() for hook in module._forward_pre_hooks.values())
    return any("DoubleReduction" in repr(getattr(hook, "_function", "")) for hook in hooks)


@pytest.mark.parametrize("order", ["passed", "earlier", "later", "after steps"])
def test_gradients_that_ddp_would_replace_by_zeros_are_refused(comm, order):
    model = net()
    if order in ("passed", "earlier"):
        ddp = DDP(model)
        double_reduction._wrappers.clear()  # as if it were older than every optimizer
    optimizer = mt.DistributedOptimizer(sgd(model), ddp if order == "passed" else model)
    if order == "after steps":
        assert train(model, optimizer, [comm.rank]) == [] and not has_detector_hooks(model)
    if order in ("later", "after steps"):
        ddp = DDP(model)
    with pytest.raises(UsageError, match=f"zeros from the second step.*{REMEDY}"):
        ddp(torch.ones(1, 4))
    optimizer.close()
    assert not has_detector_hooks(ddp)


@pytest.mark.long
def test_a_wrapper_around_a_compiled_model_is_found():
    model = net()
    ddp = DDP(torch.compile(model, backend="eager"))
    double_reduction._wrappers.clear()
    with mt.DistributedOptimizer(sgd(model), model) as optimizer:
        ddp(torch.ones(1, 4)).sum().backward()
        optimizer.step()
        with pytest.raises(UsageError, match=REMEDY):
            ddp(torch.ones(1, 4))


@pytest.mark.parametrize("case", ["accumulation", "diverge", "view of its bucket"])
def test_what_would_crash_or_diverge_is_refused_with_its_cause(case):
    model = net()
    ddp = DDP(model, find_unused_parameters=True, gradient_as_bucket_view="view" in case)
    with mt.DistributedOptimizer(sgd(model), model):
        if case == "diverge":
            ddp.register_comm_hook(None, noop_hook)
        if case == "accumulation":
            with ddp.no_sync():
                ddp(torch.ones(1, 4)).sum().backward()
        with pytest.raises(UsageError, match=f"{case}.*{REMEDY}"):
            ddp(torch.ones(1, 4))


@pytest.mark.parametrize("kind", ["unused parameters", "local steps", "horovod"])
def test_a_correct_but_wasteful_combination_warns_once_and_reports_no_saving(comm, kind):
    model, alone = net(), net()
    ddp = DDP(model, find_unused_parameters=kind == "unused parameters")
    if kind == "horovod":
        optimizer = hvd.DistributedOptimizer(sgd(model))
    else:
        optimizer = (
            local_sgd(model) if "local" in kind else mt.DistributedOptimizer(sgd(model), ddp)
        )
    said = train(ddp, optimizer, [comm.rank])
    train(alone, sgd(alone), range(comm.size))
    assert ["mt.register_compression" in text for text in said] == [True] * (comm.rank == 0)
    assert not has_detector_hooks(ddp)
    torch.testing.assert_close(list(model.parameters()), list(alone.parameters()))
    if kind != "horovod":
        optimizer.close()
        share = optimizer.traffic.sent / optimizer.traffic.dense
        assert 1.5 <= share < 2 if "local" in kind else share == pytest.approx(2, rel=0.01)


@pytest.mark.parametrize("case", ["node", "noop hook", "no_sync", "unused wrapper", "other model"])
def test_ddp_that_does_not_repeat_the_reduction_gets_no_warning(comm, dist, case):
    nodes = [list(range(comm.size - 1)), [comm.size - 1]] if case == "node" else []
    groups = [dist.new_group(ranks) for ranks in nodes]
    model = net()
    group = groups[comm.rank == comm.size - 1] if groups else None
    ddp = DDP(net() if case == "other model" else model, process_group=group)
    if case == "noop hook":
        ddp.register_comm_hook(None, noop_hook)
    called = {"unused wrapper": model, "other model": lambda x: model(x) + ddp(x)}.get(case, ddp)
    with local_sgd(model) as optimizer:
        assert len(pickle.loads(pickle.dumps(copy.deepcopy(model)))) == 3
        with ddp.no_sync() if case == "no_sync" else contextlib.nullcontext():
            assert train(called, optimizer, [comm.rank]) == []
    assert optimizer.traffic.sent < optimizer.traffic.dense
