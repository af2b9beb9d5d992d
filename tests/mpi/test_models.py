"""Whole models in every schedule: training equals one process on the batches of all ranks."""

import sys
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

from mpitrain.optim.optimizer import DistributedOptimizer  # noqa: E402

sys.path.insert(0, str(Path(__file__).parents[2] / "jobs"))
from model import GPT  # noqa: E402

pytestmark = pytest.mark.mpi(min_size=2)
SCHEDULES = ("at_end", "wait_free", "priority", "dear")
BATCH, ROWS, LENGTH, STEPS = 2, 20, 8, 6


class Recurrent(torch.nn.Module):
    """An LSTM over bytes, its weights handed to C code as a list."""

    def __init__(self):
        super().__init__()
        self.embedding = torch.nn.Embedding(256, 6)
        self.lstm = torch.nn.LSTM(6, 10, num_layers=2, batch_first=True)
        self.out = torch.nn.Linear(10, 256)

    def forward(self, tokens):
        return self.out(self.lstm(self.embedding(tokens))[0])


def gpt():
    return GPT(layers=2, width=16, heads=2, context=LENGTH)


def sgd(params):
    return torch.optim.SGD(params, lr=0.1, momentum=0.9)


def adamw(params):
    return torch.optim.AdamW(params, lr=0.01, weight_decay=0.1)


def made(build, seed):
    """A model in float64, none of whose weights is zero as GPT's last projections are."""
    torch.manual_seed(seed)
    model = build().double()
    with torch.no_grad():
        for weight in model.parameters():
            weight += 0.1 * torch.randn_like(weight)
    return model


def train(model, optimizer, rows):
    for step in range(STEPS):
        tokens = torch.randint(
            0, 256, (ROWS, LENGTH + 1), generator=torch.Generator().manual_seed(step)
        )[rows]
        optimizer.zero_grad()
        scores = model(tokens[:, :-1])
        torch.nn.functional.cross_entropy(scores.flatten(0, 1), tokens[:, 1:].flatten()).backward()
        optimizer.step()


@pytest.mark.long
@pytest.mark.few(5)
@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("make", [sgd, adamw])
@pytest.mark.parametrize("build", [gpt, Recurrent])
def test_a_model_trains_as_in_one_process(comm, build, make, schedule):
    model, oracle = made(build, comm.rank), made(build, 0)  # rank 0's parameters are broadcast
    optimizer = DistributedOptimizer(
        make(model.parameters()), model, schedule=schedule, bucket_bytes=4000
    )
    everyone = list(range(BATCH * comm.size))
    train(model, optimizer, everyone[comm.rank * BATCH : (comm.rank + 1) * BATCH])
    optimizer.synchronize()
    train(oracle, make(oracle.parameters()), everyone)
    for (name, mine), whole in zip(model.named_parameters(), oracle.parameters(), strict=True):
        torch.testing.assert_close(mine, whole, rtol=1e-10, atol=1e-12, msg=name)
