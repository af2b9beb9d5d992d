"""The pages on compressors, local SGD and stragglers compute what plain torch does."""

import ast
import copy
import math
import re

import pytest
import torch
from pages import DOCS, blocks
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector

pytestmark = pytest.mark.long


def new_model(activation=torch.nn.Tanh):
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(64, 256), activation(), torch.nn.Linear(256, 1))


def flat(model):
    return parameters_to_vector(model.parameters()).detach()


def batches(steps):
    """Return the batches of the pages' programs, indexed by step and rank."""
    streams = [torch.Generator().manual_seed(rank) for rank in range(2)]
    return [[torch.randn(32, 64, generator=each) for each in streams] for _ in range(steps)]


def gradients(model, x):
    loss = mse_loss(model(x), x.mean(dim=1, keepdim=True))
    return torch.autograd.grad(loss, list(model.parameters()))


@torch.no_grad()
def descend(model, grads, lr):
    for param, grad in zip(model.parameters(), grads, strict=True):
        param.sub_(grad, alpha=lr)


def dense_sgd():
    model = new_model()
    for pair in batches(100):
        descend(model, gradients(model, torch.cat(pair)), 0.05)
    return flat(model)


def program(page, name):
    """Return a file of a page as it is first shown."""
    return next(block.text for block in blocks(page) if block.file_name == name)


def edited(source, old, new):
    assert source.count(old) == 1
    return source.replace(old, new)


def assert_both_ranks_have(run, expected):
    assert torch.equal(*run.weights)
    torch.testing.assert_close(run.weights[0], expected)


@pytest.mark.parametrize(
    ("number", "precision"),
    # Int16 has one scale for a message, whose largest value is about 10 times the usual one.
    [(0, 1 / 127), (1, 1e-5), (3, 1 / 256), (4, 10 / 32767)],
    ids=["int8", "dense", "by name", "own"],
)
def test_compressed_training_follows_plain_torch_within_its_precision(manual, number, precision):
    run, expected = manual.follow("compressors.md").runs[number], dense_sgd()
    assert torch.equal(*run.weights)
    assert (run.weights[0] - expected).norm() < precision * (expected - flat(new_model())).norm()


def test_top_k_is_the_error_feedback_of_the_page(manual):
    model = new_model()
    residuals = [[torch.zeros_like(param) for param in model.parameters()] for _ in range(2)]

    def message(gradient, residual):
        if gradient.dim() == 1:  # a bias stays dense
            return gradient
        value = (gradient + residual).flatten()
        largest = value.abs().topk(math.ceil(0.05 * len(value))).indices
        sent = torch.zeros_like(value).index_copy(0, largest, value[largest])
        residual.copy_((value - sent).view_as(residual))
        return sent.view_as(gradient)

    for pair in batches(100):
        sent = [map(message, gradients(model, pair[rank]), residuals[rank]) for rank in range(2)]
        descend(model, [(a + b) / 2 for a, b in zip(*sent, strict=True)], 0.05)

    weights = manual.follow("compressors.md").runs[2].weights
    # Rounding can swap two values of nearly equal size, which delays one of them.
    assert (weights[0] - flat(model)).norm() < (weights[0] - dense_sgd()).norm() / 4


def test_beside_a_huge_input_int8_keeps_the_other_gradients(manual):
    run = manual.run("""
import torch, mpitrain as mt
mt.init()
model = torch.nn.Linear(256, 1, bias=False)
sgd = torch.optim.SGD(model.parameters())
optimizer = mt.DistributedOptimizer(sgd, model, compressor="int8")
model(torch.tensor([300.0] + [1.0] * 255)).backward()
print((model.weight.grad[0, 1:] - 1).abs().max().item() < 0.14)
""")
    assert run.output == "[0] True\n[1] True\n"


def diloco(lr, momentum):
    """Return the weights after ten rounds of ten steps, with torch's SGD as outer optimizer."""
    model, data = new_model(), batches(100)
    outer = torch.optim.SGD(model.parameters(), lr, momentum, nesterov=momentum > 0)
    for first in range(0, 100, 10):
        replicas = [copy.deepcopy(model) for _ in range(2)]
        for pair in data[first : first + 10]:
            for replica, x in zip(replicas, pair, strict=True):
                descend(replica, gradients(replica, x), 0.05)
        for anchor, a, b in zip(*(m.parameters() for m in (model, *replicas)), strict=True):
            anchor.grad = (anchor - (a + b) / 2).detach()
        outer.step()
    return flat(model)


def test_local_sgd_is_the_mean_of_replicas_in_plain_torch(manual):
    assert_both_ranks_have(manual.follow("local-sgd.md").runs[0], diloco(lr=1, momentum=0))


