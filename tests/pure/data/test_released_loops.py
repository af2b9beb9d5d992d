"""A loop with a Sampler and a scheduler continues from a checkpoint of 0.5.0 as it did there.

released/loops-654d7924 was written by running this file with that commit, which also checked that
each resumed run ends like an uninterrupted one. Never write it anew.
"""

import shutil
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

import mpitrain as mt

FOLDER = Path(__file__).parents[1] / "released" / "loops-654d7924"
SAMPLES, BATCH, EPOCHS = 8, 2, 3
# The place of the save: after which step, and whether below the batch loop
PLACES = {"mid-epoch": (6, False), "last-batch": (8, False), "end-of-epoch": (8, True)}
CASES = [f"{style}-{place}" for style in ("plain", "epochs") for place in PLACES]


def train(case, folder, saves=False):
    """Return the epoch, the samples and the rate of each step, and the final weight."""
    style, _, place = case.partition("-")
    model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    sampler = mt.Sampler(SAMPLES, BATCH, seed=3)
    loader = DataLoader(range(SAMPLES), batch_sampler=sampler)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "data": sampler}
    steps = []
    with mt.Checkpoints(folder) as checkpoints:
        step = checkpoints.load(**parts)
        for epoch in range(sampler.epoch, EPOCHS) if style == "plain" else sampler.epochs(EPOCHS):
            for _, batch in enumerate(loader) if style == "plain" else sampler.batches(loader):
                optimizer.zero_grad()
                model(batch.double()[:, None]).sum().backward()
                optimizer.step()
                step += 1
                steps.append((epoch, batch.tolist(), optimizer.param_groups[0]["lr"]))
                if saves and (step, False) == PLACES[place]:
                    checkpoints.save(step, **parts)
            scheduler.step()
            if saves and (step, True) == PLACES[place]:
                checkpoints.save(step, **parts)
    return steps, model.weight.item()


def assert_resumes(case, folder):
    saved_step, _ = PLACES[case.partition("-")[2]]
    steps, weight = train(case, folder / "uninterrupted")
    shutil.copytree(FOLDER / case, folder / "resumed")
    assert train(case, folder / "resumed") == (steps[saved_step:], weight)


@pytest.mark.parametrize("case", CASES)
def test_a_loop_continues_at_the_same_batch_and_rate(case, tmp_path):
    with torch.random.fork_rng():
        assert_resumes(case, tmp_path)


class Counter:
    """A stream of four numbers in each epoch, which continue those of the epoch before."""

    def __init__(self):
        self.count = 0

    def __iter__(self):
        for _ in range(4 - self.count % 4):
            self.count += 1
            yield self.count

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


def read_stream(folder, save_at=None):
    loop, seen = mt.Loop(Counter()), []
    with mt.Checkpoints(folder) as checkpoints:
        checkpoints.load(data=loop)
        for epoch in loop.epochs(EPOCHS):
            for index, number in loop.batches():
                seen.append((epoch, index, number))
                if number == save_at:
                    checkpoints.save(number, data=loop)
    return seen


def test_a_stream_continues_within_its_epoch(tmp_path):
    with torch.random.fork_rng():
        seen = read_stream(shutil.copytree(FOLDER / "stream", tmp_path / "run"))
    assert seen == [(*divmod(count, 4), count + 1) for count in range(6, 12)]


if __name__ == "__main__":
    read_stream(FOLDER / "stream", save_at=6)
    for case in CASES:
        train(case, FOLDER / case, saves=True)
        assert_resumes(case, Path(case))
