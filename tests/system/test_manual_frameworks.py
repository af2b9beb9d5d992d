"""The pages on Transformers and Lightning print what they show, and train as plain torch does."""

import json
import re

import pytest
import torch
from pages import blocks
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector
from torch.testing import assert_close
from torch.utils.data import DistributedSampler

from mpitrain import cli

pytestmark = [pytest.mark.long, pytest.mark.frameworks]

# In ranks that have Transformers imported already. Each trains the whole batch by itself.
PLAIN_TORCH = """
order = torch.randperm(1024, generator=torch.Generator().manual_seed(42))  # Trainer's default seed
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, weight_decay=0)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 40)
for batch in tokens[order].split(16)[:40]:
    optimizer.zero_grad()
    model(batch, labels=batch).loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    scheduler.step()
"""
ACCELERATE = """
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState

import mpitrain as mt

AcceleratorState._reset_state(reset_partial_state=True)  # of an earlier program in these ranks
accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
model = torch.nn.Linear(128, 128)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
torch.manual_seed(accelerator.process_index)

def train():
    for _ in range(3):
        optimizer.zero_grad()
        accelerator.backward(model(torch.randn(8, 128)).square().mean())
        optimizer.step()
    return model.module.weight.detach().clone()

{fragment}
uninterrupted = train()
accelerator.load_state("runs/state")
print(torch.equal(train(), uninterrupted))
"""


def launches(page):
    return [run for run in page.runs if run.weights]


def distance(weights, reference):
    return ((weights - reference).norm() / reference.norm()).item()


def test_trainer_on_two_ranks_has_the_weights_of_plain_torch(manual):
    dense, _, int8, *_ = launches(manual.follow("transformers.md"))
    model_and_data = blocks("transformers.md", "python")[0].text.partition("args = ")[0]
    expected = manual.run(model_and_data + PLAIN_TORCH).weights[0]
    assert distance(dense.weights[0], expected) < 1e-4  # Adam magnifies rounding near zero
    assert 1e-4 < distance(int8.weights[0], expected) < 0.05


def test_the_same_command_resumes_trainer_with_the_same_bits(manual):
    first, resumed, *_ = launches(manual.follow("transformers.md"))
    assert torch.equal(resumed.weights[0], first.weights[0])
    folder = manual.follow("transformers.md").folder / "runs/counting"
    states = [(folder / f"checkpoint-{n}/trainer_state.json").read_text() for n in (20, 40)]
    starts = [json.loads(state)["stateful_callbacks"]["mpitrain"]["start"] for state in states]
    assert starts == [1, 2]  # the second start has not trained the first 20 steps again


def test_lean_diloco_sends_a_hundredth_and_learns_somewhat_less(manual):
    output = launches(manual.follow("transformers.md"))[3].output  # its signs magnify rounding
    assert "sent 0.01 of" in output
    assert 0.8 < float(re.search(r"\] loss (.*)", output)[1]) < 1.1


def test_what_the_callback_has_pruned_stays_pruned(manual):
    head = launches(manual.follow("transformers.md"))[-1].weights[0][-64 * 64 :]
    assert (head == 0).any() and head[head != 0].abs().min() >= 0.01


def test_accelerates_own_checkpoint_resumes_with_the_same_bits(manual):
    fragment = re.sub(r"(?m)^\.\.\. .*", "train()", blocks("transformers.md", "python")[1].text)
    output = manual.run(ACCELERATE.format(fragment=fragment)).output
    assert output.startswith("[0] True\n[1] True\n")


def regression_in_plain_torch(epochs):
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))
    inputs = torch.randn(1024, 64)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.02, momentum=0.9)
    sampler = DistributedSampler(inputs, num_replicas=1, rank=0)  # Lightning adds one, and shuffles
    for epoch in range(epochs):
        sampler.set_epoch(epoch)
        for x in inputs[list(sampler)].split(64):
            optimizer.zero_grad()
            mse_loss(net(x), x.mean(dim=1, keepdim=True)).backward()
            optimizer.step()
    return parameters_to_vector(net.parameters()).detach()


def test_lightning_has_the_weights_of_plain_torch_before_and_after_a_resume(manual):
    first, resumed, int8, *_ = launches(manual.follow("lightning.md"))
    assert_close(first.weights[0], regression_in_plain_torch(epochs=2))
    expected = regression_in_plain_torch(epochs=3)
    assert_close(resumed.weights[0], expected)
    assert 1e-6 < distance(int8.weights[0], expected) < 0.01


@pytest.mark.parametrize("page", ["transformers.md", "lightning.md"])
def test_every_method_ends_with_equal_replicas(manual, page):
    for run in launches(manual.follow(page)):
        assert torch.equal(*run.weights)


TRACED = """
import os
from mpitrain import trace

trace.start("trace", int(os.environ["RANK"]), 2)
{program}
trace.stop()
"""


@pytest.mark.parametrize("page", ["transformers.md", "lightning.md"])
def test_the_report_counts_the_saves_of_the_framework(manual, page, capsys):
    folder = manual.new_folder()
    manual.run(TRACED.format(program=blocks(page, "python")[0].text), folder)
    assert cli.main(["report", str(folder)]) == 0
    assert "\n2 saves took " in capsys.readouterr().out
