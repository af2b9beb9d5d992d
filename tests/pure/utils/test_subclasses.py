"""Wrapper subclasses as parameters and optimizer state, with threads as ranks."""

import json
import sys

import pytest
import torch
from checkpoint_ranks import together
from torch import nn
from torch.testing import assert_close
from wrappers import Forwarding, Opaque, Quantized, QuantizedMomentum, Unreadable

import mpitrain as mt
from mpitrain.checkpoint.reading import convert
from mpitrain.checkpoint.reading.opening import open_index
from mpitrain.comm.threaded import run
from mpitrain.errors import Mismatch, UsageError

X = torch.randn(2, 8, 4, 32, generator=torch.Generator().manual_seed(0))


def network(wrap=lambda x: x, seed=0):
    """Its weights have one shape, so that only their addresses tell them apart."""
    net = nn.Sequential(*(nn.Linear(32, 32, bias=False) for _ in range(3)))
    weights = torch.randn(3, 32, 32, generator=torch.Generator().manual_seed(seed)) / 6
    for layer, weight in zip(net, weights, strict=True):
        layer.weight = nn.Parameter(wrap(weight.clone()))
    return net


def with_frozen_base(seed=0, wrap=Quantized.of):
    net = network(seed=seed)
    for layer in net[:2]:
        layer.weight = nn.Parameter(wrap(layer.weight.detach()), requires_grad=False)
    return net


def train(net, optimizer, batches):
    for x in batches:
        optimizer.zero_grad()
        (net(x) - x).square().mean().backward()
        optimizer.step()


def values(net):
    return torch.stack([param.detach() + 0 for param in net.parameters()])


def assert_equal(first, second):
    assert_close(first, second, rtol=0, atol=0)


@pytest.mark.parametrize(
    "method", [mt.LocalSGD(every=4), mt.OneBitDiLoCo(overlap=True), mt.CoCoD(every=4)], ids=repr
)
def test_forwarding_parameters_train_like_plain_ones(method):
    def program(comm, wrap):
        net = network(wrap, seed=comm.rank)
        inner = torch.optim.SGD(net.parameters(), 0.1)
        optimizer = mt.DistributedOptimizer(inner, net, comm, synchronizer=method)
        train(net, optimizer, X[comm.rank, :7])
        with optimizer.averaged_model():
            evaluated = values(net)
        replica = values(net)
        optimizer.synchronize()
        return evaluated, replica, values(net)

    expected = run(2, lambda comm: program(comm, lambda x: x))
    assert_equal(run(2, lambda comm: program(comm, Forwarding)), expected)


@pytest.mark.parametrize("wrap", [Forwarding, Opaque])
def test_wrapped_values_are_saved_as_plain_ones_and_not_as_tied(tmp_path, caplog, wrap):
    path = mt.Checkpoints(tmp_path).save(1, model=network(wrap))
    assert open_index(path).format_version < 5
    for loaded in network(seed=1), network(wrap, seed=1):
        mt.Checkpoints(tmp_path).load(model=loaded)
        assert_equal(values(loaded), values(network()))
    assert "load_state_dict" not in caplog.text


def test_a_shared_run_refuses_quantized_weights(tmp_path):
    def program(comm):
        net, shared = with_frozen_base(), mt.SharedRun(tmp_path, samples=8)
        inner, method = torch.optim.SGD(net[2].parameters()), mt.LocalSGD(every=2, between=shared)
        with pytest.raises(UsageError, match="'0.weight' is a Quantized, but a SharedRun"):
            optimizer = mt.DistributedOptimizer(inner, net, comm, synchronizer=method)
            with shared.join(mt.Sampler(8, 2, comm=comm)):
                train(net, optimizer, X[0, :1])

    run(1, program)


def test_trained_quantized_parameters_are_refused_before_a_warm_up():
    def program(comm):
        net = network(Quantized.of)
        inner, method = torch.optim.SGD(net.parameters(), 0.1), mt.LocalSGD(every=2, start=100)
        with pytest.raises(UsageError, match="is a Quantized.*cannot average quantized codes"):
            mt.DistributedOptimizer(inner, net, comm, synchronizer=method)
        with pytest.raises(UsageError, match="'0.weight' differs.*no mean"):
            mt.average_parameters(network(Quantized.of, seed=comm.rank), comm)

    run(2, program)


