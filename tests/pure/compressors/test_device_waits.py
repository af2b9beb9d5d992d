"""Compressors on the fake device: the CPU's results, and how often the host waits for a GPU."""

from types import SimpleNamespace

import fake_device
import pytest
import torch
from fake_device import on_device

from mpitrain.compressors import DGC, TABLE, PowerSGD, RankContext, ResidualBuffer, Segment
from mpitrain.compressors.error_feedback import ErrorFeedback, Spans
from mpitrain.compressors.top_k import select
from tests.pure.compressors.test_compressors import answered, normal

RANKS, STEPS, MATRIX = 3, 2, 24 * 32
OPTIONS = {"power_sgd": PowerSGD(warmup=0), "dgc": DGC(0.02, warmup=0, clip=1.0)}
OPTIONS["threshold"] = TABLE["threshold"](2.0)
OPTIONS["fast_sgd in blocks"] = TABLE["fast_sgd"](0.05, per_block=2)
WAITS = {"threshold": ["nonzero", "__int__"]}  # its message size depends on the values


@pytest.fixture
def fake(monkeypatch):
    device = fake_device.install(monkeypatch)
    device.touch = lambda read, written: None  # there is only one stream
    yield device
    device.close()


def exchanges(compressor, place):
    """Average a bucket of two matrices for some steps; return all averages and residuals."""
    segments = [[Segment(lo, lo + MATRIX, 24) for lo in (0, MATRIX)] for _ in range(RANKS)]
    residuals, results = place(torch.zeros(RANKS, 2 * MATRIX)), []
    for step in range(STEPS):
        values = place(normal(RANKS, 2 * MATRIX, seed=step).mul(4).round().div(4))  # many ties
        previous, residuals, running = residuals, torch.zeros_like(residuals), []
        for rank in range(RANKS):
            ctx, spans = RankContext(rank, RANKS, step), Spans(previous[rank], residuals[rank])
            bucket = compressor, values[rank], spans, segments[rank], ctx
            if hasattr(compressor, "prepare"):
                compressor.prepare(values[rank], segments[rank], ctx)
            running.append(ErrorFeedback().run(compressor.talk, *bucket))
        requests = [next(steps) for steps in running]
        while requests[0] is not None:
            collectives, messages, peers = zip(*requests, strict=True)
            answers = answered(collectives[0], messages, peers)[1]
            requests = [resume(*pair) for pair in zip(running, answers, strict=True)]
        results += [values, residuals]
    return torch.stack(results)


def resume(steps, answer):
    try:
        return steps.send(answer.clone())
    except StopIteration:
        return None


@pytest.mark.long
@pytest.mark.parametrize("name", {**TABLE, **OPTIONS})
def test_a_compressor_has_the_bits_of_the_cpu_without_waiting_for_the_device(fake, name):
    compressor = OPTIONS.get(name) or TABLE[name]()
    results = exchanges(compressor, on_device)
    assert sorted(fake.waits) == sorted(WAITS.get(name, []) * RANKS * STEPS)
    expected = exchanges(compressor, torch.clone)
    assert torch.equal(results.cpu().view(torch.int32), expected.view(torch.int32))


@pytest.mark.parametrize("place", [on_device, torch.Tensor.double])
@pytest.mark.parametrize("count", [1, 2, 4, 6, 8])
def test_ties_go_to_the_lower_index(fake, place, count):
    values = place(torch.tensor([0, -2, 3, 2, torch.nan, 0, 2, -torch.inf]))
    largest = torch.empty(count, device=values.device)
    indices = torch.empty(count, dtype=torch.int32, device=values.device)
    select(values, largest, indices, None)
    assert indices.tolist() == sorted([4, 7, 2, 1, 3, 6, 0, 5][:count])


@pytest.mark.parametrize("value", [0.0, torch.nan, torch.inf])
def test_power_sgd_replaces_a_useless_factor_without_waiting(fake, value):
    matrix, ctx = normal(24, 32), RankContext(0, 2, 5)
    fresh = PowerSGD()._initial_q(Segment(0, MATRIX, 24), matrix, ctx)
    for place in (on_device, torch.clone):
        segment = Segment(0, MATRIX, 24, {"factor": place(torch.full((32, 2), value))})
        q = PowerSGD()._initial_q(segment, place(matrix), ctx)
        assert not fake.waits and torch.equal(q.cpu(), fresh)
        fake.waits.clear()


@pytest.mark.parametrize("first_pass, expected", [(2.0, 2.0), (torch.inf, 0.0)])
def test_a_second_pass_continues_a_finite_residual_without_waiting(fake, first_pass, expected):
    flat, buffer = on_device(torch.ones(4)), ResidualBuffer(lambda kind: True)
    layout = SimpleNamespace(flats={"kind": flat}, kinds=[], slots=[])
    buffer.begin(layout, adds=False)
    buffer.spans("kind", flat)[1].fill_(first_pass)
    buffer.begin(layout, adds=True)
    previous, _ = buffer.spans("kind", flat)
    assert not fake.waits and previous.tolist() == [expected] * 4


def test_the_fake_counts_what_waits_on_a_gpu(fake):
    x, index = on_device(torch.ones(4)), on_device(torch.tensor([1]))
    x[index], x[:2] = x[index] + 1, 0
    assert not fake.waits
    x[index] = 0
    assert x[x > 0].sum() and x.cpu().any()
    assert fake.waits == ["__setitem__", "__getitem__", "__bool__", "to"]
