"""What each rank keeps back of its gradients comes back, on another number of ranks by its mean."""

import h5py
import numpy
import pytest
import torch
from checkpoint_ranks import together

from mpitrain.checkpoint import Checkpoints
from mpitrain.cli import inspect
from mpitrain.errors import Disagreement, Mismatch
from mpitrain.utils.checkpointable import Checkpointable, CheckpointTraits

PLAN = {
    "schedule": "wait_free",
    "algorithm": "auto",
    "buckets": [{"parameters": ["weight"], "nbytes": 64, "algorithms": {"all_reduce": "ring"}}],
}
NAMES = {"bucket 0": torch.float32, "bucket/1": torch.bfloat16}
COUNT = 700


class ErrorFeedback(torch.optim.SGD, Checkpointable):
    """An optimizer that keeps residuals, as a compressor's error feedback does."""

    def __init__(self, model, rank, count=COUNT):
        super().__init__(model.parameters(), lr=1.0)
        self.residuals = {
            name: (torch.arange(count) * (rank + 1.0) / 7).to(dtype)
            for name, dtype in NAMES.items()
        }
        self.taken = None

    def __checkpoint__(self):
        return self

    def checkpoint_traits(self):
        return CheckpointTraits(communicates=True)

    def communication_state(self):
        return {"plan": PLAN, "rows": self.residuals}

    def load_communication_state(self, state):
        self.taken = state


class Quiet(torch.optim.SGD):
    """One that offers nothing; by the same name."""


Quiet.__name__ = "ErrorFeedback"


def save(path, size, mode="shared", make=ErrorFeedback):
    model = torch.nn.Linear(2, 2)

    def program(comm):
        return Checkpoints(path, mode=mode, comm=comm).save(
            1, model=model, optimizer=make(model, comm.rank)
        )

    return together(size, program)[0]


def load(path, size, make=ErrorFeedback):
    def program(comm):
        model = torch.nn.Linear(2, 2)
        optimizer = make(model, 50 + comm.rank)
        Checkpoints(path, comm=comm).load(model=model, optimizer=optimizer)
        return optimizer.taken

    return together(size, program)


def mean(size, name):
    """Return the mean of the residuals of `size` ranks, rounded once to their dtype."""
    rows = [
        ErrorFeedback(torch.nn.Linear(2, 2), rank).residuals[name].double().numpy()
        for rank in range(size)
    ]
    return torch.tensor(numpy.mean(rows, 0)).to(NAMES[name])


@pytest.mark.parametrize("mode", ["shared", "sharded"])
@pytest.mark.parametrize("size", [1, 2, 3])
def test_every_rank_gets_its_own_rows_back_bit_for_bit(tmp_path, mode, size):
    save(tmp_path, size, mode)
    for rank, state in enumerate(load(tmp_path, size)):
        assert state["plan"] == PLAN
        kept = ErrorFeedback(torch.nn.Linear(2, 2), rank).residuals
        assert list(state["rows"]) == list(kept)
        assert all(torch.equal(state["rows"][name], kept[name]) for name in kept)


@pytest.mark.few(6)
@pytest.mark.parametrize("before", [1, 2, 3, 4, 6])
@pytest.mark.parametrize("after", [1, 2, 3, 4, 6])
def test_on_another_number_of_ranks_the_mean_residual_is_the_same(tmp_path, before, after):
    save(tmp_path, before)
    states = load(tmp_path, after)
    for name, dtype in NAMES.items():
        rows = [state["rows"][name] for state in states]
        assert {row.dtype for row in rows} == {dtype}
        if before != after:
            assert all(torch.equal(row, mean(before, name)) for row in rows)


def test_rows_are_a_dataset_of_world_by_n_for_plain_h5py(tmp_path):
    with h5py.File(save(tmp_path, 3)) as file:
        rows = file["communication/bucket 0"]
        assert rows.shape == (3, COUNT) and rows.dtype == numpy.float32
        wanted = [(torch.arange(COUNT) * (rank + 1.0) / 7).numpy() for rank in range(3)]
        assert (rows[()] == wanted).all()
        assert file["communication/bucket%2F1"].attrs["dtype"] == b"bfloat16"


@pytest.mark.parametrize("world", [1, 2, 5])
def test_convert_writes_what_so_many_ranks_would_load(tmp_path, capsys, world):
    source = save(tmp_path / "a", 2)
    assert inspect.main(["convert", source, str(tmp_path / "b"), "--world", str(world)]) == 0
    for rank, state in enumerate(load(tmp_path / "b", world)):
        for name in NAMES:
            wanted = (
                mean(2, name)
                if world != 2
                else ErrorFeedback(torch.nn.Linear(2, 2), rank).residuals[name]
            )
            assert torch.equal(state["rows"][name], wanted)


def test_an_optimizer_without_place_for_them_is_refused(tmp_path):
    save(tmp_path, 1)

    def make(model, rank):
        optimizer = Quiet(model.parameters(), lr=1.0)
        optimizer.taken = None
        return optimizer

    with pytest.raises(Mismatch, match="which this optimizer cannot load"):
        load(tmp_path, 1, make)


def test_a_file_without_them_is_loaded_and_nothing_given(tmp_path):
    def make(model, rank):
        return Quiet(model.parameters(), lr=1.0)

    save(tmp_path, 2, make=make)
    assert load(tmp_path, 2) == [None, None]


def test_rows_of_different_lengths_are_a_disagreement(tmp_path):
    with pytest.raises(Disagreement, match="/communication/bucket 0"):
        save(tmp_path, 2, make=lambda model, rank: ErrorFeedback(model, rank, count=5 + rank))