def test_diloco_is_an_outer_nesterov_step_in_plain_torch(manual):
    assert_both_ranks_have(manual.follow("local-sgd.md").runs[1], diloco(lr=1, momentum=0.3))


def test_one_node_as_a_replica_is_dense_training(manual):
    page = manual.follow("local-sgd.md")  # its last change of train.py is between="nodes"
    assert_both_ranks_have(manual.run((page.folder / "train.py").read_text()), dense_sgd())


def test_lean_diloco_learns_nearly_as_much_as_plain_torch(manual):
    def loss_of(x):
        return mse_loss(model(x), x[:, :1].abs() + x[:, 1:2])

    model = new_model(torch.nn.ReLU)
    held_out = torch.randn(1024, 64)
    adamw = torch.optim.AdamW(model.parameters(), lr=1e-3)
    dense = []
    for pair in batches(200):
        adamw.zero_grad()
        loss_of(torch.cat(pair)).backward()
        adamw.step()
        dense.append(loss_of(held_out).item())

    run = manual.follow("local-sgd.md").runs[2]
    lean = float(re.search(r"step 200: held-out loss (.*)", run.output)[1])
    assert lean < dense[150]
    assert f"ends at {dense[-1]:.2f}" in (DOCS / "local-sgd.md").read_text()
    assert torch.equal(*run.weights)


def test_the_lean_example_resumes_exactly_and_saves_its_last_weights(manual):
    page = manual.follow("local-sgd.md")
    resumed = manual.run(program("local-sgd.md", "lean.py"), page.folder)
    assert "held-out" not in resumed.output  # it began at step 200
    assert torch.equal(resumed.weights[0], page.runs[2].weights[0])
    saved = parameters_to_vector(torch.load(page.folder / "model.pt").values())
    assert torch.equal(saved, resumed.weights[1])


def test_a_write_within_a_round_counts_once(manual):
    source = (manual.follow("local-sgd.md").folder / "lean.py").read_text()
    source = edited(source, "lr=1e-3", "lr=0.0")
    source = edited(source, "step < 250", "step < 160")
    model = new_model(torch.nn.ReLU)
    model[0].weight.data.clamp_(-0.1, 0.1)

    assert_both_ranks_have(manual.run(source), flat(model))


def test_the_bytes_of_rounds_and_saves_follow_from_their_formats(manual):
    lines = manual.follow("local-sgd.md").runs[4].output.splitlines()
    lean, one_bit = (ast.literal_eval(line[line.index("{") :]) for line in lines)
    model = 4 * 512 * 512 / 1000  # kB; on two ranks, an all-reduce sends as much
    assert lean["round"] == one_bit["round"] == pytest.approx(model / 29, abs=1)
    assert lean["evaluation within a round"] == lean["round"]
    assert one_bit["evaluation within a round"] == round(model)
    assert one_bit["save"] == round(3 * model)  # two moments and the residual
    assert lean["save"] == pytest.approx(model / 4, rel=0.05)  # half of a bfloat16 moment


def test_the_own_synchronizer_resumes_exactly(manual):
    page = manual.follow("local-sgd.md")
    resumed = manual.run(program("local-sgd.md", "train_pull.py"), page.folder)
    assert resumed.output == page.runs[-1].output
    assert torch.equal(resumed.weights[0], page.runs[-1].weights[1])


def test_stale_is_plain_sgd_with_the_gradients_of_the_step_before(manual):
    model, in_flight = new_model(), None
    for pair in batches(60):
        latest = gradients(model, torch.cat(pair))
        if in_flight:
            descend(model, in_flight, 0.02)
        in_flight = latest
    descend(model, in_flight, 0.02)
    assert_both_ranks_have(manual.follow("stragglers.md").runs[2], flat(model))


@pytest.mark.parametrize("number", [0, 1], ids=["backup", "asp"])
def test_with_a_straggler_the_ranks_end_with_one_model_that_has_learned(manual, number):
    run, model = manual.follow("stragglers.md").runs[number], new_model()
    x = torch.randn(1024, 64)
    before = mse_loss(model(x), x.mean(dim=1, keepdim=True))
    torch.nn.utils.vector_to_parameters(run.weights[0], model.parameters())
    assert mse_loss(model(x), x.mean(dim=1, keepdim=True)) < before / 5
    assert torch.equal(*run.weights)


def test_the_scheduler_of_the_straggler_catches_up(manual):
    output = manual.follow("stragglers.md").runs[3].output
    most = max(map(int, re.findall(r"(\d+) batches", output)))
    rates = list(map(float, re.findall(r"learning rate (.*)", output)))
    assert rates == [pytest.approx(0.02 * 0.99**most, abs=1e-5)] * 2
