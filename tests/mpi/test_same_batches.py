"""A loader that is not divided is refused on all ranks; programs that only look like it are not."""

import pickle
import warnings

import pytest
import torch
from torch import nn

import mpitrain as mt

pytestmark = [pytest.mark.mpi(min_size=2), pytest.mark.filterwarnings("error")]
REFUSAL = r"same batches: divide the data.*allow\('same_batches'\)"


@pytest.fixture(autouse=True)
def no_sampler(monkeypatch):
    monkeypatch.setattr("mpitrain.data.checks.dividing_samplers", {})  # of other tests


def data(*seeds):
    return torch.randn(4, 8, generator=torch.Generator().manual_seed(hash(seeds) % 1000))


def train(loss_of, seed=0, dropout=0.0, wrap=lambda model: model, steps=16, **options):
    """`loss_of(model, step)` is the program's forward."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Dropout(dropout), nn.Linear(8, 8), nn.Dropout(dropout))
    forward, sgd = wrap(model), torch.optim.SGD(model.parameters(), 0.01)
    with mt.DistributedOptimizer(sgd, model, **options) as optimizer:
        torch.manual_seed(seed)
        for step in range(steps):
            optimizer.zero_grad()
            loss_of(forward, step).backward()
            optimizer.step()


def undivided(model, step):
    return model(data(step)).square().mean()


@pytest.mark.odd_ranks
@pytest.mark.parametrize("dropout, seeds_differ", [(0.0, False), (0.5, False), (0.5, True)])
def test_an_undivided_loader_is_refused_also_with_dropout(comm, dropout, seeds_differ):
    with pytest.raises(mt.errors.UsageError, match=REFUSAL):
        train(undivided, comm.rank * seeds_differ, dropout)
    mt.allow("same_batches")
    train(undivided, comm.rank * seeds_differ, dropout)


def test_it_is_refused_with_local_steps_and_with_keyword_arguments(comm):
    with pytest.raises(mt.errors.UsageError, match=REFUSAL):
        train(undivided, comm.rank, 0.5, synchronizer=mt.LocalSGD(every=4))
    with pytest.raises(mt.errors.UsageError, match=REFUSAL):
        train(lambda model, step: model[1](input=data(step)).square().mean())


def test_programs_that_resemble_it_train(comm):
    def own_targets(model, step):
        return (model(data(step)) - data(step, comm.rank)).square().mean()

    def warm_up(model, step):
        return model(data(step, comm.rank * (step >= 10))).square().mean()

    def gan(model, step, critic=nn.Identity()):  # noqa: B008
        critic(data(step, comm.rank))
        return undivided(model, step)

    def per_sample(model, step):
        return torch.vmap(model)(data(step, comm.rank)).square().mean()

    train(lambda model, step: undivided(model, 0), comm.rank, 0.5)  # a benchmark
    train(lambda model, step: undivided(model, 0))
    train(lambda model, step: 0 * undivided(model, step))
    train(own_targets, comm.rank)
    train(own_targets, 0, 0.5)
    for loss_of in warm_up, gan, per_sample:
        train(loss_of)


def test_only_a_sampler_that_serves_training_ends_the_check():
    sampler = mt.Sampler(640, 2, drop_last=False)
    with pytest.raises(mt.errors.UsageError, match=REFUSAL):
        train(undivided)
    batches = iter(sampler)
    train(lambda model, step: next(batches) and undivided(model, step))


def test_a_request_that_only_the_launcher_has_comes_before_the_refusal(monkeypatch, tmp_path):
    (tmp_path / "stop").touch()
    monkeypatch.setattr("mpitrain.runtime.launch.launched", lambda: str(tmp_path))
    train(undivided)


def test_the_check_leaves_nothing_in_the_model_or_the_process(comm):
    def saving(model, step):
        assert b"mpitrain" not in pickle.dumps(model)
        return model(data(step, comm.rank)).sum()

    filters = list(warnings.filters)
    for steps in 10, 16:
        train(saving, steps=steps)
        assert not torch.nn.modules.module._global_forward_pre_hooks
        assert warnings.filters == filters


@pytest.mark.long
def test_a_compiled_model_is_checked_and_compiled_once(comm):
    graphs = []

    def wrap(model):
        return torch.compile(model, backend=lambda x, _: graphs.append(x) or x, fullgraph=True)

    torch.compiler.reset()
    with pytest.raises(mt.errors.UsageError, match=REFUSAL):
        train(undivided, comm.rank, 0.5, wrap)
    assert len(graphs) == 1
