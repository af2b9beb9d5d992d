"""`data` and `state` come back as each rank saved them."""

import shutil
import warnings
from collections import defaultdict
from pathlib import Path

import h5py
import numpy
import pytest
import torch
from checkpoint_ranks import together

from mpitrain.checkpoint import Checkpoints
from mpitrain.checkpoint.reading import convert
from mpitrain.checkpoint.reading.verify import verify_file
from mpitrain.errors import Disagreement, Mismatch, UsageError

GOLDEN = Path(__file__).parents[1] / "released" / "per-rank"


class Stream:
    def __init__(self, state=None):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


def state_of(rank):
    """Return a state whose length depends on the rank."""
    return {
        "shard": rank,
        "buffer": torch.arange(3 * rank, dtype=torch.bfloat16),
        "order": numpy.arange(rank + 1),
        7: (None, b"x" * rank, torch.tensor(rank == 1)),
    }


def save(directory, size, blocking=True, **options):
    def program(comm):
        with Checkpoints(directory, comm=comm, **options) as checkpoints:
            return checkpoints.save(
                1,
                data=Stream(state_of(comm.rank)),
                blocking=blocking,
                state={"a/meter": {"total": 0.5 * comm.rank}, "ema": Stream(torch.ones(4))},
            )

    return together(size, program)[0]


def load(directory, size, data=True):
    def program(comm):
        stream, meter, ema = Stream(), {}, Stream()
        Checkpoints(directory, comm=comm).load(
            data=stream if data else None, state={"a/meter": meter, "ema": ema}
        )
        return repr(stream.state), meter, ema.state.tolist()

    with torch.random.fork_rng():
        return together(size, program)


EXPECTED = [(repr(state_of(rank)), {"total": 0.5 * rank}, [1.0] * 4) for rank in range(3)]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"mode": "sharded"},
        {"coherent": False},
        pytest.param({"blocking": False}, marks=pytest.mark.long),
    ],
)
def test_each_rank_gets_its_own_state(tmp_path, options):
    save(tmp_path, 3, **options)
    assert load(tmp_path, 3) == EXPECTED


def test_the_golden_file_loads(tmp_path):
    """It was written by save(GOLDEN, 3). Never write it anew."""
    shutil.copytree(GOLDEN, tmp_path, dirs_exist_ok=True)
    assert load(tmp_path, 3) == EXPECTED


def test_equal_state_is_stored_once(tmp_path):
    with h5py.File(save(tmp_path, 2)) as file:
        assert list(file["per_rank/state"]) == ["a%2Fmeter"]


def test_tensors_that_print_alike_are_told_apart(tmp_path):
    def program(comm):
        values, loaded = torch.zeros(5000), Stream()
        values[2500] = comm.rank
        checkpoints = Checkpoints(tmp_path, comm=comm)
        checkpoints.save(1, data=Stream(values))
        checkpoints.load(data=loaded)
        return loaded.state.sum().item()

    assert together(2, program) == [0, 1]


def test_another_number_of_ranks_refuses_data_and_logs_state(tmp_path, caplog):
    caplog.set_level("INFO", "mpitrain")
    save(tmp_path, 3)
    with pytest.raises(Mismatch, match="a position for each of 3 ranks and there are 2"):
        load(tmp_path, 2)
    assert [meter for _, meter, _ in load(tmp_path, 2, data=False)] == [{"total": 0.0}] * 2
    assert "state/a%2Fmeter differed between the 3 ranks" in caplog.text
    assert "WARNING" not in caplog.text


def test_convert_keeps_it_or_refuses(tmp_path):
    index = verify_file(save(tmp_path / "old", 3))
    convert.rewrite(index, str(tmp_path / "new"), 3, "sharded")
    assert load(tmp_path / "new", 3) == EXPECTED
    with pytest.raises(UsageError, match="cannot be divided among 2"):
        convert.rewrite(index, str(tmp_path / "other"), 2, "shared")


def test_a_dict_is_loaded_in_place(tmp_path):
    tensors = {"a": torch.ones(2), "b": torch.full((2,), 2.0), "c": torch.ones(1)}
    Checkpoints(tmp_path).save(
        1, state={"sums": {"losses": [1, 2], "by epoch": {0: [3]}, **tensors}}
    )
    losses, tensor = [], torch.zeros(2)
    sums = {"losses": losses, "by epoch": defaultdict(list), "a": tensor, "b": tensor, "stale": 0}
    sums["c"] = torch.zeros(3)
    Checkpoints(tmp_path).load(state={"sums": sums})
    assert (losses, tensor.tolist(), sums["b"].tolist()) == ([1, 2], [1, 1], [2, 2])
    assert (sums["by epoch"][0], sums["by epoch"][1]) == ([3], []) and "stale" not in sums
    assert sums["c"].tolist() == [1]


def test_an_object_without_state_is_saved_quietly(tmp_path):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        Checkpoints(tmp_path).save(1, state={"metric": Stream({})})
        Checkpoints(tmp_path).save(2, state={"scaler": torch.amp.GradScaler(enabled=False)})


def test_mistakes_are_named(tmp_path):
    with pytest.raises(Disagreement, match="per-rank state is .*/0.* on rank 0"):
        together(
            2, lambda comm: Checkpoints(tmp_path, comm=comm).save(1, state={str(comm.rank): {}})
        )
    save(tmp_path, 1)
    with pytest.raises(Mismatch, match=r"saved without state\['other'\]"):
        Checkpoints(tmp_path).load(state={"other": {}})
    with pytest.raises(UsageError, match=r"state\['best'\] is a float"):
        Checkpoints(tmp_path).save(2, state={"best": 0.5})
    with pytest.raises(UsageError, match="give a dict of objects by name"):
        Checkpoints(tmp_path).load(state=[Stream()])


class Method(Stream):
    """Averages the replicas and its residual, as the state of a synchronizer does."""

    collective_state = True

    def __init__(self, comm, model, optimizer):
        self.comm, self.model, self.optimizer = comm, model, optimizer
        self.state = {"residual": torch.full((3,), float(comm.rank))}

    def full_state_dict(self):
        def mean(x):
            return torch.stack(self.comm.all_gather_object(x.detach())).mean(0)

        weight = self.model.weight
        weight.data, slots = mean(weight), self.optimizer.state[weight]
        self.optimizer.state[weight] = {"momentum_buffer": mean(slots["momentum_buffer"])}
        return {"residual": mean(self.state["residual"])}

    def load_state_dict(self, state):
        self.state = state | {"weight": self.model.weight.item()}


def test_collective_state_is_taken_before_the_model_and_stored_once(tmp_path):
    def program(comm, saves):
        model = torch.nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
        model.weight.data.fill_(2 * comm.rank)
        optimizer.state[model.weight]["momentum_buffer"] = torch.full((1, 1), 3.0 * comm.rank)
        method, checkpoints = Method(comm, model, optimizer), Checkpoints(tmp_path, comm=comm)
        parts = {"model": model, "optimizer": optimizer, "state": {"method": method, "more": {}}}
        if saves:
            return checkpoints.save(1, **parts)
        checkpoints.load(**parts)
        momentum = optimizer.state[model.weight]["momentum_buffer"].item()
        return method.state["residual"].tolist(), method.state["weight"], momentum

    with h5py.File(together(3, lambda comm: program(comm, saves=True))[0]) as file:
        assert file["state/method/residual"].shape == (3,) and "per_rank" not in file
    assert together(2, lambda comm: program(comm, saves=False)) == [([1, 1, 1], 2, 3)] * 2