def test_quantized_state_is_taken_from_one_rank_and_a_frozen_base_is_broadcast():
    def program(comm):
        net = with_frozen_base(seed=comm.rank)
        inner = QuantizedMomentum(net[2].parameters())
        optimizer = mt.DistributedOptimizer(inner, net, comm, synchronizer=mt.LocalSGD(every=2))
        train(net, optimizer, X[comm.rank, :3])
        before = vars(inner.state[net[2].weight]["momentum"]).copy()
        after = optimizer.full_state_dict()["state"][0]["momentum"]
        return before["codes"], after.codes, before["scale"], after.scale, values(net)

    (codes, _, scale, _, weights), second = run(2, program)
    assert not torch.equal(second[0], codes)
    assert_equal((second[1], second[3], second[4]), (codes, scale, weights))


@pytest.mark.parametrize("blocking", [True, pytest.param(False, marks=pytest.mark.long)])
def test_quantized_weights_and_state_resume_exactly(tmp_path, blocking):
    def start(seed):
        net, teacher = with_frozen_base(seed), with_frozen_base(seed + 2)
        teacher[1].weight = teacher[0].weight
        net.register_buffer("table", Quantized.of(torch.full((2, 2), seed + 1.0)))
        optimizer = QuantizedMomentum(net[2].parameters())
        return {"model": net, "optimizer": optimizer, "state": {"teacher": teacher}}

    def finish(model, optimizer, state):
        train(model, optimizer, X[0, 2:])
        return values(model), values(state["teacher"]), model.table + 0

    def program(comm):
        whole, resumed = start(0), start(1)
        train(whole["model"], whole["optimizer"], X[0, :2])
        with mt.Checkpoints(tmp_path, comm=comm) as checkpoints:
            checkpoints.save(2, **whole, blocking=blocking)
            checkpoints.load(**resumed)
        assert_equal(finish(**resumed), finish(**whole))

    together(2, program)


def test_a_context_that_is_no_plain_data_comes_from_the_program(tmp_path):
    def build(seed):
        return with_frozen_base(seed, lambda x: Quantized.of(x, context=object()))

    mt.Checkpoints(tmp_path).save(1, model=build(0), state={"teacher": build(0)})
    model, teacher = build(1), build(2)
    mt.Checkpoints(tmp_path).load(model=model, state={"teacher": teacher})
    assert_equal([values(model), values(teacher)], [values(build(0))] * 2)


def test_a_quantized_weight_does_not_load_into_a_plain_one(tmp_path):
    mt.Checkpoints(tmp_path).save(1, model=with_frozen_base())
    with pytest.raises(Mismatch, match="Quantized in the checkpoint.*nothing was modified"):
        mt.Checkpoints(tmp_path).load(model=network())


def test_a_load_imports_no_class_that_the_file_names(tmp_path, monkeypatch):
    mt.Checkpoints(tmp_path).save(1, extra={"x": Quantized.of(torch.ones(2))})
    monkeypatch.delitem(sys.modules, "wrappers")
    with pytest.raises(Mismatch, match="wrappers.Quantized, which a load cannot create"):
        mt.Checkpoints(tmp_path).load(extra={})


def test_an_export_has_the_codes_and_scales(tmp_path):
    index = open_index(mt.Checkpoints(tmp_path / "run").save(1, model=(net := with_frozen_base())))
    convert.to_torch(index, tmp_path / "model.pt")
    convert.to_safetensors(index, tmp_path / "model.safetensors")
    state, raw = torch.load(tmp_path / "model.pt"), (tmp_path / "model.safetensors").read_bytes()
    assert_equal(state["1.weight.codes"], net[1].weight.codes)
    assert json.loads(raw[8 : 8 + int.from_bytes(raw[:8], "little")]).keys() > state.keys()


@pytest.mark.parametrize(
    "wrap", [Unreadable, lambda x: Quantized.of(x, context=object())], ids=["opaque", "context"]
)
def test_state_that_a_load_could_not_restore_is_refused_by_the_first_step(tmp_path, wrap):
    net = network()
    optimizer = QuantizedMomentum(net.parameters(), wrap)
    mt.Checkpoints(tmp_path).load(model=net, optimizer=optimizer)
    with pytest.raises(UsageError, match="cannot save the state of QuantizedMomentum"):
        train(net, optimizer, X[0, :1])
