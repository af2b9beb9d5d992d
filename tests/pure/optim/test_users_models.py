"""Scripted and otherwise unusual modules train, and their exports hold nothing of mpitrain."""

import exports
import pytest
import torch
from torch import nn
from torch.testing import assert_close

import mpitrain as mt
from mpitrain.comm.threaded import run

pytestmark = pytest.mark.filterwarnings("ignore:.torch.jit")  # deprecated, and used
DATA = torch.randn(3, 3, 4, 6, generator=torch.Generator().manual_seed(0))  # step, rank, batch
LOCAL = {"synchronizer": mt.DiLoCo(every=1, lr=1.0, momentum=0.0)}  # equals dense SGD


def block():
    return nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Tanh())


MODELS = {
    "plain": block,
    "scripted": lambda: torch.jit.script(block()),
    "scripted child": lambda: nn.Sequential(torch.jit.script(block()), nn.Linear(6, 6)),
    "graph": lambda: torch.fx.symbolic_trace(block()),
    "parametrized": lambda: nn.utils.parametrizations.weight_norm(nn.Linear(6, 6)),
}
KINDS = [
    pytest.param(kind, marks=exports.needs_torchscript if "scripted" in kind else ())
    for kind in MODELS
]


def seeded(make):
    torch.manual_seed(0)
    return make()


def train(make, options, finish=lambda model, optimizer: optimizer.synchronize()):
    """Return the model and the optimizer of each of three ranks."""
    models = [seeded(make) for _ in range(3)]

    def program(comm):
        model = models[comm.rank]
        sgd = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = mt.DistributedOptimizer(sgd, model, comm, **options)
        for batches in DATA:
            optimizer.zero_grad()
            model(batches[comm.rank]).square().mean().backward()
            optimizer.step()
        finish(model, optimizer)
        return model, optimizer

    return run(3, program, lazy=True)


@pytest.mark.parametrize("options", [{"schedule": "dear"}, LOCAL], ids=["dear", "local"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_model_trains_and_exports_as_in_plain_torch(kind, options):
    plain = seeded(MODELS[kind])
    sgd = torch.optim.SGD(plain.parameters(), 0.1)
    for batches in DATA:
        sgd.zero_grad()
        torch.stack([plain(x) for x in batches]).square().mean().backward()
        sgd.step()
    (model, _alive), *_, (last, _) = train(MODELS[kind], options)
    assert_close([*model.parameters()], [*plain.parameters()])
    assert_close([*model.buffers()], [*last.buffers()], rtol=0, atol=0)
    inputs, ways = (DATA[0, 0],), (exports.deepcopy, exports.pickle, exports.script, exports.trace)
    ways = exports.working(plain.eval(), inputs, ways)
    only_deepcopy = kind == "parametrized" and not exports.HAS_TORCHSCRIPT  # it cannot be pickled
    assert len(ways) >= (1 if only_deepcopy else 2)
    exports.check(model.eval(), inputs, ways)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:the program evaluates")
@pytest.mark.parametrize("export", [exports.strict_export, exports.export])
def test_torch_export_works_within_a_round(export):
    (model, _alive), *_ = train(block, {"synchronizer": "local_sgd"}, lambda *_: None)
    exports.check(model.eval(), (DATA[0, 0],), [export])
    if exports.HAS_TORCHSCRIPT:
        exports.check(model, (DATA[0, 0],), [exports.script])


@pytest.mark.long
def test_the_warning_within_a_round_does_not_break_a_full_graph():
    (model, _alive), *_ = train(block, {"synchronizer": "local_sgd"}, lambda *_: None)
    with pytest.warns(UserWarning, match="evaluates the model of one rank"):
        torch.compile(model.eval(), fullgraph=True, backend="eager")(DATA[0, 0])


class NeedsMode(nn.Sequential):
    def train(self, mode):
        return super().train(mode)


class TakesNoMode(nn.Sequential):
    def train(self):
        return super().train(True)

    def eval(self):
        return super().train(False)


@pytest.mark.parametrize("kind", [NeedsMode, TakesNoMode])
def test_train_may_have_another_signature(kind):
    def evaluate(model, optimizer):
        model.eval()
        with optimizer.averaged_model():
            outputs.append(model(DATA[0, 0]))
        assert not model.training

    outputs = []
    train(lambda: kind(block()), {"synchronizer": "local_sgd"}, evaluate)
    assert torch.equal(outputs[0], outputs[2])
